"""BatchNorm where a worker or a micro-batch would get a single example."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.patterns.joining import events_of
from tests.support.preflight import facts_of
from tests.support.reference import Regression, distance, seed
from tests.support.training import EQUAL, table_row, train
from torch import Tensor, nn
from torch.utils.data import IterableDataset, TensorDataset

import weft
from weft.config import Config, TaskRef
from weft.data import Shards, partition
from weft.data.sampler import Sampler
from weft.data.seeding import key_int
from weft.patterns.registry import PATTERNS

pytestmark = pytest.mark.usefixtures("split_finely")

ROWS = torch.randn(21, 6, generator=torch.Generator().manual_seed(0))
TRAIN = 16  # in batches of 12, three workers get 1, 1 and 2 examples of the last one


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[Tensor]:
        return iter(ROWS[:TRAIN])


class FunctionalNorm(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return nn.functional.batch_norm(x, None, None, training=True)


NORMS = {
    "module": lambda: nn.BatchNorm1d(8),
    "no statistics": lambda: nn.BatchNorm1d(8, track_running_stats=False),
    "pooled image": lambda: nn.Sequential(nn.Unflatten(1, (8, 1, 1)), nn.BatchNorm2d(8), nn.Flatten()),
    "functional": FunctionalNorm,
}


class Normed(Regression):
    def __init__(self, norm: str = "module", source: str = "list") -> None:
        super().__init__("plain")
        self.norm, self.source = norm, source

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), NORMS[self.norm](), nn.Tanh(), nn.Linear(8, 8), nn.Linear(8, 1))

    def data(self) -> Any:
        held_out = TensorDataset(ROWS[TRAIN:])
        if self.source.endswith(".npy"):
            return Shards(self.source), held_out
        return Stream() if self.source == "stream" else list(ROWS[:TRAIN]), held_out

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x = batch if isinstance(batch, Tensor) else batch[0]
        return (model(x) - x[:, :1]).square().mean()


def row(name: str, pattern: Any, task: Normed | None = None, cluster: str = "inprocess", **settings: Any) -> Any:
    tier = "unit" if name in ("allreduce", "gossip") else "full"
    return table_row(name, tier, pattern, task or Normed(), {"cluster": cluster} | settings, cluster=cluster)


@pytest.mark.parametrize(
    ("pattern", "task", "settings"),
    [
        *(row(name, name) for name in ("allreduce", "localsgd", "gossip", "ps")),
        row("sharded", "sharded", cluster="local"),
        row("mesh", weft.Mesh(data=2, pipeline=2), cluster="local", workers=4, batch=13),
        row("federated", weft.Federated(clients=3), batch=2),
        row("micro-batches", weft.AllReduce(accumulate=2), Normed("no statistics"), workers=1, batch=13),
        row("one example left", "allreduce", batch=15),
        row("one example of a stream left", "sharded", Normed(source="stream"), "local", workers=2, batch=15),
        row("stream", "allreduce", Normed(source="stream")),
        row("partition", "allreduce", partition="random"),
        *(row(norm, "allreduce", Normed(norm)) for norm in list(NORMS)[1:]),
    ],
)
def test_a_short_last_batch_trains(tmp_path: Path, pattern: Any, task: Normed, settings: dict[str, Any]) -> None:
    got = train(tmp_path, task, pattern=pattern, **{"workers": 3, "batch": 12, "steps": 4} | settings)
    assert all(tensor.isfinite().all() for tensor in got.values())


@pytest.mark.full
def test_a_short_last_batch_of_shards_trains(tmp_path: Path) -> None:
    for number, rows in enumerate(ROWS[:TRAIN].split([6, 5, 5])):
        np.save(tmp_path / f"{number}.npy", rows.numpy())
    train(tmp_path, Normed(source=str(tmp_path / "*.npy")), 3, batch=12, steps=4)


@pytest.mark.full
def test_single_example_batch_is_padded_but_weighted_as_one_example(tmp_path: Path) -> None:
    """A batch of 4 leaves two of three workers one example in every step, which also gets a warning."""
    got = train(tmp_path, task := Normed("no statistics"), 3, batch=4, steps=1)
    seed(key_int(3, "init"))
    model = task.model().double()
    a, b, c, d = Sampler(TRAIN, 4, 0, 1, 3).next().indices.tolist()
    for pair, weight in (([a, (a + 8) % TRAIN], 1), ([b, (b + 8) % TRAIN], 1), ([c, d], 2)):
        (task.loss(model, ROWS[pair].double()) * weight / 4).backward()
    task.optimizer(model.parameters()).step()
    assert distance(got, model.state_dict()) <= EQUAL
    assert any("--batch 6 or more" in event.values["text"] for event in events_of(tmp_path / "run", "warning"))


@pytest.mark.ci
def test_the_equivalence_check_names_batchnorm_and_does_not_crash(tmp_path: Path) -> None:
    with pytest.raises(weft.WeftError, match="BatchNorm normalizes each local batch"):
        train(tmp_path, Normed(), 3, batch=4, check_equivalence=True)


class NormedAndMasked(Normed):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x = batch if isinstance(batch, Tensor) else batch[0]
        return model(x)[x[:, 0] > -0.5].square().mean()


@pytest.mark.full
@pytest.mark.parametrize("norm", ["no statistics", "functional"])
def test_batchnorm_without_running_statistics_is_exempt_but_hides_no_other_difference(norm: str) -> None:
    findings = facts_of(Normed(norm), batch=12).findings
    assert findings.about_loss.startswith("BatchNorm compares the examples of each local batch of 6")
    assert findings.needs_fixed_validation
    with pytest.raises(weft.ConfigError, match="def num_examples"):
        facts_of(NormedAndMasked(norm), batch=12)


def test_padding_example_comes_from_the_same_partition() -> None:
    sampler = Sampler(TRAIN, TRAIN, 1, 3, 0, partition.parse("random"))
    own = sampler.next().indices.tolist()
    assert all(sampler.companion(index) in set(own) - {index} for index in own)


class Stacked(Regression):
    def __init__(self, *norms: type[nn.Module]) -> None:
        super().__init__()
        self.norms = norms

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), *(norm(8) for norm in self.norms), nn.Linear(8, 8), nn.Linear(8, 1))


class RunningMean(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(width))

    def forward(self, x: Tensor) -> Tensor:
        self.mean.lerp_(x.detach().mean(0), 0.1)
        return x


@pytest.mark.full
@pytest.mark.parametrize(
    ("norms", "name", "workers", "expected"),
    [
        *(([nn.BatchNorm1d], name, 2, True) for name in ("allreduce", "sharded", "pipeline", "ps")),
        *(([nn.SyncBatchNorm], name, 2, name == "ps") for name in ("allreduce", "sharded", "ps")),
        *(([RunningMean], name, 2, False) for name in ("allreduce", "sharded", "ps", "localsgd", "gossip")),
        ([nn.SyncBatchNorm, nn.BatchNorm1d], "allreduce", 2, True),
        ([nn.BatchNorm1d], "allreduce", 1, False),
    ],
)
def test_the_plan_mentions_only_a_batch_norm_that_is_not_synchronized(
    norms: list[type[nn.Module]], name: str, workers: int, expected: bool
) -> None:
    pattern = PATTERNS[name]()
    config = Config(task=TaskRef("none"), pattern=name, workers=workers, batch=16, steps=5)
    notes = pattern.notes(facts_of(Stacked(*norms), pattern, workers=workers), config)
    assert any("BatchNorm" in note for note in notes) == expected
