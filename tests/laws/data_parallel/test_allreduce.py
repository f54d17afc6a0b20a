"""Buffers, random numbers and reported losses under all-reduce. Reference equality is in test_reference.py."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.reference import Ragged, Regression, seed
from tests.support.tiers import rest_full
from tests.support.training import OneTwoFive, train
from torch import Tensor, nn

import weft
from weft.data import partition
from weft.data.sampler import Sampler
from weft.data.seeding import key_int
from weft.finished_run.difference import final_parameters
from weft.resilience import checkpoint
from weft.tasks.digits import Digits

# -- options


@pytest.mark.full
def test_bf16_autocast_loss_is_close_to_float32(tmp_path: Path) -> None:
    losses = [
        weft.run(
            Digits(),
            pattern=weft.AllReduce(autocast=kind),
            workers=2,
            cluster="inprocess",
            epochs=2,
            run_dir=tmp_path / kind,
        ).loss
        for kind in ("none", "bf16")
    ]
    assert losses[0] != losses[1]
    assert losses[1] == pytest.approx(losses[0], rel=0.05)


# -- BatchNorm: local normalization, with statistics averaged at each step


class Normed(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))


def test_batchnorm_statistics_are_the_weighted_mean(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After one step, the statistics are the mean over the local batches, weighted by their sizes."""
    monkeypatch.setitem(partition.ALL, "one-two-five", OneTwoFive)
    got = train(tmp_path, Normed(), 3, batch=40, steps=1, partition="one-two-five")
    seed(key_int(3, "data"))
    x = Normed().data()[0].tensors[0].double()
    seed(key_int(3, "init"))
    first = Normed().model().double()[0]
    samplers = [Sampler(211, 40, r, 3, 3, partition.parse("one-two-five")) for r in range(3)]
    shares = [torch.from_numpy(s.next().indices) for s in samplers]
    means = torch.stack([first(x[s]).mean(0) for s in shares])
    weights = torch.tensor([len(s) for s in shares]).double() / 40
    assert len({len(s) for s in shares}) == 3
    torch.testing.assert_close(
        got["1.running_mean"], 0.1 * (weights[:, None] * means).sum(0).detach(), rtol=1e-9, atol=1e-12
    )


class CountingNet(nn.Linear):
    def __init__(self) -> None:
        super().__init__(6, 1)
        self.register_buffer("num_calls", torch.tensor(0))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.num_calls += 1
        return super().forward(x)


class Counted(Regression):
    def model(self) -> nn.Module:
        return CountingNet()


@pytest.mark.parametrize("workers", rest_full([4, 1]))
def test_integer_buffers_count_every_step(tmp_path: Path, workers: int) -> None:
    """With 4 workers, rank 0 has no examples in step 9 and its counter lags. The maximum is correct."""
    got = weft.run(Counted(), workers=workers, batch=26, steps=9, cluster="inprocess", run_dir=tmp_path / "run")
    state = checkpoint.newest_good(Path(got.run_dir) / "checkpoints")[0].parts["worker-0"]
    assert state["model"]["num_calls"].item() == 9


class Noisy(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 16), nn.Dropout(0.5), nn.Linear(16, 1))


@pytest.mark.full
def test_dropout_is_reproducible(tmp_path: Path) -> None:
    first = train(tmp_path / "a", Noisy(), 2, batch=24)
    again = train(tmp_path / "b", Noisy(), 2, batch=24)
    assert all(torch.equal(first[n], again[n]) for n in first)


samples: list[tuple[float, float, float]] = []


class RecordsSamples(Regression):
    """Records a sample from each of the three global generators, for each rank and step."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if model.training:
            samples.append((torch.rand(()).item(), float(np.random.rand()), random.random()))
        return super().loss(model, batch)


def test_noise_differs_between_ranks_and_steps(tmp_path: Path) -> None:
    samples.clear()
    train(tmp_path, RecordsSamples(), 3, batch=24, steps=4)
    steps = samples[-3 * 4 :]  # earlier samples come from the preflight
    for generator in zip(*steps, strict=True):
        assert len(set(generator)) == 3 * 4


# -- reported losses


@pytest.mark.parametrize("workers", rest_full([3, 1]))
def test_train_loss_covers_the_global_batch(tmp_path: Path, workers: int) -> None:
    """After one step, it is the initial model's loss on the global batch, even with variable-length examples."""
    settings = {"batch": 10, "steps": 1, "seed": 3, "dtype": "float64", "cluster": "inprocess"}
    result = weft.run(Ragged(), workers=workers, run_dir=tmp_path / "run", **settings)
    task = Ragged()
    train_set, _ = task.data()
    seed(key_int(3, "init"))
    model = task.model().double()
    indices = Sampler(len(train_set), 10, 0, 1, 3).next().indices
    with torch.no_grad():
        loss = task.loss(model, task.collate([train_set[int(i)] for i in indices]).double())
    assert result.train_loss == pytest.approx(loss.item(), rel=1e-12)


@pytest.mark.parametrize("workers", rest_full([4, 1]))
def test_validation_loss_covers_the_full_set(tmp_path: Path, workers: int) -> None:
    result = weft.run(
        Regression(), workers=workers, steps=3, dtype="float64", cluster="inprocess", run_dir=tmp_path / "run"
    )
    model = Regression().model().double()
    model.load_state_dict(final_parameters(result.run_dir))
    seed(key_int(0, "data"))
    x, y = (t.double() for t in Regression().data()[1].tensors)
    assert result.loss == pytest.approx(torch.nn.functional.mse_loss(model(x), y).item(), rel=1e-9)


@pytest.mark.smoke
def test_frozen_modules_stay_in_eval_mode(tmp_path: Path) -> None:
    """Evaluation in the middle must not switch a frozen BatchNorm back to training."""

    class FrozenNorm(Normed):
        def model(self) -> nn.Module:
            model = super().model()
            model[1].eval()
            return model

    often = train(tmp_path / "a", FrozenNorm(), 2, batch=24, eval_every=1)
    never = train(tmp_path / "b", FrozenNorm(), 2, batch=24)
    assert all(torch.equal(often[n], never[n]) for n in never)
    assert torch.equal(often["1.running_mean"], torch.zeros(8, dtype=torch.float64))
