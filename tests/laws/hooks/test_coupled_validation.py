"""A loss that compares examples is validated on the batches of a plain loop, for any number of workers."""

from __future__ import annotations

import pytest
import torch
from tests.support.preflight import facts_of
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import weft

BATCH = 16
EXAMPLES = 4 * BATCH + 5  # the workers get unequal numbers of batches, and the last batch is short
SETTINGS = {"batch": BATCH, "steps": 2, "dtype": "float64", "quiet": True}

pytestmark = pytest.mark.full


class Cox(weft.Task):
    """The partial likelihood grows with the size of the batch. A larger one than ``room`` runs out of memory."""

    depends_on_batch_division = True

    def __init__(self, room: int = 1000):
        self.room = room

    def model(self):
        return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))

    def data(self):
        generator = torch.Generator().manual_seed(0)
        x = torch.randn(96 + EXAMPLES, 4, generator=generator, dtype=torch.float64)
        days = torch.rand(len(x), generator=generator, dtype=torch.float64) * (-x[:, 0]).exp()
        return TensorDataset(x[:96], days[:96]), TensorDataset(x[96:], days[96:])

    def loss(self, model, batch):
        x, days = batch
        if len(x) > self.room:
            raise torch.OutOfMemoryError("CUDA out of memory")
        risk = model(x)[days.argsort(descending=True), 0]
        return (risk.logcumsumexp(0) - risk).mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)


def plain_loss(result, batch_size):
    task = Cox()
    model = result.model().double()
    loader = DataLoader(task.data()[1], batch_size)
    return sum(len(batch[0]) * task.loss(model, batch).item() for batch in loader) / EXAMPLES


def in_processes(*values):
    return pytest.param(*values, "local", marks=pytest.mark.multiprocess)


@pytest.mark.parametrize(
    ("pattern", "workers", "cluster"),
    [
        (weft.AllReduce(), 1, "inprocess"),
        (weft.AllReduce(), 3, "inprocess"),
        (weft.AllReduce(), 8, "inprocess"),  # some workers have no batch
        (weft.LocalSGD(every=2), 2, "inprocess"),
        (weft.Gossip(), 3, "inprocess"),
        (weft.ParameterServer(), 2, "inprocess"),
        (weft.Federated(clients=3, rounds=2), 2, "inprocess"),
        in_processes(weft.Sharded(), 2),
        in_processes(weft.Tensor(), 2),
        in_processes(weft.Mesh(data=2, pipeline=2), 4),
    ],
    ids=lambda value: getattr(value, "name", value),
)
def test_the_validation_loss_is_that_of_a_plain_loop(tmp_path, pattern, workers, cluster):
    settings = SETTINGS | {"steps": None} if pattern.name == "federated" else SETTINGS
    result = weft.run(Cox(), pattern, workers=workers, cluster=cluster, run_dir=tmp_path, **settings)
    assert result.loss == pytest.approx(plain_loss(result, BATCH), rel=1e-9)


def test_eval_batch_sets_the_size_of_those_batches(tmp_path):
    result = weft.run(Cox(), workers=3, eval_batch=10, cluster="inprocess", run_dir=tmp_path, **SETTINGS)
    assert result.loss == pytest.approx(plain_loss(result, 10), rel=1e-9)


@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 1)])
def test_a_resumed_run_keeps_its_batches(tmp_path, before, after):
    weft.run(Cox(), workers=before, cluster="inprocess", run_dir=tmp_path, **SETTINGS)
    result = weft.resume(tmp_path, task=Cox(), workers=after, steps=4, quiet=True)
    assert result.loss == pytest.approx(plain_loss(result, BATCH), rel=1e-9)


@pytest.mark.multiprocess
def test_the_batches_shrink_if_they_do_not_fit(tmp_path):
    result = weft.run(Cox(room=BATCH // 2), workers=2, run_dir=tmp_path, **SETTINGS)
    assert result.fitted == {"eval_batch": BATCH // 4}
    assert result.loss == pytest.approx(plain_loss(result, BATCH // 4), rel=1e-9)


class Regression(Cox):
    def loss(self, model, batch):
        return (model(batch[0])[:, 0] - batch[1]).square().mean()


@pytest.mark.parametrize(("workers", "is_checked"), [(1, False), (2, True)])
def test_a_run_that_skips_the_check_of_a_divided_batch_decides_without_a_warning(workers, is_checked):
    coupled = facts_of(Cox(), workers=workers, is_checked=is_checked)
    assert (coupled.findings.needs_fixed_validation, coupled.findings.warnings) == (True, [])
    assert "Validation uses batches of 24 consecutive examples" in coupled.findings.about_data[-1]
    assert facts_of(Regression(), workers=workers, is_checked=is_checked).findings.needs_fixed_validation is False
