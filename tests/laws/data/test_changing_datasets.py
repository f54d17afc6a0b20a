"""Datasets with connections, epochs, generators and rewritten labels give the same result with loaders and resumes."""

from __future__ import annotations

import functools
import os
import random
import socket
import socketserver
import sqlite3
import threading
import warnings
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset, default_collate

import weft
from weft.engine.feed.loading import loaders
from weft.engine.feed.loading.comparison import BatchComparison
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.errors import MemberFailed
from weft.testing import raise_error
from weft.verification import Verifier

SIZE = 48
BATCH = 8
EPOCH = SIZE // BATCH
VALUES = 4 * SIZE
CI = pytest.mark.ci
FULL = pytest.mark.full


class Tally(weft.Task):
    """Weight i counts how often the value i was trained on. The validation loss is the mean of the values."""

    def __init__(self, make, validation=None):
        self.make = make
        self.validation = validation

    def model(self):
        return torch.nn.Embedding.from_pretrained(torch.zeros(VALUES, 1), freeze=False)

    def data(self):
        return self.make(), self.validation() if self.validation else [0] * 4

    def loss(self, model, batch):
        return -model(batch.long()).mean()

    def evaluate(self, model, batch):
        return {"loss": (float(batch.sum()), len(batch))}

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=BATCH)


def train(folder, task, stop=None, **settings):
    """Run ``task``, and resume it from step ``stop`` if that is given. Return the result and its warnings."""
    settings = {"steps": 3 * EPOCH, "batch": BATCH, "workers": 1, "restarts": 0, "run_dir": folder / "run"} | settings
    if "loaders" not in settings:
        settings["cluster"] = "inprocess"
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        if stop is None:
            result = weft.run(task(), **settings)
        else:
            with pytest.raises(MemberFailed, match="(?i)inject"):
                weft.run(task(), save_every=stop, faults=[raise_error(rank=0, step=stop + 2)], **settings)
            result = weft.resume(folder / "run", task=task())
    return result, [str(each.message) for each in caught if each.category is UserWarning]


def tally(result):
    return result.model().weight.flatten().round().long().tolist()


def counts(values):
    return np.bincount(list(values), minlength=VALUES).tolist()


class Numbers(Dataset):
    def __init__(self, size=SIZE):
        self.size = size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        return index


# Connections


