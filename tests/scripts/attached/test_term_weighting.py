"""A script's loss trains as in a single process, however it reduces the batch, or the run stops."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from tests.support.scripts.attached_scripts import check_equal
from tests.support.scripts.script_workers import on_workers, warnings_in
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import weft

pytestmark = pytest.mark.multiprocess

TOKENS = 5


def texts() -> TensorDataset:
    """Return 25 texts. Only some of the first batch's workers have an ignored label, and one of the second has none."""
    x, y = torch.randn(25, TOKENS, 4), torch.randint(3, (25, TOKENS))
    y[8:11, 2:] = -100
    y[11:17] = -100
    y[20, 1:] = -100
    return TensorDataset(x, y)


def entropy(out: Tensor, y: Tensor, **options: Any) -> Tensor:
    return F.cross_entropy(out.flatten(0, 1), y.flatten(), **options)


def penalty(model: nn.Module) -> Tensor:
    return sum(getattr(p, "full_tensor", p.clone)().square().sum() for p in model.parameters()) / 10


def weights(*values: float) -> Tensor:
    return torch.tensor(values)


LOSSES = {
    "ignored": lambda out, y, model: entropy(out, y),
    "shifted": lambda out, y, model: F.cross_entropy(out[:, :-1].transpose(1, 2), y[:, 1:]) / 2,
    "class weights": lambda out, y, model: entropy(out, y, weight=weights(1.0, 9.0, 3.0)),
    "zero weight": lambda out, y, model: entropy(out, y.clamp(min=0), weight=weights(0.0, 9.0, 3.0)),
    "smoothing": lambda out, y, model: entropy(out, y, weight=weights(1.0, 9.0, 3.0), label_smoothing=0.1),
    "with other terms": lambda out, y, model: entropy(out, y).mean() + out.square().mean() + penalty(model),
    "two means": lambda out, y, model: torch.stack([entropy(out, y), F.cross_entropy(out[:, 3], y[:, 3])]).sum(),
    "guarded": lambda out, y, model: entropy(out, y) if (y >= 0).any() else (0 * out).mean(),
    "masked": lambda out, y, model: (out[..., 0].square() * (y >= 0)).sum() / (y >= 0).sum(),
    "masked by a number": lambda out, y, model: entropy(out, y, reduction="sum") / max(int((y >= 0).sum()), 1e-30),
    "selected": lambda out, y, model: F.mse_loss(out[y >= 0][:, 0], y[y >= 0].double()),
    "batch mean": lambda out, y, model: out.square().sum() / len(out),
    "mean of features": lambda out, y, model: out.square().flatten(1)[:, :4].mean(0).sum(),
    "sum": lambda out, y, model: entropy(out, y, reduction="sum", label_smoothing=0.1),
    "scaled sum": lambda out, y, model: F.mse_loss(out, out.detach().sin(), reduction="sum") / 7,
    "sum with a penalty": lambda out, y, model: 0.3 * out.abs().sum() + penalty(model),
}


def train(attach: Any, loss_of: Any, accumulate: int = 1) -> dict[str, Tensor]:
    """Train on batches of 11, 11 and 3."""
    run = attach()
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 3))
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    scaler = torch.amp.GradScaler("cpu", enabled=accumulate > 1)
    model, optimizer, loader = run.prepare(model, optimizer, DataLoader(texts(), 11))
    for _ in range(2):
        for number, (x, y) in enumerate(loader, 1):
            scaler.scale(loss_of(model(x), y, model)).backward()
            if number % accumulate == 0 or number == len(loader):
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
    return model.state_dict()


@pytest.mark.parametrize(
    ("pattern", "workers", "accumulate"),
    [("allreduce", 2, 1), ("allreduce overlap=on", 3, 2), ("sharded", 2, 2), ("localsgd every=1", 2, 1)],
)
def test_each_loss_equals_a_single_process(tmp_path: Path, pattern: str, workers: int, accumulate: int) -> None:
    scripts = {name: partial(train, loss_of=loss, accumulate=accumulate) for name, loss in LOSSES.items()}
    check_equal(scripts, tmp_path, workers, pattern)
    assert not warnings_in(tmp_path)


def test_local_steps_keep_their_own_means_and_add_up_sums(tmp_path: Path) -> None:
    def script() -> list[bool]:
        run, model = weft.attach(), nn.Linear(4, 3)
        model, _, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(texts(), 12))
        x, y = next(iter(loader))
        is_equal = []
        for reduction, factor in (("mean", 1), ("sum", 2)):
            model.zero_grad()
            loss = entropy(model(x), y, reduction=reduction)
            (expected,) = torch.autograd.grad(loss, model.bias, retain_graph=True)
            loss.backward()
            is_equal.append(torch.allclose(model.bias.grad, factor * expected))
        return is_equal

    assert on_workers(script, tmp_path, 2, "localsgd every=3") == [[True, True]] * 2


