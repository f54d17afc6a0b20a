"""Runs notice ranks that read the wrong examples, and streams that do not continue where they stopped."""

from __future__ import annotations

import os
import random
import time
from dataclasses import dataclass
from itertools import count
from types import SimpleNamespace

import pytest
import torch
from tests.support.patterns.joining import events_of
from tests.support.reference import Regression, distance, max_abs_difference
from tests.support.tiers import allow_warnings
from tests.support.training import EQUAL
from tests.support.upgrades import store_as_format_1
from torch.utils.data import IterableDataset, default_collate

import weft
from weft.engine.feed.loading.stream_feed import StreamFeed
from weft.errors import Incompatible, MemberFailed, TaskError
from weft.finished_run.difference import final_parameters
from weft.testing import raise_error

pytestmark = [
    pytest.mark.full,
    pytest.mark.usefixtures("strict_warnings"),
    allow_warnings("Splitting saves almost no memory"),
]

SIZE = 200
BATCH = 8


class Rows:
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        return self.rows[index]


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class Wrapping(Regression):
    """Trains on ``kind(rows)``."""

    def __init__(self, kind):
        super().__init__()
        self.wrap = kind

    def data(self):
        train, test = super().data()
        return self.wrap([train[index] for index in range(SIZE)]), test


class Constant(Wrapping):
    def schedule(self, optimizer, total_steps):
        return None


def run(folder, task, **settings):
    defaults = {"workers": 1, "steps": 40, "batch": BATCH, "cluster": "inprocess", "restarts": 0, "dtype": "float64"}
    return weft.run(task, run_dir=folder, **defaults | settings)


def outcome(result, check):
    found = [name for name in ("differed", "repaired", "not_checked", "checked") if check in result.verified[name]]
    return found[0] if found else None


def weights(result):
    return final_parameters(result.run_dir)


# -- Ranks that divide a batch


class IgnoresIndex(Rows):
    def __init__(self, rows):
        super().__init__(rows)
        self.generator = random.Random(0)

    def __getitem__(self, index):
        return self.generator.choice(self.rows)


class AllAlike(Rows):
    def __getitem__(self, index):
        return self.rows[0]


class TwoKinds(Rows):
    def __getitem__(self, index):
        return self.rows[index % 2]


class Unseeded(Stream):
    def __init__(self, rows):
        super().__init__(random.SystemRandom().sample(rows, SIZE))


class IgnoresShard(Stream):
    num_shards = 2

    def shard(self, num_shards, index):
        return Stream(self.rows)


class UnseededWithLength(Unseeded):
    def __len__(self):
        return SIZE


class UnseededLater(Stream):
    """Shuffles from the second epoch on, which the preflight does not read."""

    def set_epoch(self, epoch):
        self.order = random.SystemRandom().sample(self.rows, SIZE) if epoch else self.rows

    def __iter__(self):
        return iter(self.order)


class Live(Stream):
    def __iter__(self):
        return (random.SystemRandom().choice(self.rows) for _ in count())


class SharesGenerator(Regression):
    """Each call of ``data`` gives another order, but the first one is the same in all workers."""

    def __init__(self):
        super().__init__()
        self.generator = random.Random(0)

    def data(self):
        train, test = super().data()
        return Stream([train[index] for index in self.generator.sample(range(SIZE), SIZE)]), test


class DeclaresLiveData(Wrapping):
    live_data = True


class DeclaresDependence(Wrapping):
    depends_on_batch_division = True


IDENTICAL = "had identical batches.*set depends_on_batch_division = True"
DIFFERENT = "copies of the training stream differ at example 0 of epoch {}.*Seed the stream.*set live_data = True"


@pytest.mark.parametrize(
    ("kind", "settings", "message"),
    [
        pytest.param(IgnoresIndex, {}, IDENTICAL, marks=pytest.mark.ci),
        (IgnoresIndex, {"pattern": "localsgd"}, IDENTICAL),
        (IgnoresIndex, {"pattern": "gossip"}, IDENTICAL),
        (IgnoresIndex, {"pattern": "ps"}, IDENTICAL),
        (IgnoresShard, {"partition": "shards"}, IDENTICAL),
        (Unseeded, {"steps": 2}, DIFFERENT.format(1)),
        (Unseeded, {"pattern": "ps"}, DIFFERENT.format(1)),
        (UnseededWithLength, {}, DIFFERENT.format(1)),
        (UnseededLater, {}, DIFFERENT.format(2)),
    ],
    ids=lambda each: "" if isinstance(each, str) else None,
)
def test_ranks_that_read_the_wrong_examples_stop_the_run(tmp_path, kind, settings, message):
    with pytest.raises(TaskError, match=message):
        run(tmp_path, Wrapping(kind), **{"workers": 2, "steps": 10_000} | settings)
    assert events_of(tmp_path, "saved")[-1].step < 10_000


