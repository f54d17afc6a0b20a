"""Batches reach a GPU, and are counted, without a wait or a copy on the training thread."""

import itertools
import threading
from contextlib import closing
from unittest.mock import patch

import psutil
import pytest
import torch
from tests.support.new_process import in_new_process
from tests.support.reference import Regression, distance, train_reference
from tests.support.training import EQUAL, train
from torch import nn

import weft
from weft.engine.facts import Casting
from weft.engine.feed.batches import count_examples
from weft.engine.feed.loading import loader_process
from weft.engine.feed.loading.loader_process import LoaderProcess
from weft.engine.model.batch_placement import BatchPlacer
from weft.engine.model.task_device import place_modules

pytestmark = [pytest.mark.gpus(2), pytest.mark.multiprocess]
GPU = torch.device("cuda", 1)


def synchronizations():
    return getattr(torch.cuda, "simulated_syncs", int)()


class Tokens(Regression):
    def num_examples(self, batch):
        return (batch["y"] > 0).sum()


class OnDevice(Regression):
    calls = 0

    def num_examples(self, batch):
        self.calls += 1
        return (batch["y"] > torch.zeros(1, device=GPU)).sum()


class Stashing(Regression):
    def num_examples(self, batch):
        self.mask = batch["y"] > 0
        return self.mask.sum()


class Caching(Regression):
    def num_examples(self, batch):
        self.cache["mask"] = batch["y"] > 0
        return self.cache["mask"].sum()


class Writing(Regression):
    def num_examples(self, batch):
        return (batch["y"].add_(1) > 1).sum()


class Annotating(Regression):
    def num_examples(self, batch):
        return batch.setdefault("count", 2)


class WithModule(Regression):
    def num_examples(self, batch):
        return (self.activation(batch["y"]) > 0).sum()


def count_batches():
    torch.cuda.set_device(GPU)
    place = BatchPlacer(GPU, Casting())

    def counted(task):
        for _ in range(3):
            batch = place({"y": torch.tensor([0.0, 1.0, 2.0])}, 3)
            assert count_examples(task, batch) == 2
        return batch

    before = synchronizations()
    older = counted(Tokens())
    assert synchronizations() == before
    newer = place({"y": torch.ones(5)}, 5)
    assert [count_examples(Tokens(), batch) for batch in (older, newer)] == [2, 5]

    assert counted(Writing())["y"].tolist() == [1, 2, 3]
    assert "count" in counted(Annotating())
    task = OnDevice()
    counted(task)
    assert task.calls == 3
    task = Stashing()
    counted(task)
    assert task.mask.device == GPU
    task = Caching()
    task.cache = {}
    counted(task)
    assert task.cache["mask"].device == GPU
    task = WithModule()
    task.activation = nn.PReLU()
    place_modules(task, nn.Identity(), GPU)
    counted(task)
    assert task.activation.weight.device == GPU


@pytest.mark.ci
def test_counting_uses_the_host_unless_the_task_needs_the_gpu():
    in_new_process(count_batches)


def receive_batches():
    torch.cuda.set_device(GPU)
    place = BatchPlacer(GPU, Casting())
    pinned_by = set()

    def watched(allocate):
        def call(*args, **kwargs):
            if kwargs.get("pin_memory"):
                pinned_by.add((threading.current_thread().name, torch.cuda.current_device()))
            return allocate(*args, **kwargs)

        return call

    def produce():
        for number in itertools.count():
            yield [torch.full((2, 3), number), torch.full((3, 2), number, dtype=torch.float64).T]

    torch.empty = watched(torch.empty)
    torch.empty_like = watched(torch.empty_like)
    before = synchronizations()
    with closing(LoaderProcess(produce, 60, GPU)) as loader:
        kept = [loader.take() for _ in range(10)]
    placed = [place(batch, 2) for batch in kept]
    assert synchronizations() == before
    assert pinned_by == {("batch receiver", 1)}
    assert "batch receiver" not in {thread.name for thread in threading.enumerate()}
    for number, (x, y) in enumerate(placed):
        assert x.tolist() == y.tolist() == [[number] * 3] * 2
        assert (y.dtype, y.stride()) == (torch.float32, (1, 2))

    # The task may reuse its own pinned memory at once, so that is still copied.
    place(torch.ones(2, pin_memory=True), 2)
    assert ("MainThread", 1) in pinned_by


@pytest.mark.ci
def test_another_thread_pins_the_batches_of_a_loader():
    in_new_process(receive_batches)


def test_a_loader_that_cannot_start_or_deliver_leaves_nothing_behind():
    before = psutil.Process().num_fds()
    full = patch.object(loader_process.DataLoader, "__iter__", side_effect=OSError("No space left on device"))
    with full, pytest.raises(OSError, match="No space"):
        LoaderProcess(itertools.count, 60)
    assert psutil.Process().num_fds() <= before

    failing = patch("weft.engine.feed.loading.item_ring.read_item", side_effect=RuntimeError("out of memory"))
    with failing, closing(LoaderProcess(itertools.count, 60)) as loader, pytest.raises(OSError, match="out of memory"):
        loader.take()
    assert "batch receiver" not in {thread.name for thread in threading.enumerate()}


class Masked(Regression):
    def model(self):
        return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 16), nn.Linear(16, 1))

    def data(self):
        return tuple(map(list, super().data()))

    def loss(self, model, batch):
        x, y = batch
        return ((model(x) - y).square() * (y < 1)).sum() / (y < 1).sum()

    def num_examples(self, batch):
        before = synchronizations()
        count = int((batch[1] < 1).sum())
        assert synchronizations() == before or self.progress.step not in (2, 3)  # validation may wait
        return count


@pytest.mark.warm
@pytest.mark.parametrize(
    "pattern",
    [weft.AllReduce(accumulate=2), weft.Sharded(accumulate=2), weft.Tensor(), weft.Pipeline(microbatches=2)],
    ids=lambda pattern: pattern.name,
)
def test_training_counts_a_loaders_batches_without_waiting(tmp_path, pattern):
    found = train(tmp_path, Masked(), 2, pattern=pattern, cluster="local", device="cuda", loaders=1, steps=5)
    assert distance(found, train_reference(Masked(), steps=5, batch=24, run_seed=3)) < EQUAL
    assert "loader failed" not in (tmp_path / "run" / "events.jsonl").read_text()
