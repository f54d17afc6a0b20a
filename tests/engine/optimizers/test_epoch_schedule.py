"""A scheduler in ``weft.PerEpoch`` gives the weights of a plain loop that steps it after each epoch."""

import pytest
import torch
from tests.support.preflight import facts_of
from tests.support.reference import distance
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, ReduceLROnPlateau, StepLR
from torch.utils.data import IterableDataset

import weft
from weft.errors import Incompatible, TaskError
from weft.testing import raise_error

pytestmark = pytest.mark.full

#: All examples are equal, so neither their order nor their division among workers matters.
ROWS = torch.linspace(-1, 1, 4, dtype=torch.float64).repeat(12, 1)
SETTINGS = {"cluster": "inprocess", "workers": 2, "batch": 4, "quiet": True}


class Halved(weft.Task):
    def model(self):
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)).double()
        for p in model.parameters():
            p.data.copy_(torch.linspace(-0.3, 0.5, p.numel()).view_as(p))
        return model

    def data(self):
        return ROWS, ROWS

    def loss(self, model, batch):
        return (model(batch) - 1).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.05)

    def schedule(self, optimizer, total_steps):
        return weft.PerEpoch(halving(optimizer))


class Cosine(Halved):
    def schedule(self, optimizer, total_steps):
        self.scheduler = CosineAnnealingLR(optimizer, self.progress.total_epochs)
        return weft.PerEpoch(self.scheduler)


class Rows(IterableDataset):
    """Ends with a full batch, so only the next read shows that the epoch is over."""

    def __iter__(self):
        return iter(ROWS)


class Streamed(Halved):
    def data(self):
        return Rows(), ROWS


class Growing:
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(range(4 * min(3, self.epoch + 1)))


class Sampled(Cosine):
    def train_sampler(self, dataset):
        return Growing()


class Switched(Halved):
    def __init__(self, per_epoch: bool = False):
        self.per_epoch = per_epoch

    def schedule(self, optimizer, total_steps):
        return super().schedule(optimizer, total_steps) if self.per_epoch else halving(optimizer)


class StreamedCosine(Streamed, Cosine):
    pass


class Plateau(Halved):
    def schedule(self, optimizer, total_steps):
        return weft.PerEpoch(ReduceLROnPlateau(optimizer))


def halving(optimizer):
    return StepLR(optimizer, 1, 0.5)


def cosine(epochs):
    return lambda optimizer: CosineAnnealingLR(optimizer, epochs)


def plain_loop(make_scheduler, epoch_steps, model=None):
    task = Halved()
    model = model or task.model()
    optimizer = task.optimizer(model.parameters())
    scheduler = make_scheduler(optimizer)
    optimizer.zero_grad()
    optimizer.step()  # or torch would warn about an empty first epoch
    for steps in epoch_steps:
        for _ in range(steps):
            optimizer.zero_grad()
            task.loss(model, ROWS).backward()
            optimizer.step()
        scheduler.step()
    return model


def assert_equal(result, model):
    assert distance(result.model().state_dict(), model.state_dict()) < 1e-9


@pytest.mark.parametrize(
    "pattern", ["allreduce", "ps", weft.LocalSGD(every=2), "gossip", "sharded", "pipeline"], ids=str
)
@pytest.mark.filterwarnings("ignore:Splitting saves almost no memory")
def test_run_and_extension_equal_a_plain_loop(tmp_path, pattern):
    settings = SETTINGS | ({"cluster": "local"} if pattern in ("sharded", "pipeline") else {})
    result = weft.run(Cosine(), pattern, steps=4, run_dir=tmp_path / "run", **settings)
    model = plain_loop(cosine(2), [3, 1])
    assert_equal(result, model)

    result = weft.resume(result.run_dir, task=Cosine(), epochs=4, quiet=True)
    assert_equal(result, plain_loop(cosine(4), [0, 2, 3, 3], model))


def test_federated_rounds_count_as_epochs(tmp_path):
    pattern = weft.Federated(clients=3, rounds=4)
    result = weft.run(Cosine(), pattern, run_dir=tmp_path / "run", **SETTINGS)
    assert_equal(result, plain_loop(cosine(4), [1] * 4))


@pytest.mark.parametrize("saved_at", [3, 4])
@pytest.mark.parametrize(
    ("task", "pattern", "scheduler", "epoch_steps"),
    [
        (Cosine, "allreduce", cosine(3), [3, 3, 3]),
        (Cosine, "ps", cosine(3), [3, 3, 3]),
        (Streamed, "allreduce", halving, [3, 3, 3]),
        (Sampled, "allreduce", cosine(4), [1, 2, 3, 3]),
    ],
)
def test_resume_equals_a_plain_loop(tmp_path, task, pattern, scheduler, epoch_steps, saved_at):
    run = tmp_path / "run"
    faults = [raise_error(rank=0, step=5)]
    with pytest.raises(weft.WeftError):
        weft.run(task(), pattern, steps=9, save_every=saved_at, faults=faults, restarts=0, run_dir=run, **SETTINGS)
    assert_equal(weft.resume(run, task=task(), quiet=True), plain_loop(scheduler, epoch_steps))


def test_a_resume_adopts_the_declaration(tmp_path):
    result = weft.run(Switched(), steps=3, run_dir=tmp_path / "run", **SETTINGS)
    result = weft.resume(result.run_dir, task=Switched(per_epoch=True), steps=9, quiet=True)
    assert_equal(result, plain_loop(halving, [0, 3, 3], plain_loop(halving, [1, 1, 1])))


@pytest.mark.parametrize("task", [Cosine, Streamed])
def test_the_equivalence_check_counts_epochs(tmp_path, task):
    weft.run(task(), steps=7, check_equivalence=True, run_dir=tmp_path / "run", **SETTINGS)


@pytest.mark.parametrize(
    ("task", "pattern", "error", "message"),
    [
        (Plateau, None, TaskError, "Return it without weft.PerEpoch"),
        (StreamedCosine, None, TaskError, "total_epochs is not known"),
        (Sampled, weft.ParameterServer(), Incompatible, "servers do not see"),
        (Streamed, weft.LocalSGD(start="lr_drop"), Incompatible, "Set start to a number"),
    ],
)
def test_rejections(task, pattern, error, message):
    with pytest.raises(error, match=message):
        facts_of(task(), pattern, batch=4, steps=9)