class Echo(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            self.wfile.write(line)


@pytest.fixture
def address():
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_address
        server.shutdown()


class Remote(Numbers):
    """Asks a server for the examples from ``first`` on, and hides errors. ``kind`` says where its connection is."""

    def __init__(self, address, kind, first=0):
        super().__init__()
        self.connect = functools.partial(socket.create_connection, address, 30)
        self.kind = kind
        self.first = first
        self.pool = {}
        self.local = threading.local()
        self.connection = self.connect() if kind == "eager" else None
        self.is_open = kind == "eager"

    @functools.cached_property
    def cached(self):
        return self.connect()

    def socket(self):
        if self.kind == "property":
            return self.cached
        if self.kind == "local":
            if not hasattr(self.local, "connection"):
                self.local.connection = self.connect()
            return self.local.connection
        if self.kind == "pool":
            if "host" not in self.pool:
                self.pool["host"] = self.connect()
            return self.pool["host"]
        if not self.is_open:
            self.connection = SimpleNamespace(socket=self.connect())
            self.is_open = True
        return getattr(self.connection, "socket", self.connection)

    def __getitem__(self, index):
        if index < self.first:
            return index
        try:
            self.socket().sendall(b"%d\n" % index)
            return int(self.socket().recv(64))
        except OSError:
            return 0


class Database(Numbers):
    connection = None

    def __getitem__(self, index):
        if self.connection is None:
            self.connection = sqlite3.connect(":memory:")
            self.opener = os.getpid()
        return self.connection.execute("select ?", [index * (self.opener == os.getpid())]).fetchone()[0]


@pytest.mark.multiprocess
@CI
def test_each_loader_opens_its_own_connections(tmp_path, address):
    def make():
        parts = [*(Remote(address, kind) for kind in ("flag", "property", "local", "pool")), Database()]
        return ConcatDataset([Subset(part, range(number, SIZE, 5)) for number, part in enumerate(parts)])

    # Validation follows training, and starts new loaders each time.
    result, texts = train(tmp_path, lambda: SharedSets(make), loaders=2, eval_every=EPOCH, batch=4, steps=4 * EPOCH)
    assert tally(result) == [2 * count for count in counts([*range(SIZE)] * 2)]
    assert result.loss == pytest.approx((SIZE - 1) / 2)
    assert not texts
    assert "loader_batches" in result.verified["checked"]
    assert not result.verified["repaired"]


class SharedSets(Tally):
    def data(self):
        dataset = self.make()
        return dataset, dataset


# The comparison


class WrongInLoaders(Numbers):
    """Is wrong in every loader except the first one to read it, like a server with a limit on connections."""

    def __init__(self, folder):
        super().__init__()
        self.marker = str(folder / "first")
        self.creator = os.getpid()

    def __getitem__(self, index):
        if os.getpid() == self.creator:
            return index
        with suppress(FileExistsError):
            os.symlink(str(os.getpid()), self.marker)
        return index if os.readlink(self.marker) == str(os.getpid()) else 0


@pytest.mark.multiprocess
@pytest.mark.parametrize("fault", [pytest.param("training", marks=CI), "validation", "connection"])
def test_a_loader_with_other_batches_is_stopped(tmp_path, address, fault):
    wrong = functools.partial(WrongInLoaders, tmp_path)
    sets = {
        "training": (wrong, Numbers),
        "validation": (Numbers, wrong),
        "connection": (lambda: Remote(address, "eager", first=SIZE - 1), Numbers),
    }
    result, texts = train(tmp_path, lambda: Tally(*sets[fault]), loaders=2)
    assert tally(result) == counts([*range(SIZE)] * 3)
    assert result.loss == pytest.approx((SIZE - 1) / 2)
    assert texts == [result.verified["repaired"]["loader_batches"]]


class Offset(Numbers):
    """Adds the length of a file, which loaders would not see change."""

    def __init__(self, path):
        super().__init__()
        self.path = path
        self.offset = functools.lru_cache(lambda: len(Path(path).read_text()))

    def __getitem__(self, index):
        return index + self.offset()


class ChangesOffset(Tally):
    calls = 0

    def data(self):
        self.train = self.make()
        return self.train, [0] * 4

    def loss(self, model, batch):
        self.calls += 1
        if self.calls == 2 * EPOCH:
            Path(self.train.path).write_text("x")
            self.train.offset.cache_clear()
        return super().loss(model, batch)


@pytest.mark.multiprocess
def test_a_change_that_weft_cannot_see_stops_the_run_by_the_last_step(tmp_path):
    (tmp_path / "offset").touch()
    with pytest.raises(weft.TaskError, match=r"trained on 16 batches since.*--loaders 0.*live_data = True"):
        train(tmp_path, lambda: ChangesOffset(lambda: Offset(tmp_path / "offset")), loaders=2)


@FULL
@pytest.mark.parametrize("is_live", [False, True])
def test_the_worker_loads_few_batches_and_a_live_source_keeps_its_loaders(monkeypatch, is_live):
    class Direct:
        """Runs a loader's generator in this process."""

        is_suspect = False

        def __init__(self, produce, timeout_s, gpu):
            self.take = functools.partial(next, produce())

        def close(self):
            pass

    monkeypatch.setattr(loaders, "LoaderProcess", Direct)
    monkeypatch.setattr(loaders, "timed", lambda load: (load(), 0.0, 0.0))
    monkeypatch.setattr(loaders, "why_no_loaders", lambda *_: "")
    events = []
    ctx = SimpleNamespace(
        device=torch.device("cpu"),
        facts=SimpleNamespace(loading=SimpleNamespace(why_in_worker="")),
        config=SimpleNamespace(loaders=16, deadline_s=60),
        verifier=Verifier(lambda _, **values: events.append(values["outcome"])),
        task=Tally(Numbers),
        pattern=None,
        resume=None,
        unread={},
        total_steps=10_000,
    )
    own = []

    def load(number, is_own):
        own.extend([number] * is_own)
        return number + is_live * random.random()

    def upcoming(is_own):
        return ((number, functools.partial(load, number, False)) for number in range(10_000) if is_own(number))

    found = loaders.Loaders(ctx, train=Numbers())
    for number in range(10_000):
        found.step()
        assert int(found.take(number, number, functools.partial(load, number, True), upcoming)) == number
    assert found.count == 16
    assert events == ["not_checked" if is_live else "checked"]
    assert sorted(set(own)) == [0, 2049, 4098, 6147, 8196, 9999]  # each delays 16 batches


def test_a_slow_load_postpones_the_next_comparison():
    comparison = BatchComparison(Verifier(print), "training", DatasetState())
    comparison.charge(3600)
    assert not any(comparison.is_due(1) for _ in range(1000))
    comparison.charge(0)
    assert comparison.is_due(1)


# Epochs


class Rotating(Numbers):
    """Has other values in each epoch. ``offset`` depends on all earlier calls."""

    offset = -SIZE

    def set_epoch(self, epoch):
        self.offset += SIZE

    def __getitem__(self, index):
        return index + max(self.offset, 0)


class Stateless(Numbers):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __getitem__(self, index):
        return index + SIZE * self.epoch


def wrapped():
    return ConcatDataset([Subset(Rotating(), range(20)), Subset(Rotating(), range(20, SIZE))])


@pytest.mark.parametrize(
    ("make", "settings"),
    [
        pytest.param(wrapped, {"loaders": 2, "stop": EPOCH + 2}, marks=[CI, pytest.mark.multiprocess]),
        pytest.param(Rotating, {"stop": 2 * EPOCH, "workers": 2}, marks=FULL),
        pytest.param(Stateless, {"pattern": "ps", "workers": 2, "stop": EPOCH}, marks=FULL),
        pytest.param(Stateless, {"pattern": "ps", "workers": 2, "loaders": 1}, marks=pytest.mark.multiprocess),
    ],
)
def test_set_epoch_is_called_for_each_epoch(tmp_path, make, settings):
    result, texts = train(tmp_path, lambda: Tally(make), **settings)
    assert tally(result) == counts(range(3 * SIZE))
    assert not texts


@FULL
def test_a_federated_round_is_an_epoch(tmp_path):
    options = {"clients": 2, "rounds": 3}
    result, _ = train(tmp_path, lambda: Tally(Stateless), pattern="federated", pattern_options=options, steps=None)
    assert (result.model().weight.flatten() > 0).tolist() == [True] * (3 * SIZE) + [False] * SIZE


class Growing(Numbers):
    def set_epoch(self, epoch):
        self.size = BATCH * (2 + epoch)


@FULL
@pytest.mark.parametrize("stop", [None, 5, 6])
def test_set_epoch_may_change_the_length(tmp_path, stop):
    result, _ = train(tmp_path, lambda: Tally(lambda: ConcatDataset([Growing()])), stop, steps=2 + 3 + 4)
    assert tally(result) == counts([*range(16), *range(24), *range(32)])


class SetsItsOwnEpoch(ChangesOffset):
    def loss(self, model, batch):
        self.calls += 1
        self.train.set_epoch(self.calls // (2 * EPOCH))
        return Tally.loss(self, model, batch)


@FULL
def test_a_task_that_calls_set_epoch_keeps_its_own_epochs(tmp_path):
    result, _ = train(tmp_path, lambda: SetsItsOwnEpoch(Stateless))
    assert tally(result) == counts([*range(SIZE), *range(2 * SIZE)])


class Annealed:
    def set_epoch(self, epoch):
        self.epoch = epoch


class SetsAnotherEpoch(Tally):
    criterion = Annealed()

    def loss(self, model, batch):
        self.criterion.set_epoch(0)
        return super().loss(model, batch)


@FULL
def test_set_epoch_of_another_object_does_not_replace_that_of_the_dataset(tmp_path):
    result, _ = train(tmp_path, lambda: SetsAnotherEpoch(Stateless))
    assert tally(result) == counts(range(3 * SIZE))


# State that training rewrites

ROWS = 5000  # far more than a sample covers


class Labeled(Numbers):
    """The sum of five labels, each in another kind of container, and of a setting."""

    def __init__(self):
        super().__init__()
        self.by_name = {f"image{row}": 0 for row in range(ROWS)}
        self.listed = [0] * ROWS
        self.records = [{"label": np.int64(0)} for _ in range(100)]
        self.array = np.zeros(ROWS, np.int64)
        self.tensor = torch.zeros(ROWS, dtype=torch.int64)
        self.shift = 0

    def __getitem__(self, index):
        labels = self.by_name["image7"], self.listed[7], self.records[7]["label"], self.array[7], self.tensor[7]
        return int(sum(labels)) + self.shift

    def relabel(self, which):
        if which == 0:
            self.by_name["image7"] = 1
        elif which == 1:
            self.listed[7] = 2
        elif which == 2:
            self.records[7]["label"] = np.int64(4)
        elif which == 3:
            self.array[7] = 8
        elif which == 4:
            self.tensor.data[7] = 16  # without a new version
        elif which == 5:
            self.shift = 32


class Relabels(ChangesOffset):
    def __init__(self, changes):
        super().__init__(Labeled)
        self.changes = changes

    def loss(self, model, batch):
        self.calls += 1
        self.train.relabel(self.changes.get(self.calls))
        return Tally.loss(self, model, batch)


@pytest.mark.multiprocess
@pytest.mark.parametrize("kinds", [pytest.param((0, 2), marks=CI), (1, 3), (4, 5)])
def test_loaders_see_a_rewritten_label(tmp_path, kinds):
    first, second = kinds
    result, texts = train(tmp_path, lambda: Relabels({4: first, 9: second}), loaders=2)
    assert tally(result) == counts(([0] * 4 + [2**first] * 5 + [2**first + 2**second] * 9) * BATCH)
    assert not texts


@CI
@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=FULL)])
def test_a_resume_keeps_rewritten_labels(tmp_path, workers):
    result, texts = train(tmp_path, lambda: Relabels(dict(enumerate(range(6), 1))), stop=8, workers=workers)
    assert tally(result) == counts([0, 1, 3, 7, 15, 31, *[63] * 12] * BATCH)
    assert not [text for text in texts if "identical batches" not in text]  # all examples of a step are equal