@pytest.mark.parametrize(
    ("task", "settings", "expected"),
    [
        (Wrapping(Rows), {}, "checked"),
        (Wrapping(Stream), {"pattern": "gossip"}, "checked"),
        (Wrapping(TwoKinds), {"batch": 2}, "checked"),
        (Wrapping(AllAlike), {}, "not_checked"),
        (Wrapping(IgnoresIndex), {"workers": 1}, None),
        (Wrapping(Unseeded), {"workers": 1}, None),
        pytest.param(Wrapping(Live), {}, "differed", marks=pytest.mark.warns("harmless only if the stream is endless")),
        pytest.param(SharesGenerator(), {"cluster": "local"}, "checked", marks=pytest.mark.multiprocess),
        (DeclaresLiveData(Live), {}, "not_checked"),
        (DeclaresLiveData(Unseeded), {}, "not_checked"),
        (DeclaresDependence(IgnoresIndex), {}, "not_checked"),
    ],
)
def test_ranks_that_divide_a_batch_are_compared(tmp_path, task, settings, expected):
    result = run(tmp_path, task, **{"workers": 2, "steps": 16} | settings)
    assert result.steps == 16
    assert outcome(result, "distinct_batches") == expected
    assert not events_of(tmp_path, "batch", "halt")


@allow_warnings("stream yields other examples", "returns different examples", "earlier release")
@pytest.mark.parametrize("is_old", [False, True])
def test_a_stopped_run_continues_once_it_accepts_the_difference(tmp_path, is_old):
    with pytest.raises(TaskError, match="live_data"):
        run(tmp_path, Wrapping(Unseeded), workers=2, steps=4)
    if is_old:
        store_as_format_1(tmp_path)
    task = Wrapping(Unseeded)
    task.live_data = not is_old
    assert weft.resume(tmp_path, task=task, steps=8).steps == 8


def test_clients_reject_a_stream_before_its_length_matters(tmp_path):
    with pytest.raises(Incompatible, match="by index"):
        weft.run(Wrapping(Stream), "federated", epochs=1, run_dir=tmp_path, cluster="inprocess")


# -- Ranks that share a batch


@dataclass
class Pair:
    x: torch.Tensor
    y: torch.Tensor
    names: list


class ByRank(Stream):
    """Only rank 0 gets all rows in order. The others' epochs are shorter too."""

    def __iter__(self):
        is_first = not torch.distributed.is_initialized() or torch.distributed.get_rank() == 0
        return iter(self.rows[:44] if is_first else self.rows[:180:-1])


class Split(Wrapping):
    def model(self):
        return torch.nn.Sequential(*(torch.nn.Linear(*sizes) for sizes in [(6, 8), (8, 8), (8, 8), (8, 1)]))

    def collate(self, examples):
        return Pair(*default_collate(examples), names=[str(y) for _, y in examples])

    def loss(self, model, batch):
        return super().loss(model, (batch.x, batch.y))


class Unsendable(Split):
    def collate(self, examples):
        return Pair(*default_collate(examples), names=[str(y).encode() for _, y in examples])


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("pattern", "workers"),
    [pytest.param(weft.Pipeline(), 2, marks=pytest.mark.ci), (weft.Mesh(tensor=2, pipeline=2), 4)],
)
@allow_warnings("loaded different batches")
def test_ranks_that_share_a_batch_get_that_of_the_first(tmp_path, pattern, workers):
    result = run(tmp_path / "split", Split(ByRank), pattern=pattern, workers=workers, cluster="local", steps=14)
    assert outcome(result, "shared_batches") == "repaired"
    assert distance(weights(result), weights(run(tmp_path / "alone", Split(ByRank), steps=14))) < EQUAL


@pytest.mark.multiprocess
def test_equal_batches_are_not_sent(tmp_path):
    result = run(tmp_path, Split(IgnoresIndex), pattern="tensor", workers=2, cluster="local", steps=4)
    assert outcome(result, "shared_batches") == "checked"


@pytest.mark.multiprocess
@allow_warnings("loaded different batches")
def test_different_batches_that_cannot_be_sent_stop_the_run(tmp_path):
    with pytest.raises(MemberFailed, match="load different batches"):
        run(tmp_path, Unsendable(ByRank), pattern="tensor", workers=2, cluster="local")


# -- Restored streams


