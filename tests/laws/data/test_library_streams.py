"""Streams of Hugging Face ``datasets`` and WebDataset, read in full or divided by shard."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest
from tests.support.data.loading import SIZES, Library, write_streams
from tests.support.reference import distance, max_abs_difference, train_reference
from tests.support.training import EQUAL

import weft
from weft.errors import ConfigError, DataError, Incompatible, MemberFailed
from weft.finished_run.difference import final_parameters
from weft.testing import kill

pytestmark = [pytest.mark.multiprocess, pytest.mark.filterwarnings("error:.*loaders")]

TOTAL = sum(SIZES)
STEPS = 70
DIVIDED = {"partition": "shards", "workers": 3}


class Trial:
    """A run of ``Library``. Each launch writes its logs to a folder of its own."""

    def __init__(self, folder: Path, kind: str):
        self.folder, self.kind = folder, kind
        folder.mkdir()
        self.data = write_streams(folder / "data")
        self.launches = []

    def task(self):
        self.launches.append(self.folder / f"notes-{len(self.launches)}")
        self.launches[-1].mkdir()
        return Library(self.data, str(self.launches[-1]), self.kind)

    def run(self, **settings):
        settings = {"steps": STEPS, "batch": 24, "dtype": "float64", "save_every": 9, "restarts": 0} | settings
        return final_parameters(weft.run(self.task(), run_dir=self.folder / "run", **settings).run_dir)

    def resume(self, **settings):
        return final_parameters(weft.resume(self.folder / "run", task=self.task(), **settings).run_dir)

    def records(self, launch=-1):
        """Return the records of each process, apart from the preflight."""
        files = [map(json.loads, path.read_text().splitlines()) for path in self.launches[launch].glob("*.jsonl")]
        by_process = [list(records) for records in files]
        return [own for own in by_process if ["preflight"] not in own]

    def global_batches(self):
        by_step = {}
        for launch in range(len(self.launches)):
            own = {}
            for _, step, ids in (each for records in self.records(launch) for each in records if each[0] == "step"):
                own.setdefault(step, []).extend(ids)
            by_step |= own
        return [by_step[step] for step in range(STEPS)]

    def assert_each_example_once_per_epoch(self):
        ids = [each for batch in self.global_batches() for each in batch]
        epochs = [ids[start : start + TOTAL] for start in range(0, len(ids), TOTAL)]
        assert len(epochs) > 2
        assert all(sorted(epoch) == list(range(TOTAL)) for epoch in epochs[:-1])
        assert len(set(epochs[-1])) == len(epochs[-1])
        assert epochs[0] != epochs[1]


@pytest.mark.parametrize("kind", [pytest.param("shuffled", marks=pytest.mark.ci), "ordered", "webdataset"])
def test_divided_stream_yields_each_example_once_and_resumes_exactly(tmp_path, kind):
    plain = Trial(tmp_path / "plain", kind)
    expected = plain.run(**DIVIDED, loaders=0)
    plain.assert_each_example_once_per_epoch()

    # No example is read twice, and the updates are those of one process on the same global batches.
    reads = Counter(each for own in plain.records() for kind, each, *_ in own if kind == "read")
    assert max(reads.values()) <= 1 + sum(map(len, plain.global_batches())) // TOTAL
    task = plain.task()
    task.data = lambda: ([{"id": each} for each in range(TOTAL)], None)
    assert distance(expected, train_reference(task, steps=STEPS, batch=24, joined=plain.global_batches)) < EQUAL

    disturbed = Trial(tmp_path / "disturbed", kind)
    with pytest.raises(MemberFailed):
        disturbed.run(**DIVIDED, loaders=2, faults=[kill(rank=1, step=40)])
    assert max_abs_difference(disturbed.resume(loaders=3), expected) == 0
    assert len(disturbed.records()) == 3 + 8  # the workers, and a loader for each shard


def test_resume_of_a_divided_stream_rereads_only_the_current_chunks(tmp_path):
    trial = Trial(tmp_path / "trial", "ordered")
    with pytest.raises(MemberFailed):
        trial.run(**DIVIDED, loaders=0, save_every=15, faults=[kill(rank=1, step=16)])
    trial.resume()
    first_reads = [[each[0] for each in own].index("step") for own in trial.records()]
    assert max(first_reads) <= 9 + 3 * 32  # the validation set and three chunks, of which one is compared


@pytest.mark.parametrize("kind", ["shuffled", "webdataset"])
def test_divided_stream_yields_each_example_once_across_resizes(tmp_path, kind):
    trial = Trial(tmp_path / "trial", kind)
    with pytest.raises(MemberFailed):
        trial.run(**DIVIDED, faults=[kill(rank=1, step=10)])
    with pytest.raises(MemberFailed):
        trial.resume(workers=2, loaders=2, faults=[kill(rank=0, step=40)])
    trial.resume(workers=4)
    trial.assert_each_example_once_per_epoch()


def test_an_endless_stream_is_not_divided(tmp_path):
    trial = Trial(tmp_path / "trial", "endless")
    with pytest.warns(UserWarning, match="RepeatExamplesIterable .* reads the whole stream"):
        trial.run(**DIVIDED | {"workers": 2})
    # The last batch reaches into the second pass, and the order within a batch is unknown.
    *whole, last = trial.global_batches()[: TOTAL // 24 + 1]
    ids = [each for batch in whole for each in batch]
    assert len(set(ids)) == len(ids)
    assert {*ids, *last} == set(range(TOTAL))


def test_sharded_workers_without_examples_keep_computing(tmp_path):
    expected = Trial(tmp_path / "plain", "ordered").run(**DIVIDED)
    assert distance(Trial(tmp_path / "sharded", "ordered").run(**DIVIDED, pattern="sharded"), expected) < EQUAL


@pytest.mark.parametrize(
    ("kind", "resumes_by"),
    [("shuffled", "its state_dict is not exact"), ("ordered", "Its state_dict is saved"), ("webdataset", "replays it")],
)
def test_undivided_stream_equals_one_process_across_a_kill(tmp_path, kind, resumes_by):
    alone = Trial(tmp_path / "alone", kind)
    expected = alone.run(workers=1, loaders=0)
    alone.assert_each_example_once_per_epoch()
    trial = Trial(tmp_path / "trial", kind)
    found = trial.run(workers=2, loaders=1, restarts=1, link="gloo", faults=[kill(rank=1, step=30)])
    assert distance(found, expected) < EQUAL
    assert resumes_by in (tmp_path / "trial" / "run" / "plan.json").read_text()


@pytest.mark.parametrize(
    ("kind", "settings", "error", "words"),
    [
        ("ordered", {"workers": 9}, DataError, "a shard for each of 9 workers, but IterableDataset has 8"),
        ("unseeded", {}, DataError, r"Seed it, as in shuffle\(seed=0\)"),
        ("skipping", {}, Incompatible, r"does not support skip\(\)"),
        ("ordered", {"steps": None, "epochs": 2}, ConfigError, "Use --steps"),
    ],
)
def test_streams_that_cannot_be_divided_are_rejected(tmp_path, kind, settings, error, words):
    with pytest.raises(error, match=words):
        Trial(tmp_path / "trial", kind).run(**DIVIDED | settings)
