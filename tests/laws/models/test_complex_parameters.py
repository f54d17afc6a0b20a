"""Complex parameters equal one process under the data-parallel patterns, and are rejected elsewhere."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from tests.support.preflight import prepare
from tests.support.reference import Regression, distance
from torch import Tensor, nn

import weft
from weft.errors import ConfigError, Incompatible
from weft.finished_run.difference import final_parameters

# torch warns when it discards an imaginary part.
pytestmark = [pytest.mark.full, pytest.mark.filterwarnings("error")]

STEPS = 6
BATCH = 24


class Spectral(nn.Module):
    def __init__(self, dtype: torch.dtype, is_mixed: bool) -> None:
        super().__init__()
        self.mix = nn.Parameter(0.5 * torch.randn(4, 4, dtype=dtype))
        self.shift = nn.Parameter(torch.randn(4, dtype=dtype))
        self.head = nn.Linear(6, 1, dtype=dtype.to_real()) if is_mixed else nn.AdaptiveMaxPool1d(1)
        self.register_buffer("mean", torch.zeros(4, dtype=dtype))

    def forward(self, x: Tensor) -> Tensor:
        mix, shift = (p if p.is_complex() else torch.view_as_complex(p) for p in (self.mix, self.shift))
        modes = torch.fft.rfft(x.to(mix.dtype.to_real()))
        if self.training:
            self.mean.mul_(0.5).add_(modes.mean(0))
        return self.head(torch.fft.irfft(modes @ mix + shift).tanh())


class Operator(Regression):
    """Reads its examples in order, so that a plain loop gets the same batches."""

    def __init__(self, dtype: str = "complex128", is_mixed: bool = True, optimizer: str = "adamw") -> None:
        super().__init__(optimizer)
        self.dtype = dtype
        self.is_mixed = is_mixed

    def model(self) -> nn.Module:
        torch.manual_seed(1)
        return Spectral(getattr(torch, self.dtype), self.is_mixed)

    def data(self) -> Any:
        x = torch.randn(240, 6, generator=torch.Generator().manual_seed(0))
        return x[:216], x[216:]

    def train_sampler(self, dataset: Any) -> Any:
        return torch.utils.data.SequentialSampler(dataset)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return (model(batch) - batch[:, :1]).square().mean()

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> None:
        return None


def train_plainly(task: Operator, clip_norm: float | None = None) -> dict[str, Tensor]:
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    for batch in task.data()[0].split(BATCH)[:STEPS]:
        optimizer.zero_grad()
        task.loss(model, batch).backward()
        if clip_norm:
            nn.utils.clip_grad_norm_(model.parameters(), clip_norm)
        optimizer.step()
    return model.state_dict()


EXACT = {
    "shm": (Operator(), weft.AllReduce(clip_norm=0.1), {"link": "shm"}),
    "shared_step": (Operator(is_mixed=False), weft.AllReduce(clip_norm=0.1, shared_step="on"), {}),
    "tcp": (Operator("complex64"), weft.AllReduce(overlap="on"), {"link": "tcp"}),
    "gloo": (Operator(), weft.AllReduce(overlap="on"), {"link": "gloo"}),
    "skipping": (Operator("complex64"), weft.AllReduce(), {"skip_bad_steps": 1}),
    "localsgd": (Operator(optimizer="plain"), weft.LocalSGD(every=1), {"link": "gloo"}),
    "gossip": (Operator(optimizer="plain"), weft.Gossip(graph="complete"), {}),
}


@pytest.mark.multiprocess
@pytest.mark.parametrize(("task", "pattern", "settings"), EXACT.values(), ids=EXACT)
def test_equals_one_process(task: Operator, pattern: Any, settings: Any, tmp_path: Path) -> None:
    weft.run(task, pattern, workers=3, steps=3, batch=BATCH, run_dir=tmp_path, **settings)
    result = weft.resume(tmp_path, task=task, steps=STEPS)

    expected = train_plainly(task, pattern.step_options.clip_norm)
    assert distance(final_parameters(tmp_path), expected) < (1e-9 if task.dtype == "complex128" else 1e-5)
    assert {"divided_batch", "restored_weights", "restored_optimizer"} <= set(result.verified["checked"])
    assert not any("imaginary" in path.read_text() for path in tmp_path.rglob("*.log"))


@pytest.mark.parametrize(
    "pattern",
    [
        weft.LocalSGD(every=2, outer=weft.Outer(lr=0.7, momentum=0.5)),
        weft.LocalSGD(every=2, fragments=2, delay_steps=1),
        weft.Gossip(rule="tracking"),
        weft.Gossip(rule="push-sum", every=2, outer=weft.Outer(lr=0.7, momentum=0.5)),
    ],
    ids=["outer", "streaming", "tracking", "push-sum"],
)
def test_equals_pairs_of_real_numbers(pattern: Any, tmp_path: Path) -> None:
    """These have no plain loop, but must treat a complex number like its two parts. They are resumed once."""
    for name, task in {"real": InPairs(), "complex": Operator()}.items():
        weft.run(task, pattern, "inprocess", workers=3, batch=BATCH, steps=4, run_dir=tmp_path / name)
        weft.resume(tmp_path / name, task=task, steps=8)

    expected = final_parameters(tmp_path / "real")
    for name in ("mix", "shift"):
        expected[name] = torch.view_as_complex(expected[name])
    assert distance(final_parameters(tmp_path / "complex"), expected) < 1e-9


class InPairs(Operator):
    def model(self) -> nn.Module:
        model = super().model()
        model.mix = nn.Parameter(torch.view_as_real(model.mix.detach()))
        model.shift = nn.Parameter(torch.view_as_real(model.shift.detach()))
        return model


@pytest.mark.multiprocess
def test_export_branch_and_equivalence_check(tmp_path: Path) -> None:
    task = Operator("complex64")
    parent = weft.run(task, workers=2, steps=STEPS, batch=BATCH, check_equivalence=True, run_dir=tmp_path / "parent")
    exported = safetensors.torch.load_file(weft.export(parent.run_dir).path)
    assert distance(exported, train_plainly(task)) < 1e-5

    settings = {"steps": 1, "batch": BATCH, "dtype": "float64", "run_dir": tmp_path / "child"}
    child = weft.run(task, workers=2, init_from=parent.run_dir, **settings)
    mix = child.model(task=task).mix
    assert mix.dtype == torch.complex128
    assert 0 < (mix - exported["mix"]).abs().max() < 0.02  # one step of Adam
    with pytest.raises(ConfigError, match="complex128.*--to torch"):
        weft.export(child.run_dir)
    assert torch.equal(torch.load(weft.export(child.run_dir, "torch").path)["mix"], mix)


@pytest.mark.parametrize(
    ("pattern", "subject"),
    [
        (weft.AllReduce(compress="int8"), "compress=int8"),
        (weft.LocalSGD(compress="auto"), "compress=auto"),
        (weft.Gossip(combine=weft.Combine("median")), "combine=median"),
        (weft.LocalSGD(within=weft.Sharded(), island=2), "a split model"),
        (weft.Pipeline(), "a split model"),
        (weft.ParameterServer(), "pattern 'ps'"),
    ],
    ids=lambda each: each if isinstance(each, str) else each.name,
)
def test_is_rejected_before_training(pattern: Any, subject: str) -> None:
    with pytest.raises(Incompatible, match=f"complex parameter .'mix'., which {subject}.* does not support"):
        prepare(Operator(), pattern, workers=4)