def language_model(attach: Any) -> Any:
    from transformers import LlamaConfig, LlamaForCausalLM

    run = attach()
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=3, **sizes))
    optimizer = torch.optim.SGD(model.parameters(), 1e-4)  # small, because the model computes its loss in float32
    model, optimizer, loader = run.prepare(model, optimizer, DataLoader(texts(), 11))
    for _, y in loader:
        optimizer.zero_grad()
        model(input_ids=y.clamp(min=0), labels=y).loss.backward()
        optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize("pattern", ["allreduce", "sharded"])
def test_the_loss_of_a_transformers_model(tmp_path: Path, pattern: str) -> None:
    pytest.importorskip("transformers.models.llama.modeling_llama")
    check_equal({"llama": language_model}, tmp_path, 2, pattern)


def logged_loss(attach: Any) -> Any:
    run, model = attach(), nn.Linear(4, 3)
    model, _, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(texts(), 11))
    logged = []
    for x, y in loader:
        for weight in (None, weights(1.0, 9.0, 3.0)):
            loss = entropy(model(x), y, weight=weight)
            logged.append(run.mean(loss).item())
            loss.backward(retain_graph=weight is None)
            logged.append(run.mean(loss.item()) if weight is None else run.mean(loss).item())
            if weight is None:
                loss.backward()
    return {"logged": torch.tensor(logged), "gradient": model.weight.grad}


def line_search(attach: Any) -> Any:
    run, model = attach(), nn.Linear(4, 3)
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=3, line_search_fn="strong_wolfe")
    for x, y in run.prepare(model, optimizer, DataLoader(texts(), 25))[2]:

        def closure(x: Tensor = x, y: Tensor = y) -> Tensor:
            optimizer.zero_grad()
            (loss := entropy(model(x), y) + penalty(model)).backward()
            return loss

        optimizer.step(closure)
    return model.state_dict()


def probe(attach: Any) -> Any:
    """Each worker computes the same sum for another model."""
    run, model, head = attach(), nn.Linear(4, 3), nn.Linear(3, 1)
    for x, _ in run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(texts(), 10))[2]:
        model(x).mean().backward()
        head(torch.ones(5, 3)).sum().backward()
    return {"head": head.weight.grad}


def test_other_uses_of_the_loss(tmp_path: Path) -> None:
    check_equal({each.__name__: each for each in (logged_loss, line_search, probe)}, tmp_path, 2, "allreduce")


def test_declarations_win(tmp_path: Path) -> None:
    def script() -> list[bool]:
        run, is_equal = weft.attach(), []
        for reduction, declared in (("mean", None), ("sum", "mean")):
            model = nn.Linear(4, 3)
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            for x, y in run.prepare(model, optimizer, DataLoader(texts(), 12), reduction=declared)[2]:
                if declared is None:
                    run.weigh(len(x))
                optimizer.zero_grad()
                loss = entropy(model(x), y, reduction=reduction)
                (own,) = torch.autograd.grad(loss, model.bias, retain_graph=True)
                loss.backward()
                is_equal.append(torch.allclose(model.bias.grad, run.mean(own, 1)))
        return is_equal

    assert on_workers(script, tmp_path) == [[True] * 6] * 2


def normalized(attach: Any, kind: str) -> Any:
    """Train on batches of 11, 11 and 3, or 2 for three workers."""
    run = attach()
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(TOKENS), nn.Tanh(), nn.Linear(4, 3))
    if attach is weft.attach:
        model = nn.SyncBatchNorm.convert_sync_batchnorm(model)
    dataset = TensorDataset(*texts()[: 24 if kind == "short" else 25])
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(dataset, 11))
    for x, y in loader:
        if kind == "weighed":
            run.weigh((y >= 0).sum())
        out = model(x)
        if kind == "pairs":
            left, right = weft.gather(out[:, 0]), weft.gather(out[:, 1])
            loss = F.cross_entropy(left @ right.T, torch.arange(len(left)))
        else:
            loss = entropy(out, y)
        if kind == "skips" and (x == dataset[0][0]).any():
            continue
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


@pytest.mark.parametrize("pattern", ["allreduce", "allreduce overlap=on", "sharded"])
def test_sync_batch_norm_and_gather_use_the_global_batch(tmp_path: Path, pattern: str) -> None:
    scripts = {kind: partial(normalized, kind=kind) for kind in ("short", "weighed", "pairs", "skips")}
    check_equal(scripts, tmp_path, 3, pattern)