class Buffered(Stream):
    """From example 32 on, it reads 20 at a time, and its state omits those that it has not yielded yet."""

    start = position = 0

    def __iter__(self):
        self.position = self.start
        self.start = 0
        while self.position < SIZE:
            begin = self.position
            self.position += 1 if begin < 32 else 20
            yield from self.rows[begin : self.position]

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.start = state["position"]


class CountsPasses(Stream):
    """No short probe can see the counter, because it advances at the end of a pass."""

    passes = 0

    def __iter__(self):
        yield from random.Random(self.passes).sample(self.rows, SIZE)
        self.passes += 1


class SizedPasses(CountsPasses):
    """With a length, a checkpoint after the last batch is at the start of the next epoch."""

    def __len__(self):
        return SIZE


class OwnGenerator(Stream):
    def __init__(self, rows):
        super().__init__(rows)
        self.generator = random.Random(0)

    def __iter__(self):
        return iter(self.generator.sample(self.rows, self.generator.randint(100, SIZE)))


def resumed(folder, kind, step, **settings):
    with pytest.raises(MemberFailed):
        run(folder, Wrapping(kind), save_every=step, faults=[raise_error(rank=0, step=step + 2)], **settings)
    return weft.resume(folder, task=Wrapping(kind))


@pytest.mark.parametrize(
    ("kind", "step", "expected"),
    [
        pytest.param(Buffered, 18, "repaired", marks=pytest.mark.ci),
        (Buffered, 6, "checked"),
        (CountsPasses, 30, "repaired"),
        (OwnGenerator, 30, "checked"),
        (Stream, 30, "checked"),
    ],
)
@allow_warnings("replayed it from its start")
def test_a_resumed_stream_continues_exactly(tmp_path, kind, step, expected):
    result = resumed(tmp_path / "resumed", kind, step)
    assert outcome(result, "next_examples") == expected
    assert max_abs_difference(weights(result), weights(run(tmp_path / "plain", Wrapping(kind)))) == 0


@pytest.mark.parametrize(("steps", "expected"), [(25, "checked"), (50, "repaired")])
@allow_warnings("replayed it from its start")
def test_a_stream_that_counts_its_passes_resumes_between_epochs(tmp_path, steps, expected):
    run(tmp_path / "resumed", Constant(SizedPasses), steps=steps)
    result = weft.resume(tmp_path / "resumed", task=Constant(SizedPasses), steps=55)
    assert outcome(result, "next_examples") == expected
    assert max_abs_difference(weights(result), weights(run(tmp_path / "plain", Constant(SizedPasses), steps=55))) == 0


class Tied(Stream):
    def __init__(self, rows, shared):
        super().__init__(rows)
        self.shared = shared


class Leveled(Tied):
    def __iter__(self):
        return ((x, y + self.shared.level) for x, y in self.rows * 3)


class LeveledDraws(Tied):
    def __init__(self, rows, shared):
        super().__init__(rows, shared)
        self.generator = random.Random(0)

    def __iter__(self):
        while True:
            x, y = self.generator.choice(self.rows)
            yield x, y + self.shared.level


class SharedGenerator(Tied):
    def __len__(self):
        return SIZE

    def __iter__(self):
        return iter(self.shared.generator.sample(self.rows, SIZE))


class SharedPasses(SharedGenerator):
    def __iter__(self):
        yield from random.Random(self.shared.passes).sample(self.rows, SIZE)
        self.shared.passes += 1


class Sharing(Constant):
    """Shares an object with its stream."""

    def data(self):
        train, test = Regression.data(self)
        self.shared = SimpleNamespace(level=0, steps=0, passes=0, generator=random.Random(0))
        return self.wrap([train[index] for index in range(SIZE)], self.shared), test


class Curriculum(Sharing):
    """Raises the level every 10 steps."""

    def loss(self, model, batch):
        if model.training:
            self.shared.steps += 1
            self.shared.level = self.shared.steps // 10
        return super().loss(model, batch)


class HiddenCurriculum(Sharing):
    """Its code does not name the object."""

    def loss(self, model, batch):
        if model.training:
            for shared in vars(self).values():
                if isinstance(shared, SimpleNamespace):
                    shared.steps += 1
                    shared.level = shared.steps // 10
        return super().loss(model, batch)


@pytest.mark.parametrize(
    ("task", "kind", "step", "expected"),
    [
        pytest.param(Curriculum, LeveledDraws, 6, "checked", marks=pytest.mark.ci),
        (Curriculum, LeveledDraws, 12, "differed"),
        (Curriculum, Leveled, 12, "differed"),
        (HiddenCurriculum, Leveled, 12, "differed"),
        (Curriculum, SharedGenerator, 25, "differed"),
        (Curriculum, SharedPasses, 25, "differed"),
        (Curriculum, SharedPasses, 30, "checked"),
    ],
)
@allow_warnings("stream yields other examples")
def test_a_resumed_stream_stays_connected_to_its_task(tmp_path, task, kind, step, expected):
    run(tmp_path / "resumed", task(kind), steps=step, loaders=0)
    result = weft.resume(tmp_path / "resumed", task=task(kind), steps=40)
    assert max_abs_difference(weights(result), weights(run(tmp_path / "plain", task(kind), loaders=0))) == 0
    assert outcome(result, "next_examples") == expected


