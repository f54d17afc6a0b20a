"""Deferred, block-by-block initialization is bitwise equal to eager initialization."""

from __future__ import annotations

import linecache
import re
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.patterns.split import STEPS, train
from tests.support.reference import Regression, distance, train_reference
from torch import nn

from weft import Mesh
from weft.engine.model.deferred_init import DeferredInit, all_tensors, why_not
from weft.tasks.codelm import CodeLM

pytestmark = pytest.mark.usefixtures("split_finely")


def then_changed() -> nn.Module:
    """Weights are sampled, overwritten, scaled, written through views and copied from each other.

    Buffers are computed.
    """
    model = nn.Sequential(nn.Linear(300, 300), nn.Embedding(300, 300, padding_idx=2), nn.Linear(300, 300))
    first, second, third = (module.weight for module in model)  # type: ignore[union-attr]
    nn.init.normal_(first, std=0.3)
    with torch.no_grad():
        first[:100].mul_(0.5)
        third.copy_(second.t() + first)
        second.view(-1)[::7] = 4.0
    model.register_buffer("noise", torch.randn(300, 300) + first.detach().mean())
    model.register_buffer("order", torch.randperm(50_000))
    return model


def with_its_own_generator() -> nn.Module:
    model = nn.Linear(300, 300)
    nn.init.normal_(model.weight, generator=torch.Generator().manual_seed(4))
    return model


def with_default_dtype() -> nn.Module:
    previous = torch.get_default_dtype()
    torch.set_default_dtype(torch.bfloat16)
    try:
        return nn.ParameterList([torch.ones(300, 300)])
    finally:
        torch.set_default_dtype(previous)


def unseeded() -> nn.Module:
    return nn.ParameterList([torch.full((300, 300), np.random.default_rng().random())])


def reads_weight_values() -> nn.Module:
    model = nn.Linear(300, 300)
    weight = model.weight.data
    mean = weight.mean(0)
    for _ in range(2):  # a result that has been read is then modified, and so is its input
        weight.div_(float(weight.std()) + float(mean.sum()))
        weight.add_(mean.mul_(2))
    model.register_buffer("largest", (weight == weight.max()).nonzero())
    return model


def reads_every_row() -> nn.Module:
    model = nn.Linear(300, 300)
    model.norms = [float(row.norm()) for row in model.weight.data]
    return model


def truncated() -> nn.Module:
    model = nn.Sequential(*(nn.Linear(300, 300) for _ in range(3)))
    nn.init.trunc_normal_(model[0].weight, std=0.02)
    nn.init.trunc_normal_(model[1].weight.T[:100], generator=torch.Generator().manual_seed(4))
    nn.init.trunc_normal_(model[2].weight, a=1.0, b=1.5)
    nn.init.trunc_normal_(model[2].bias)
    return model


def normalized(weight_norm: Callable[..., nn.Module]) -> nn.Module:
    with warnings.catch_warnings(action="ignore", category=FutureWarning):
        return nn.Sequential(*(weight_norm(nn.Conv1d(100, 100, 3), dim=dim) for dim in (0, 1, 2, None))).double()


def from_numpy() -> nn.Module:
    model = nn.Linear(300, 300)
    model.weight.data.copy_(torch.from_numpy(np.random.default_rng(0).normal(size=(300, 300))))
    return model


def orthogonal() -> nn.Module:
    model = nn.Linear(300, 300)
    nn.init.orthogonal_(model.weight)
    return model


def shares_memory() -> nn.Module:
    model = nn.Linear(300, 300)
    model.register_buffer("same", model.weight.data)
    return model


def keeps_a_mask() -> nn.Module:
    model = nn.Linear(300, 300)
    model.mask = torch.ones(300, 300).tril()
    return model


