"""A prepared loader behaves like the original, gives each worker its own augmentation, and resumes exactly."""

from __future__ import annotations

import collections
import random
from functools import partial

import numpy as np
import pytest
import torch
from tests.support.reference import distance
from tests.support.scripts.attached_scripts import check_equal
from tests.support.scripts.script_workers import on_workers, warnings_in
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler, Subset, TensorDataset

import weft
from weft.errors import DataError

pytestmark = pytest.mark.multiprocess


def prepared(loader):
    run, model = weft.attach(), nn.Linear(1, 1)
    return run, *run.prepare(model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.5), loader)


RNG = np.random.default_rng(1)


class Augmented(Dataset):
    def __init__(self):
        self.rng = np.random.default_rng(0)

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return torch.tensor([torch.rand(()), np.random.rand(), random.random(), self.rng.random(), RNG.random()])


def seed_by_worker_id(worker_id):
    torch.manual_seed(worker_id)
    np.random.seed(worker_id)
    random.seed(worker_id)


@pytest.mark.parametrize(
    ("options", "epochs"),
    [pytest.param({}, 2, marks=pytest.mark.smoke), ({"num_workers": 1, "worker_init_fn": seed_by_worker_id}, 1)],
)
def test_no_two_examples_get_the_same_random_numbers(tmp_path, options, epochs):
    def script():
        run, _, _, loader = prepared(DataLoader(Augmented(), batch_size=4, **options))
        return torch.cat([run.gather(x) for _ in range(epochs) for x in loader]), np.random.rand()

    (drawn, first), (_, second) = on_workers(script, tmp_path)
    assert [len(column.unique()) for column in drawn.T] == [8 * epochs] * 5
    assert first == second  # the loop itself still draws alike from numpy


class AugmentedTensors(TensorDataset):
    def __getitem__(self, index):
        return random.random()


def test_augmentation_of_a_tensor_dataset_differs_between_workers(tmp_path):
    def script():
        rows = torch.zeros(4)
        loaders = [
            DataLoader(Subset(AugmentedTensors(rows), range(4)), 4),
            DataLoader(TensorDataset(rows), 4, collate_fn=lambda batch: torch.tensor([random.random() for _ in batch])),
        ]
        return [len(weft.attach().gather(x).unique()) for loader in loaders for x in prepared(loader)[-1]]

    assert on_workers(script, tmp_path)[0] == [4, 4]


class Curriculum(Sampler):
    level = 0

    def __iter__(self):
        return (self.level for _ in range(12))


@pytest.mark.parametrize("workers", [1, 2])
def test_follows_changes_to_its_sampler_and_attributes(tmp_path, workers):
    def batches(loader, gather):
        seen = []
        loader.collate_fn = lambda rows: -torch.stack(rows)
        for x in loader:
            seen.append(gather(x).tolist())
            loader.sampler.level += 1
        return seen, isinstance(loader, DataLoader)

    def script():
        run, _, _, loader = prepared(DataLoader(torch.arange(3), 4, sampler=Curriculum()))
        with pytest.raises(ValueError, match="batch_size attribute should not be set"):
            loader.batch_size = 8
        return batches(loader, run.gather)

    expected = batches(DataLoader(torch.arange(3), 4, sampler=Curriculum()), lambda x: x)
    assert on_workers(script, tmp_path, workers) == [expected] * workers


def test_feedback_that_differs_between_workers_is_rejected(tmp_path):
    def script():
        run, _, _, loader = prepared(DataLoader(torch.arange(3), 4, sampler=Curriculum()))
        for number, _ in enumerate(loader):
            loader.sampler.level = run.rank * number

    with pytest.raises(DataError, match=r"Batch 3 .* run\.gather"):
        on_workers(script, tmp_path)


@pytest.mark.parametrize("options", [{"batch_sampler": [[0, 1, 2, 3], [4], [5, 6, 7, 8]]}, {"batch_size": 4}])
def test_evaluation_keeps_the_batches_that_the_script_gathers(tmp_path, options):
    def script():
        run, _, _, loader = prepared(DataLoader(torch.arange(9), **options))
        with torch.no_grad():
            return [run.gather(x).tolist() for x in loader]

    assert on_workers(script, tmp_path)[0] == [x.tolist() for x in DataLoader(torch.arange(9), **options)]
    assert not warnings_in(tmp_path)


def test_regrouped_evaluation_counts_each_example_once_and_warns(tmp_path):
    def script():
        run, _, _, loader = prepared(DataLoader(torch.arange(9), 4))
        with torch.no_grad():
            return run.sum(sum(int(x.sum()) for x in loader))

    assert on_workers(script, tmp_path) == [36, 36]
    assert ["regroups" in text for text in warnings_in(tmp_path)] == [True]


