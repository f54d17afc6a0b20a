"""Datasets and streams that change while they are read."""

from __future__ import annotations

import multiprocessing
import random
import time

import pytest
from tests.support.patterns.joining import events_of
from tests.support.reference import Regression, distance, max_abs_difference, train_reference
from tests.support.training import EQUAL
from torch.utils.data import IterableDataset

import weft
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.testing import raise_error

SIZE = 48
BATCH = 8
SIZES = [20, 35, 12]


class Wrapping(Regression):
    """Trains on ``kind(rows)``."""

    def __init__(self, kind):
        super().__init__()
        self.wrap = kind

    def data(self):
        train, test = super().data()
        return self.wrap([train[index] for index in range(SIZE)]), test


class Rows:
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return SIZE


class OneFileInMemory(Rows):
    """Has a private generator, and remembers which of its two files is loaded."""

    def __init__(self, rows):
        super().__init__(rows)
        self.generator = random.Random(0)
        self.file = None

    def __getitem__(self, index):
        if self.file != index // 24:
            self.file = index // 24
            self.loaded = self.rows[24 * self.file :]
        x, y = self.loaded[index % 24]
        return x + self.generator.random(), y


class Vocabulary(Rows):
    def __init__(self, rows):
        super().__init__(rows)
        self.ids = {}

    def __getitem__(self, index):
        time.sleep(0.005)
        x, y = self.rows[index]
        return x + self.ids.setdefault(index, len(self.ids)) / SIZE, y


class CountsEpochs(Rows, IterableDataset):
    """Its state after a pass is the start of the next one."""

    epoch = position = 0

    def __iter__(self):
        for index in random.Random(self.epoch).sample(range(SIZE), SIZE)[self.position :]:
            self.position += 1
            yield self.rows[index]
        self.epoch += 1
        self.position = 0

    def state_dict(self):
        return {"epoch": self.epoch, "position": self.position}

    def load_state_dict(self, state):
        vars(self).update(state)


class KeepsItsEnd(CountsEpochs):
    """Its state after an epoch points at the end of the data, so it yields nothing once that state is restored."""

    start = 0

    def __iter__(self):
        self.position = self.start
        self.start = 0
        for row in self.rows[self.position :]:
            self.position += 1
            yield row

    def load_state_dict(self, state):
        self.start = state["position"]


class Packed(IterableDataset):
    """Like a Hugging Face stream that packs or interleaves after a shuffle, it has another size in each epoch."""

    def __init__(self, rows):
        self.rows = rows

    def set_epoch(self, epoch):
        self.size = SIZES[epoch]

    def __iter__(self):
        return iter(self.rows[: self.size])


class Varying(IterableDataset):
    """Has no ``set_epoch``, and its length is only an estimate."""

    def __init__(self, rows):
        self.rows = rows
        self.passes = 0

    def __len__(self):
        return 2 * BATCH

    def __iter__(self):
        yield from self.rows[: SIZES[self.passes]]
        self.passes += 1


def train(folder, kind, **settings):
    settings = {"workers": 1, "steps": 16, "batch": BATCH, "cluster": "inprocess", "restarts": 0} | settings
    return final_parameters(weft.run(Wrapping(kind), run_dir=folder, **settings).run_dir)


@pytest.mark.parametrize(
    ("kind", "step"),
    [(OneFileInMemory, 3), (OneFileInMemory, 5), (CountsEpochs, 6), (KeepsItsEnd, 6)],
)
def test_resume_is_exact(tmp_path, kind, step):
    with pytest.raises(MemberFailed):
        train(tmp_path / "run", kind, save_every=step, faults=[raise_error(rank=0, step=2 * step - 1)])
    resumed = final_parameters(weft.resume(tmp_path / "run", task=Wrapping(kind)).run_dir)
    assert max_abs_difference(resumed, train(tmp_path / "plain", kind)) == 0


@pytest.mark.parametrize("kind", [Packed, pytest.param(Varying, marks=pytest.mark.full)])
def test_a_stream_may_change_its_size(tmp_path, kind):
    batches = [range(start, min(start + BATCH, size)) for size in SIZES for start in range(0, size, BATCH)]
    expected = train_reference(Wrapping(list), steps=10, batch=BATCH, joined=lambda: [list(each) for each in batches])
    assert distance(train(tmp_path / "run", kind, steps=10, dtype="float64"), expected) < EQUAL


@pytest.mark.multiprocess
def test_auto_starts_no_loaders_for_a_growing_vocabulary(tmp_path):
    with pytest.warns(UserWarning, match="train.ids grows"):
        found = train(tmp_path / "run", Vocabulary, cluster="local")
    assert max_abs_difference(found, train(tmp_path / "plain", Vocabulary)) == 0
    assert not events_of(tmp_path / "run", "loaders")


def test_dataset_state_detects_a_changed_multiprocessing_value():
    dataset = Rows([])
    dataset.scale = multiprocessing.Value("d", 1.0)
    state = DatasetState(train=dataset)
    state.remember()
    assert state.changed() == []
    dataset.scale.value = 2.0
    assert state.changed() == ["train.scale"]
