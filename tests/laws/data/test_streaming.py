"""Streaming data: each example is used once per epoch across kills, resumes and resizes. Bad streams are rejected."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.data.streaming import write_shards
from tests.support.data.streaming_task import STREAMS, Counting, Shuffled, Stateful, Watched
from tests.support.patterns.joining import events_of
from tests.support.reference import Regression
from tests.support.tiers import rest_full
from torch.utils.data import TensorDataset

import weft
from weft.data import Shards
from weft.engine.facts import Casting
from weft.engine.feed.batches import BatchLoader
from weft.engine.feed.loading.stream_feed import StreamFeed
from weft.engine.feed.loading.streams import StreamReader
from weft.engine.inspection.rng_state import host_rng_state, seed_everything, set_host_rng_state
from weft.errors import ConfigError, DataError, Incompatible, MemberFailed, TaskError
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.testing import kill, raise_error

CPU = torch.device("cpu")

SIZES = [31, 7, 40, 25, 30, 22, 28, 20]  # 203 in all
STEPS_PER_EPOCH = 21
TASK = f"{Path(__file__).parents[2] / 'support' / 'data' / 'streaming_task.py'}:Watched"


def seeded(value: int) -> torch.Tensor:
    """Seed the generators of Python and NumPy, and return their state."""
    seed_everything(value)
    return host_rng_state()


class WorkerLogs:
    """The logs that a run's workers wrote in each attempt."""

    def __init__(self, run_dir: Path, notebook: Path) -> None:
        self.draws: dict[int, dict[int, list[int]]] = {}  # step -> rank -> IDs, without rolled-back steps
        self.opened: list[dict[int, set[str]]] = []  # files per attempt and rank
        for event in read_events(run_dir / "events.jsonl"):
            if event.kind in ("plan", "restarted", "resumed"):
                self.opened.append({})
            if event.kind in ("restarted", "resumed"):
                begin = event.values.get("from_step", event.values.get("step"))
                self.draws = {step: draw for step, draw in self.draws.items() if step < begin}
            if event.kind == "started":
                self.read(event.member, notebook / f"{event.values['pid']}.jsonl")

    def read(self, rank: int, file: Path) -> None:
        for line in file.read_text().splitlines() if file.exists() else ():
            kind, *what = json.loads(line)
            if kind == "opened":
                self.opened[-1].setdefault(rank, set()).add(what[0])
            else:
                self.draws.setdefault(what[0], {})[rank] = what[1]

    def epochs(self) -> list[list[int]]:
        epochs: list[list[int]] = [[] for _ in range(-(-len(self.draws) // STEPS_PER_EPOCH))]
        for step, by_rank in self.draws.items():
            epochs[step // STEPS_PER_EPOCH] += [i for ids in by_rank.values() for i in ids]
        return epochs


def job(tmp_path: Path, data: str, **options: Any) -> dict[str, Any]:
    (tmp_path / "notes").mkdir()
    return {
        "task": TASK,
        "task_options": {"data": data, "notebook": str(tmp_path / "notes"), **options},
        "run_dir": tmp_path / "run",
        "save_every": 7,
    }


def run_through_kills(tmp_path: Path, data: str, **options: Any) -> WorkerLogs:
    """50 steps: 3 workers, one killed at step 31; then 2, one killed at step 40; then 4."""
    run_dir = tmp_path / "run"
    with pytest.raises(MemberFailed, match="killed by SIGKILL"):
        weft.run(**job(tmp_path, data, **options), workers=3, faults=[kill(rank=1, step=31)])
    with pytest.raises(MemberFailed, match="killed by SIGKILL"):
        weft.resume(run_dir, workers=2, faults=[kill(rank=0, step=40)])
    assert weft.resume(run_dir, workers=4).steps == 50
    resumed = [e.values["step"] for e in read_events(run_dir / "events.jsonl") if e.kind == "resumed"]
    assert resumed == [28, 35]
    return WorkerLogs(run_dir, tmp_path / "notes")


def assert_each_once(notes: WorkerLogs) -> None:
    assert sorted(notes.draws) == list(range(50))
    first, second, third = notes.epochs()
    assert sorted(first) == sorted(second) == list(range(203))
    assert len(third) == 80
    assert max(Counter(third).values()) == 1


@pytest.mark.multiprocess
def test_each_record_is_used_once_per_epoch_across_kills_and_resizes(tmp_path: Path) -> None:
    data = write_shards(tmp_path / "data", SIZES, "npy")
    assert_each_once(run_through_kills(tmp_path, data, buffer_mb=16 * 60 / (1 << 20)))


@pytest.mark.multiprocess
def test_each_stream_example_is_used_once_per_epoch_across_kills_and_resizes(tmp_path: Path) -> None:
    notes = run_through_kills(tmp_path, "shuffled")
    assert_each_once(notes)
    (tmp_path / "alone").mkdir()
    weft.run(**job(tmp_path / "alone", "shuffled"), workers=1, steps=50)
    alone = WorkerLogs(tmp_path / "alone" / "run", tmp_path / "alone" / "notes").draws
    together = {step: {0: [i for rank in sorted(draw) for i in draw[rank]]} for step, draw in notes.draws.items()}
    assert together == alone, "global batches must not depend on the world size"


def shards_of(data: str) -> Shards:
    """Open the files with a shuffle buffer that is smaller than the dataset."""
    return Shards(data, batch_transform=lambda rows: rows[:, 0], buffer_mb=16 * 60 / (1 << 20))


#: A run that takes 21 steps per epoch, so that a failure at step 25 resumes in the second epoch.
IN_THREADS: dict[str, Any] = {"cluster": "inprocess", "workers": 2, "steps": 27, "save_every": 23}


@pytest.mark.smoke
@pytest.mark.parametrize("data", ["npy", "shuffled", "stateful"])
def test_restart_with_the_same_world_size_is_bit_exact(tmp_path: Path, data: str) -> None:
    files = write_shards(tmp_path / "data", SIZES, "npy")
    results = []
    for name, faults in [("undisturbed", []), ("restarted", [raise_error(rank=1, step=25)])]:
        task = WithData(shards_of(files) if data == "npy" else STREAMS[data](sum(SIZES)))
        weft.run(task, **IN_THREADS, restarts=len(faults), faults=faults, run_dir=tmp_path / name)
        results.append(final_parameters(tmp_path / name))
    assert [event.values["from_step"] for event in events_of(tmp_path / "restarted", "restarted")] == [23]
    assert all(torch.equal(results[0][name], results[1][name]) for name in results[0])


@pytest.mark.multiprocess
def test_a_worker_opens_only_its_own_files(tmp_path: Path) -> None:
    data = write_shards(tmp_path / "data", SIZES, "csv")
    weft.run(**job(tmp_path, data, buffer_mb=16 * 60 / (1 << 20)), workers=3)
    (opened,) = WorkerLogs(tmp_path / "run", tmp_path / "notes").opened
    assert sorted(opened) == [0, 1, 2]
    assert sorted(file for files in opened.values() for file in files) == [f"s00{k}.csv" for k in range(8)]


@pytest.mark.smoke
def test_resume_names_a_changed_or_missing_file(tmp_path: Path) -> None:
    data = write_shards(tmp_path / "data", SIZES, "npy")
    with pytest.raises(MemberFailed):
        weft.run(
            WithData(shards_of(data)), **IN_THREADS, faults=[raise_error(rank=1, step=25)], run_dir=tmp_path / "run"
        )
    path = tmp_path / "data" / "s003.npy"
    kept = path.rename(tmp_path / "kept")
    with pytest.raises(DataError, match=r"s003.npy no longer exists"):
        weft.resume(tmp_path / "run", task=WithData(shards_of(data)))
    path.write_bytes(kept.read_bytes())
    with pytest.raises(DataError, match=r"s003.npy has changed .*modification time differs"):
        weft.resume(tmp_path / "run", task=WithData(shards_of(data)))
    kept.rename(path)
    assert weft.resume(tmp_path / "run", task=WithData(shards_of(data))).steps == 27


def test_file_modified_during_a_run_is_named_in_the_error(tmp_path: Path) -> None:
    data = write_shards(tmp_path / "data", SIZES, "npy")

    class ModifiesFile:
        def on_plan(self, plan: Any) -> None:
            with (tmp_path / "data" / "s003.npy").open("ab") as file:
                file.write(b"x")

        def on_event(self, event: Any) -> None: ...
        def on_output(self, member: int, text: str) -> None: ...
        def on_idle(self) -> None: ...

    with pytest.raises(MemberFailed, match=r"DataError: .*s003.npy has changed"):
        weft.run(WithData(shards_of(data)), **IN_THREADS, observer=ModifiesFile(), run_dir=tmp_path / "run")


def stream_feed(stream: Any, batch: int, rank: int, world: int) -> StreamFeed:
    batches = BatchLoader(None, WithData(None), CPU, Casting())
    return StreamFeed(StreamReader(stream, 0, batch), batch, rank, world, batches)


def test_differently_seeded_ranks_see_the_same_shuffled_stream() -> None:
    """The stream shuffles with torch's global generator. Each rank's own random state must stay unchanged."""
    feeds = [stream_feed(Shuffled(30), 8, rank, 3) for rank in range(3)]
    states = [seeded(100 + rank) for rank in range(3)]
    drawn: list[int] = []
    for _ in range(8):
        for rank, feed in enumerate(feeds):
            set_host_rng_state(states[rank])
            torch.manual_seed(rank)
            drawn += feed.batch(feed.next().indices).tolist()
            assert torch.equal(host_rng_state(), states[rank])
    assert sorted(drawn) == sorted([*range(30)] * 2)


@settings(max_examples=15)
@given(
    st.integers(4, 40),
    st.integers(1, 12),
    st.sampled_from([Counting, Shuffled, Stateful]),
    st.lists(st.tuples(st.integers(1, 4), st.integers(0, 6)), min_size=1, max_size=5),
)
def test_stream_feed_covers_each_epoch_once_across_any_stops_and_resizes(
    n: int, batch: int, stream: type[Counting], legs: list[tuple[int, int]]
) -> None:
    seen: dict[int, list[int]] = {}
    saved: tuple[Any, Any] | None = None
    for world, steps in [*legs, (2, n)]:
        feeds = [stream_feed(stream(n), batch, rank, world) for rank in range(world)]
        if saved is not None:
            for feed in feeds:
                feed.load_state_dict(json.loads(json.dumps(saved[0])))
                feed.load_stream_state(saved[1])
        for _ in range(steps):
            draws = [feed.next() for feed in feeds]
            assert len({draw[1:] for draw in draws}) == 1
            assert sum(len(draw.indices) for draw in draws) == draws[0].total
            for feed, draw in zip(feeds, draws):
                if len(draw.indices):
                    seen.setdefault(draw.epoch, []).extend(int(i) for i in feed.batch(draw.indices))
            saved = feeds[-1].state_dict(), feeds[-1].stream_state()
    *whole, last = seen.values()
    assert sorted(seen) == list(range(len(seen)))
    assert all(sorted(epoch) == list(range(n)) for epoch in whole)
    assert len(set(last)) == len(last)


# -- evaluation


class ValidatesOnAllRows(Regression):
    """Validates on all training rows, either from shards or from memory."""

    def __init__(self, folder: str, streams: bool) -> None:
        super().__init__()
        self.folder, self.streams = folder, streams

    def data(self) -> Any:
        rows = Shards(f"{self.folder}/*.npy", batch_transform=lambda a: (a[:, :6], a[:, 6:]))
        if self.streams:
            return rows, rows
        table = torch.from_numpy(self.table())
        return rows, TensorDataset(table[:, :6], table[:, 6:])

    def table(self) -> Any:
        import numpy as np

        return np.concatenate([np.load(f"{self.folder}/{k}.npy") for k in range(4)])


@pytest.mark.smoke
def test_all_validation_shards_are_evaluated(tmp_path: Path) -> None:
    import numpy as np

    rng = np.random.default_rng(0)
    for k in range(4):
        np.save(tmp_path / f"{k}.npy", rng.normal(size=(20 + 7 * k, 7)))
    losses = [
        weft.run(
            ValidatesOnAllRows(str(tmp_path), streams),
            cluster="inprocess",
            workers=2,
            steps=2,
            dtype="float64",
            run_dir=tmp_path / f"run{streams}",
        ).loss
        for streams in (False, True)
    ]
    assert losses[0] == pytest.approx(losses[1], rel=1e-12)


# -- invalid data, rejected before any worker starts if possible


class WithData(Watched):
    def __init__(self, train: Any, held_out: Any = None, **wrong: Any) -> None:
        super().__init__("", "")
        self.pair = (train, TensorDataset(torch.arange(20)) if held_out is None else held_out)
        vars(self).update(wrong)

    def data(self) -> Any:
        return self.pair

    def note(self, *what: Any) -> None:
        pass


def assert_rejected(kind: type[Exception], *words: str, task: weft.Task, tmp_path: Path, **settings: Any) -> None:
    with pytest.raises(kind) as caught:
        weft.run(task, cluster="inprocess", run_dir=tmp_path / "run", **settings)
    for word in words:
        assert word in str(caught.value), str(caught.value)
    if kind is not MemberFailed:
        assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("stream", "settings", "kind", "words"),
    [
        (Counting(90), {"epochs": 2}, ConfigError, ["Counting has no length", "--steps", "__len__"]),
        (Counting(0), {"steps": 2}, DataError, ["Counting yields no examples"]),
        (Counting(8), {"steps": 2}, ConfigError, ["Batch size 10", "8 examples", "--batch 8"]),
        (Counting(2), {"steps": 2, "workers": 4}, DataError, ["workers (4)", "fewer examples (2)"]),
        (
            Counting(5, 90),
            {"epochs": 2},
            DataError,
            ["ended after 5", "__len__ is 90", "every worker must see all of them"],
        ),
        (Counting(90), {"steps": 2, "partition": "random"}, Incompatible, ["'random'", "a stream", "--partition"]),
        (Counting(85, 90), {"epochs": 2}, MemberFailed, ["Counting ended after 85", "of the expected 90 examples"]),
        (Counting(100, 90), {"epochs": 2}, MemberFailed, ["Counting yielded more than 90", "__len__"]),
        (Counting(100, 95), {"epochs": 2}, MemberFailed, ["Counting yielded more than 95", "__len__"]),
    ],
)
def test_invalid_streams_are_rejected(
    tmp_path: Path, stream: Any, settings: dict[str, Any], kind: type[Exception], words: list[str]
) -> None:
    assert_rejected(kind, *words, task=WithData(stream), tmp_path=tmp_path, **settings)


def test_validation_stream_is_evaluated_in_full(tmp_path: Path) -> None:
    losses = [
        weft.run(WithData(Counting(50), test), cluster="inprocess", workers=2, steps=2, run_dir=tmp_path / name).loss
        for name, test in [("stream", Counting(71)), ("tensors", TensorDataset(torch.arange(71)))]
    ]
    assert losses[0] == losses[1]


def test_endless_validation_stream_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weft.engine.feed.data_feed.MAX_VALIDATION_EXAMPLES", 100)
    task = WithData(Counting(50), Counting(1000))
    assert_rejected(DataError, "validation stream Counting exceeds 100", "take(", task=task, tmp_path=tmp_path)


def test_data_loaders_are_rejected_with_a_suggested_fix(tmp_path: Path) -> None:
    loader = torch.utils.data.DataLoader(TensorDataset(torch.arange(20)), batch_size=4)
    words = ["is a DataLoader", "+ return train_set, validation_set", "--loaders replaces num_workers"]
    assert_rejected(TaskError, *words, task=WithData(loader, loader), tmp_path=tmp_path)


def test_invalid_shards_are_rejected(tmp_path: Path) -> None:
    def shards(sizes: list[int], **settings: Any) -> Shards:
        folder = tmp_path / f"data{len(list(tmp_path.iterdir()))}"
        return Shards(write_shards(folder, sizes, "npy"), **settings)

    def rejects(kind: type[Exception], *words: str, task: weft.Task, **settings: Any) -> None:
        assert_rejected(kind, *words, task=task, tmp_path=tmp_path, **settings)

    rejects(DataError, "3 workers", "2 shards", "split=2", task=WithData(shards([20, 20])), workers=3)
    rejects(ConfigError, "Batch size 50", "40 examples", task=WithData(shards([20, 20])), batch=50)
    rejects(Incompatible, "'by-key'", "Shards dataset", task=WithData(shards([20, 20])), partition="by-key")
    rejects(DataError, "contains no records", task=WithData(shards([0])))
    both = WithData(shards([20], batch_transform=torch.tensor), collate=torch.stack)
    rejects(TaskError, "collate", "batch_transform", task=both)
    rejects(DataError, "No file matches", task=WithData(Shards(tmp_path / "*.npy")))
    rejects(DataError, "contains no records", task=WithData(shards([20]), shards([0])))


# -- records to batches


@pytest.mark.parametrize("how", rest_full(["collate", "transform", "neither"]))
def test_collate_transform_and_batch_transform_are_equivalent(tmp_path: Path, how: str) -> None:
    data = write_shards(tmp_path / "data", [30, 25], "npy")
    ways: dict[str, Any] = {
        "neither": WithData(
            Shards(data), loss=lambda m, b: Watched.loss(WithData(None), m, b if isinstance(b, list) else b[:, 0])
        ),
        "transform": WithData(Shards(data, transform=lambda row: int(row[0]))),
        "batch_transform": WithData(Shards(data, batch_transform=lambda rows: rows[:, 0])),
        "collate": WithData(Shards(data), collate=lambda rows: torch.tensor([int(row[0]) for row in rows])),
    }
    losses = [
        weft.run(task, cluster="inprocess", steps=8, workers=2, run_dir=tmp_path / name).train_loss
        for name, task in (("how", ways[how]), ("reference", ways["batch_transform"]))
    ]
    assert losses[0] == losses[1]


def test_plan_shows_unequal_local_batches(tmp_path: Path) -> None:
    plans = []

    class Keep:
        def on_plan(self, plan: Any) -> None:
            plans.append(plan)

        def on_event(self, event: Any) -> None: ...
        def on_output(self, member: int, text: str) -> None: ...
        def on_idle(self) -> None: ...

    data = Shards(write_shards(tmp_path / "data", [75, 25], "npy"), batch_transform=lambda rows: rows[:, 0])
    weft.run(
        WithData(data), cluster="inprocess", workers=2, steps=2, batch=20, run_dir=tmp_path / "r1", observer=Keep()
    )
    weft.run(WithData(Counting(90)), cluster="inprocess", workers=2, steps=2, run_dir=tmp_path / "r2", observer=Keep())
    assert [m.examples_per_step for m in plans[0].members] == [15, 5]
    assert plans[0].train_examples == 100
    assert plans[0].members[0].memory["data"] == sum(f.stat().st_size for f in (tmp_path / "data").iterdir())
    assert any("2 shard(s)" in note for note in plans[0].notes)
    assert (plans[1].train_examples, plans[1].epochs) == (None, None)
    assert any("A resumed run replays it" in note for note in plans[1].notes)