def totals(attach, size):
    """Train on batches of 8, and a last one in which a worker has one example or none of its own."""
    run, model = attach(), nn.Linear(4, 1)
    dataset = TensorDataset(torch.randn(size, 4), torch.rand(size))
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(dataset, 8))
    total, of_batches, targets = 0.0, 0, []
    for x, y in loader:
        optimizer.zero_grad()
        loss = nn.BCEWithLogitsLoss()(model(x).squeeze() if size == 19 else model(x)[:, 0], y)
        loss.backward()
        optimizer.step()
        total += loss.item() * len(x)
        of_batches += run.sum(len(x))
        targets.append(y)
    found = {"examples": torch.tensor(float(of_batches)), "targets": run.gather(torch.cat(targets)).sort().values}
    return model.state_dict() | found | ({"total": torch.tensor(run.sum(total))} if size == 19 else {})


def test_a_short_last_batch_counts_once(tmp_path):
    check_equal({str(size): partial(totals, size=size) for size in (19, 17)}, tmp_path, 2, "allreduce")
    assert not warnings_in(tmp_path)


@pytest.mark.parametrize("has_statistics", [True, False])
def test_batch_norm_accepts_a_single_example_of_a_short_batch(tmp_path, has_statistics):
    def script():
        run = weft.attach()
        model = nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2, track_running_stats=has_statistics))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for x in run.prepare(model, optimizer, DataLoader(torch.randn(11, 4), 8))[2]:
            model(x).square().mean().backward()
            optimizer.step()
        return all(each.isfinite().all() for each in model.state_dict().values()), torch.ones(1, 2).squeeze().dim()

    assert on_workers(script, tmp_path) == [(True, 1)] * 2


Pair = collections.namedtuple("Pair", "left right")


@pytest.mark.parametrize("pattern", ["allreduce", "gossip"])
def test_gather_keeps_the_structure(tmp_path, pattern):
    def script():
        run, *_ = prepared(None)
        column = torch.full((1, 3), run.rank)[:, 0]  # one element with a stride of 3
        found = run.gather(Pair({"a": column, "b": None}, [np.array([run.rank / 2])]))
        return found.left["a"].tolist(), found.left["b"], found.right[0].tolist()

    assert on_workers(script, tmp_path, 2, pattern) == [([0, 1], None, [0.0, 0.5])] * 2


class Shuffled(Sampler):
    """Draws from its own generator, both when a pass begins and within it, and follows the training."""

    def __init__(self):
        self.rng, self.shift, self.pairs = np.random.default_rng(0), 0, [(k, -k) for k in range(20)]

    def __iter__(self):
        self.rng.shuffle(self.pairs)
        return ((k + self.shift + self.rng.integers(2)) % 20 for k, _ in self.pairs)


def accumulating(stops_at, shift, counts_on=True):
    run, model, optimizer, loader = prepared(DataLoader(torch.arange(20.0)[:, None] / 20, 4, sampler=Shuffled()))
    for epoch in range(run.load().get("epoch", 0), 3):
        for number, x in enumerate(loader, 1 + (loader.resumed_at if counts_on else 0)):
            (model(x) - x.sin()).square().mean().backward()
            loader.sampler.shift += shift
            if number % 2 == 0 or number == 5:
                optimizer.step()
                optimizer.zero_grad()
            if (epoch, number) == stops_at:
                return run.save(epoch=epoch)
    return model.state_dict()


@pytest.mark.parametrize(
    ("pattern", "shift"), [pytest.param("allreduce", 0, marks=pytest.mark.smoke), ("allreduce", 1), ("sharded", 0)]
)
def test_resume_with_a_custom_sampler_and_half_accumulated_gradients(tmp_path, pattern, shift):
    def seeded(stops_at):
        torch.manual_seed(0)
        return accumulating(stops_at, shift)

    expected = on_workers(partial(seeded, None), tmp_path / "whole", 2, pattern)[0]
    for stops_at in ((1, 3), (1, 5), None):
        found = on_workers(partial(seeded, stops_at), tmp_path, 2, pattern)[0]
    assert distance(found, expected) == 0
    assert ["did not repeat" in text for text in warnings_in(tmp_path)] == [True] * 2 * shift


def test_a_batch_counter_that_restarts_gets_a_warning(tmp_path):
    for stops_at in ((1, 2), None):
        on_workers(partial(accumulating, stops_at, 0, counts_on=False), tmp_path)
    assert ["loader.resumed_at" in text for text in warnings_in(tmp_path)] == [True]