class Counted(IterableDataset):
    def __init__(self, scale, log):
        self.scale = scale
        self.log = log
        self.position = 0

    def __iter__(self):
        while True:
            self.position += 1
            with open(self.log, "a") as file:
                file.write(".")
            yield torch.full([6], self.position % 7 * self.scale), torch.zeros(1)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Scaled(Regression):
    def __init__(self, log: str = "", scale: float = 0.1):
        super().__init__()
        self.log = log
        self.scale = scale

    def data(self):
        return Counted(self.scale, self.log), super().data()[1]


@allow_warnings("returns different examples")
def test_the_stream_of_a_changed_task_is_not_replayed(tmp_path):
    log = tmp_path / "reads"
    run(tmp_path / "run", Scaled(str(log)), steps=64, loaders=0)
    log.unlink()
    result = weft.resume(tmp_path / "run", task=Scaled(str(log), 0.2), steps=65)
    assert outcome(result, "next_examples") == "not_checked"
    assert len(log.read_text()) < 32 * BATCH


@allow_warnings("stream yields other examples", "returns different examples", "was repeated with a loss")
def test_a_live_stream_resumes_with_a_warning(tmp_path):
    result = resumed(tmp_path, Live, 18)
    assert result.steps == 40
    assert outcome(result, "next_examples") == "differed"


class EditedLater(Stream):
    """Its first examples, which a resume compares before it starts, stay as they are."""

    def __iter__(self):
        for number, (x, y) in enumerate(super().__iter__()):
            yield x, y + (number >= 64 and os.path.exists("edited"))


def test_a_stream_that_has_changed_stops_the_resume(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run(tmp_path / "run", Wrapping(EditedLater), steps=18, loaders=0)
    (tmp_path / "edited").touch()
    with pytest.raises(weft.errors.LostState, match="The training stream yields other examples"):
        weft.resume(tmp_path / "run", task=Wrapping(EditedLater), steps=20)


def test_a_checkpoint_with_a_bare_state_resumes_unchecked(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(StreamFeed, "stream_state", lambda feed: feed.reader.state)
        run(tmp_path, Wrapping(Buffered), steps=3)
    assert outcome(weft.resume(tmp_path, task=Wrapping(Buffered), steps=6), "next_examples") == "not_checked"


class WrongInLoader(Stream):
    def __init__(self, rows):
        super().__init__(rows)
        self.creator = os.getpid()

    def __iter__(self):
        return iter(self.rows if os.getpid() == self.creator else self.rows[::-1])


@pytest.mark.multiprocess
@pytest.mark.parametrize(("kind", "expected"), [(WrongInLoader, "repaired"), (CountsPasses, "checked")])
@allow_warnings("continues without loaders")
def test_a_loader_is_compared_when_it_takes_over_a_stream(tmp_path, kind, expected):
    result = run(tmp_path / "loader", Wrapping(kind), cluster="local", loaders=1)
    assert outcome(result, "loader_batches") == expected
    assert max_abs_difference(weights(result), weights(run(tmp_path / "plain", Wrapping(kind)))) == 0


class Waiting(Stream):
    """Waits without any activity, as for a slow server, if the file ``slow`` exists in the working directory."""

    def __iter__(self):
        for number, row in enumerate(self.rows):
            if 16 <= number < 180 and os.path.exists("slow"):
                time.sleep(0.04)
            yield row


@pytest.mark.multiprocess
@pytest.mark.parametrize("settings", [{"loaders": 1}, {"pattern": "ps", "loaders": 0}])
def test_a_long_replay_shows_progress_and_is_not_a_stall(tmp_path, monkeypatch, settings):
    monkeypatch.chdir(tmp_path)
    run(tmp_path / "run", Wrapping(Waiting), cluster="local", steps=23, **settings)
    (tmp_path / "slow").touch()
    result = weft.resume(tmp_path / "run", task=Wrapping(Waiting), steps=25, deadline_s=3)
    assert outcome(result, "next_examples") == "checked"
    assert "of 120 in epoch 1" in events_of(tmp_path / "run", "replaying")[0].values["text"]
    assert not events_of(tmp_path / "run", "restarted", "left", "failed")