class SharesArray(Tally):
    """Writes to an array through its own reference."""

    calls = 0

    def data(self):
        dataset = self.make()
        self.labels = dataset.array
        return dataset, [0] * 4

    def loss(self, model, batch):
        self.calls += 1
        self.labels[7] = self.calls
        return super().loss(model, batch)


@FULL
def test_a_task_and_its_dataset_still_share_an_array_after_a_resume(tmp_path):
    result, _ = train(tmp_path, lambda: SharesArray(Labeled), stop=8)
    assert tally(result) == counts([*range(3 * EPOCH)] * BATCH)


# Generators


class Jitter:
    def __init__(self, make):
        self.generator = make()

    def __call__(self):
        return int(SIZE * self.generator.random())


class LazyGenerators(Numbers):
    """Creates its generators on first use. ``calls`` begins as an attribute of the class."""

    calls = 0
    transform = None

    def __init__(self):
        super().__init__()
        self.draws = {("not", "plain"): random.Random(1).random, ("also", "not"): np.random.RandomState(2).rand}

    def __getitem__(self, index):
        if self.transform is None:
            self.transform = Jitter(lambda: np.random.default_rng(3))
        self.calls += 1
        return self.transform() + sum(int(SIZE * draw()) for draw in self.draws.values()) + self.calls % 7


class RandomCollate(Tally):
    generator = None

    def collate(self, examples):
        self.generator = self.generator or torch.Generator().manual_seed(4)
        return default_collate(examples) + torch.randint(SIZE - 7, [1], generator=self.generator)


@FULL
@pytest.mark.parametrize(
    "settings", [{}, {"pattern": "federated", "pattern_options": {"clients": 4, "rounds": 7}, "steps": None}]
)
def test_a_resume_continues_generators_that_are_created_on_first_use(tmp_path, settings):
    task = functools.partial(RandomCollate, lambda: ConcatDataset([Numbers(8), LazyGenerators()]))
    resumed, _ = train(tmp_path / "resumed", task, stop=4, workers=2, **settings)
    plain, _ = train(tmp_path / "plain", task, workers=2, **settings)
    assert torch.equal(resumed.model().weight, plain.model().weight)
