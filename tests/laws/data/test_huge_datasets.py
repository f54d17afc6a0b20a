"""Runs on a dataset so long that any array of its length would fail to allocate."""

from __future__ import annotations

import gzip

import pytest
import torch
from tests.support.reference import distance, max_abs_difference
from tests.support.tiers import rest_soak
from tests.support.training import EQUAL
from tests.support.upgrades import store_as_format_1
from torch import nn
from torch.utils.data import Subset

import weft
from weft.data import Shards
from weft.data.sampler import Sampler
from weft.data.seeding import keyed
from weft.engine.preflight.division.rare_examples import weight_hints
from weft.errors import DataError, MemberFailed, WeftError
from weft.finished_run.difference import final_parameters
from weft.testing import kill, raise_error

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("strict_warnings")]

HUGE = 10**12
STEPS = 6
BATCH = 8


def example(index):
    return torch.tensor([int(index) % prime / prime for prime in (97, 101, 103, 107)], dtype=torch.float64)


class Examples:
    def __len__(self):
        return HUGE

    def __getitem__(self, index):
        return example(index)


class Fit(weft.Task):
    def model(self):
        model = nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4)) for _ in range(2)))
        generator = torch.Generator().manual_seed(0)
        for parameter in model.double().parameters():
            nn.init.normal_(parameter, std=0.5, generator=generator)
        return model

    def data(self):
        return Subset(Examples(), range(HUGE)), Subset(Examples(), range(9))

    def loss(self, model, batch):
        return (model(batch) - batch).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)


class Grouped(Fit):
    def example_length(self, example):
        return int(1000 * example[0])


class Short(Fit):
    def data(self):
        return Subset(Examples(), range(200)), None


class Validating(Fit):
    def data(self):
        return Examples(), Examples()

    def evaluate(self, model, batch):
        if any(torch.equal(row, example(1000)) for row in batch):
            raise ValueError("reached example 1000")
        return {}


class Compressed(Fit):
    def data(self):
        return Shards("*.txt.gz", transform=example, split=2, unpack_mb=1e-6), None


def run(task, folder, **settings):
    settings = {"workers": 2, "steps": STEPS, "batch": BATCH, "dtype": "float64"} | settings
    return weft.run(task, run_dir=folder, **settings)


def plain_loop(batches):
    task = Fit()
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    for indices in batches:
        optimizer.zero_grad()
        task.loss(model, torch.stack(list(map(example, indices)))).backward()
        optimizer.step()
    return model.state_dict()


CASES = {
    "grouped, with loaders and a kill": (
        Grouped(),
        {"loaders": 1, "faults": [kill(rank=1, step=4)], "save_every": 2, "restarts": 1},
    ),
    "ps": (Fit(), {"pattern": "ps"}),
    "sharded": (Fit(), {"pattern": "sharded"}),
    "tensor": (Fit(), {"pattern": "tensor"}),
    "pipeline": (Fit(), {"pattern": "pipeline"}),
    "gossip": (Fit(), {"pattern": "gossip"}),
    "localsgd": (Fit(), {"pattern": weft.LocalSGD(every=1)}),
}


@pytest.mark.multiprocess
@pytest.mark.parametrize("name", rest_soak(CASES, keep=2))
def test_patterns_equal_a_plain_loop(tmp_path, name):
    task, settings = CASES[name]
    run(task, tmp_path / "run", **settings)
    sampler = Sampler(HUGE, BATCH, 0, 1, 0)
    expected = plain_loop(sampler.next().indices for _ in range(STEPS))
    assert distance(final_parameters(tmp_path / "run"), expected) < EQUAL


@pytest.mark.warns("rest of this epoch repeats some and skips others")
def test_an_older_run_says_that_its_order_changes(tmp_path, monkeypatch):
    folder = tmp_path / "run"
    with pytest.raises(MemberFailed):
        run(Short(), folder, cluster="inprocess", save_every=2, faults=[raise_error(rank=0, step=4)])
    store_as_format_1(folder, "computes_order")
    monkeypatch.setattr("weft.data.sampler.MAX_STORED_EXAMPLES", 100)
    weft.resume(folder, task=Short())
    stored = keyed(0, "epoch", 0).permutation(200).reshape(-1, BATCH)
    sampler = Sampler(200, BATCH, 0, 1, 0)
    computed = [sampler.next().indices for _ in range(STEPS)]
    assert distance(final_parameters(folder), plain_loop([*stored[:2], *computed[2:]])) < EQUAL


def test_random_shards_train_and_a_huge_validation_set_is_read(tmp_path):
    with pytest.raises(WeftError, match="reached example 1000"):
        run(Validating(), tmp_path / "run", cluster="inprocess", workers=1, partition="random")


@pytest.mark.parametrize("settings", [{"partition": "stratified"}, {"pattern": weft.Federated(clients=4)}])
def test_owners_that_cannot_be_stored_are_rejected(tmp_path, settings):
    with pytest.raises(DataError, match="stores the owner of each of the 1,000,000,000,000"):
        run(Fit(), tmp_path / "run", cluster="inprocess", **settings)


def test_the_preflight_samples_the_targets():
    dataset = Examples()
    dataset.targets = torch.ones(1, dtype=torch.uint8).expand(HUGE)
    ((targets, indices),) = weight_hints(Subset(dataset, range(1, HUGE)))
    assert len(targets) == len(indices) <= 10**7


@pytest.mark.multiprocess
def test_windows_of_compressed_files_survive_loaders_and_a_kill(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number in range(6):
        lines = "".join(f"{8 * number + k}\n" for k in range(8))
        (tmp_path / f"{number}.txt.gz").write_bytes(gzip.compress(lines.encode()))
    run(Compressed(), tmp_path / "calm", steps=10, loaders=0)
    run(Compressed(), tmp_path / "killed", steps=10, loaders=2, save_every=3, restarts=1, faults=[kill(rank=1, step=5)])
    assert max_abs_difference(final_parameters(tmp_path / "calm"), final_parameters(tmp_path / "killed")) == 0
