"""The preflight rejects buffers that cannot be averaged across workers, and no others."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.reference import Regression
from torch import Tensor, nn

import weft
from weft.engine.facts import Casting
from weft.engine.feed.batches import BatchLoader
from weft.engine.preflight.outcome import finding_of
from weft.engine.preflight.probes.buffer_averaging import probe_buffer_averaging
from weft.patterns.model_parallel.pipeline.data_flow import TaskCall, trace_data_flow


class Net(nn.Module):
    """Stores a statistic of its inputs in a buffer. ``how`` selects the statistic."""

    def __init__(self, how: str) -> None:
        super().__init__()
        self.how = how
        self.layers = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Dropout(), nn.Linear(4, 1))
        self.register_buffer("kept", torch.zeros(6))
        self.register_buffer("next", torch.zeros((), dtype=torch.long))

    def forward(self, x: Tensor) -> Tensor:
        if self.how == "mean":
            self.kept = 0.9 * self.kept + 0.1 * x.mean(0)
        elif self.how == "noisy mean":
            self.kept.lerp_((x + torch.randn_like(x)).mean(0), 0.1)
        elif self.how == "largest":
            self.kept.copy_(torch.maximum(self.kept, x.amax(0)))
        elif self.how == "sum":
            self.kept.mul_(0.9).add_(x.sum(0), alpha=0.1)
        elif self.how == "steps":
            self.next += 1
        elif self.how == "place in a queue":
            self.next += len(x)
        return self.layers(x)


class Keeps(Regression):
    def __init__(self, how: str) -> None:
        super().__init__()
        self.how = how

    def model(self) -> nn.Module:
        return Net(self.how)


@pytest.mark.parametrize(
    ("how", "named"),
    [
        ("mean", ""),
        ("noisy mean", ""),
        ("steps", ""),
        ("largest", "kept"),
        ("sum", "kept"),
        ("place in a queue", "next"),
    ],
)
def test_warning_names_buffers_that_cannot_be_averaged(how: str, named: str) -> None:
    task = Keeps(how)
    train, _ = task.data()
    model = task.model()
    before = {name: t.clone() for name, t in model.state_dict().items()}
    batches: Any = BatchLoader(train, task, torch.device("cpu"), Casting(dtype="float32"))
    running = [name for name, _ in model.named_buffers()]
    said = finding_of(
        probe_buffer_averaging(task, model, lambda indices: batches(np.asarray(indices)), len(train), running)
    )
    assert (f"writes to buffer {named!r} of" in said) if named else not said
    assert all(torch.equal(t, before[name]) for name, t in model.state_dict().items())


@pytest.mark.parametrize(
    ("pattern", "workers", "cluster"),
    [
        (weft.AllReduce(accumulate=2), 1, "inprocess"),
        pytest.param(weft.Pipeline(microbatches=2), 2, "local", marks=pytest.mark.multiprocess),
    ],
    ids=str,
)
def test_a_buffer_updated_per_micro_batch_stops_the_run(
    tmp_path: Path, pattern: weft.Pattern, workers: int, cluster: str
) -> None:
    class InStages(Regression):
        def model(self) -> nn.Module:
            return nn.Sequential(nn.Linear(6, 6), Net("mean"), nn.Linear(1, 1))

    with pytest.raises(weft.ConfigError, match=r"buffer '1.kept' in each forward pass.*depends_on_batch_division"):
        weft.run(InStages(), pattern, cluster, workers=workers, steps=1, batch=16, run_dir=tmp_path)


@pytest.mark.full
def test_a_buffer_that_is_replaced_is_not_mistaken_for_later_tensors() -> None:
    """Python reuses the address of the old buffer for one of the many new tensors."""

    class MakesMany(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            return super().forward(torch.stack([x + k for k in range(5000)]).mean(0))

    task, model = Regression(), nn.Sequential(nn.Linear(6, 6), Net("mean"), MakesMany(1, 1))
    batch = task.data()[0][:8]
    _, uses, _ = trace_data_flow(task, model, ["0", "1", "2"], [TaskCall(task.loss, batch, True)], ["1.kept"])
    assert uses["1.kept"] == [1]