def made(make: Callable[[], nn.Module]) -> tuple[nn.Module, torch.Tensor]:
    torch.manual_seed(1)
    return make(), torch.get_rng_state()


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: CodeLM(size="small").model(), marks=pytest.mark.full),
        pytest.param(lambda: CodeLM(size="small").model().to(torch.float64), marks=pytest.mark.full),
        lambda: nn.TransformerEncoder(nn.TransformerEncoderLayer(256, 4, 512, batch_first=True), 2),
        lambda: nn.utils.parametrizations.weight_norm(nn.Linear(300, 300)),
        lambda: normalized(nn.utils.parametrizations.weight_norm),
        lambda: normalized(nn.utils.weight_norm),
        lambda: nn.utils.remove_weight_norm(normalized(nn.utils.weight_norm)[0]),
        truncated,
        reads_weight_values,
        then_changed,
        orthogonal,
        with_default_dtype,
        lambda: nn.Linear(300, 300, device="meta").to_empty(device="cpu").apply(nn.Linear.reset_parameters),
        with_its_own_generator,
    ],
)
@pytest.mark.usefixtures("small_heap")
def test_deferred_init_equals_eager_init_in_any_order(make: Callable[[], nn.Module]) -> None:
    truth, drawn = made(make)
    with DeferredInit() as deferred:
        model, drawn_late = made(make)
    assert torch.equal(drawn, drawn_late), "who draws next draws the same"
    late = list(all_tensors(model))
    assert any(tensor.is_meta for _, tensor in late)
    for name, tensor in reversed(late):
        deferred.materialize([tensor])
        assert torch.equal(tensor, dict(all_tensors(truth))[name])
    assert torch.equal(drawn, torch.get_rng_state())
    torch.manual_seed(1)
    assert why_not(make, truth) == ""


def test_tied_parameters_stay_tied() -> None:
    def tied() -> Any:
        model: Any = nn.ModuleDict({"a": nn.Embedding(300, 300), "b": nn.Linear(300, 300)})
        model["b"].weight = model["a"].weight
        model.also = [model["a"].weight]
        return model

    with DeferredInit() as deferred:
        model = tied()
    deferred.materialize(model.parameters())
    assert model["a"].weight is model["b"].weight is model.also[0]
    assert isinstance(model["a"].weight, nn.Parameter)
    assert not model["a"].weight.is_meta
    assert model["a"].weight.requires_grad


@pytest.mark.parametrize(
    ("make", "says", "code"),
    [
        (reads_every_row, "more than 32 times", "row.norm()"),
        (unseeded, "different values", "torch.full"),
        (from_numpy, "outside PyTorch", "from_numpy"),
        (lambda: nn.LSTM(256, 256), "weakref", "nn.LSTM"),
        (shares_memory, "weight and same share storage", "nn.Linear"),
        (keeps_a_mask, "besides the model's parameters", "tril()"),
    ],
)
def test_init_that_cannot_be_deferred_is_detected(make: Callable[[], nn.Module], says: str, code: str) -> None:
    truth, _ = made(make)
    torch.manual_seed(1)
    reason = why_not(make, truth)
    assert says in reason
    assert code in linecache.getline(__file__, int(re.match(rf"at {re.escape(__file__)}:(\d+), ", reason)[1]))


def test_reading_a_value_of_the_whole_model_holds_one_weight_at_a_time(monkeypatch) -> None:
    held = []
    replay = DeferredInit._replay

    def measured_replay(self, done, memory):
        replay(self, done, memory)
        held.append(sum(storage.nbytes() for storage in memory.values()))

    monkeypatch.setattr(DeferredInit, "_replay", measured_replay)
    with DeferredInit():
        layers = [nn.Linear(300, 300) for _ in range(6)]
        float(sum(layer.weight.data.norm() for layer in layers))
    assert max(held) < 2 * layers[0].weight.nbytes


class LargeBlocks(Regression):
    def model(self) -> nn.Module:
        blocks = [nn.Sequential(nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, 128)) for _ in range(2)]
        return nn.Sequential(nn.Linear(6, 128), *map(Residual, blocks), nn.Linear(128, 1))

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=1e-3)


class Residual(nn.Module):
    def __init__(self, inner: nn.Module) -> None:
        super().__init__()
        self.inner = inner

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.inner(x)


@pytest.mark.multiprocess
@pytest.mark.parametrize("axis", ["data", "tensor"])
def test_deferred_stages_on_a_mesh_train_like_one_process(tmp_path: Path, axis: str) -> None:
    trained = train(tmp_path, LargeBlocks(), Mesh(pipeline=2, schedule="1f1b", **{axis: 2}), 4)
    assert "no worker ever holds all of it" in (tmp_path / "plan.json").read_text()
    assert distance(trained, train_reference(LargeBlocks(), steps=STEPS, batch=24, run_seed=3)) <= 1e-9
