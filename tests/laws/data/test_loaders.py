"""Loader processes never change the result, whatever their number and whatever happens to them."""

from __future__ import annotations

import itertools
import json
import random
import re
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch
from tests.support.data.loading import Augmenting, loader_pids, noise
from tests.support.patterns.joining import events_of
from tests.support.reference import Regression, distance, max_abs_difference, train_reference
from tests.support.tiers import rest_full
from tests.support.training import EQUAL

import weft
from weft.data.seeding import key_int
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.testing import kill

STEPS = 14  # an epoch has 9


def train(folder, task=None, *, name="run", options=None, **settings):
    """Return the parameters and the validation loss. The loaders leave their files in ``folder / name``."""
    (folder / name).mkdir()
    task = task or Augmenting(str(folder / name), **options or {})
    settings = {"workers": 2, "steps": STEPS, "dtype": "float64", "run_dir": folder / name / "run"} | settings
    result = weft.run(task, observer=weft.report.exporters.SilentObserver(), **settings)
    return final_parameters(result.run_dir) | {"loss": torch.tensor(result.loss, dtype=torch.float64)}


def warnings_of(folder):
    return [event.values["text"] for event in events_of(folder / "run", "warning")]


def counts(folder, examples=211):
    return [len(pids) for pids in loader_pids(folder, examples).values()]


class Reseeded(Regression):
    """The reference for ``Augmenting``: a plain dataset that seeds itself by epoch and example."""

    def data(self):
        rows, test = super().data()
        reads = [0] * len(rows)

        class Rows:
            def __len__(self):
                return len(rows)

            def __getitem__(self, index):
                seed = key_int(0, "training", reads[index], index)
                reads[index] += 1
                random.seed(seed)
                np.random.seed(seed % 2**32)
                torch.manual_seed(seed)
                return rows[index][0] + noise(), rows[index][1]

        return Rows(), test


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_two_workers_with_loaders_equal_a_plain_loop(tmp_path):
    found = train(tmp_path, loaders=2)
    alone = train(tmp_path, name="alone", workers=1, cluster="inprocess")
    assert float(found.pop("loss")) == pytest.approx(float(alone["loss"]), rel=EQUAL)
    assert distance(found, train_reference(Reseeded(), steps=STEPS, batch=24)) < EQUAL
    assert counts(tmp_path / "run") == counts(tmp_path / "run", 232) == [2, 2]


@pytest.mark.ci
@pytest.mark.multiprocess
def test_result_is_bit_equal_for_any_number_of_loaders_across_a_kill_and_a_resume(tmp_path):
    same = {"options": {"mixes": True}, "save_every": 5}
    expected = train(tmp_path, name="0", loaders=0, **same)
    assert max_abs_difference(train(tmp_path, name="1", loaders=1, **same), expected) == 0
    assert (
        max_abs_difference(
            train(tmp_path, name="3", loaders=3, restarts=1, faults=[kill(rank=1, step=7)], **same), expected
        )
        == 0
    )
    assert [counts(tmp_path / name) for name in "013"] == [[], [1, 1], [3, 3, 3, 3]]
    assert not any(psutil.pid_exists(pid) for pids in loader_pids(tmp_path / "3").values() for pid in pids)

    with pytest.raises(MemberFailed):
        train(tmp_path, loaders=1, restarts=0, faults=[kill(rank=0, step=12)], **same)
    result = weft.resume(tmp_path / "run" / "run", task=Augmenting(str(tmp_path / "run"), mixes=True), loaders=3)
    assert result.loss == expected.pop("loss")
    assert max_abs_difference(final_parameters(result.run_dir), expected) == 0
    assert sorted(counts(tmp_path / "run")) == [1, 1, 3, 3]


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("pattern", "options"),
    [
        ("allreduce", {"accumulate": 3}),
        ("localsgd", {"every": 3}),
        ("gossip", {}),
        ("ps", {}),
        ("sharded", {}),
        ("tensor", {}),
        ("pipeline", {"schedule": "1f1b"}),
    ],
)
def test_every_pattern_trains_on_the_batches_of_its_loaders(tmp_path, pattern, options):
    same = {"options": {"mixes": True}, "pattern": pattern, "pattern_options": options}
    assert max_abs_difference(train(tmp_path, loaders=2, **same), train(tmp_path, name="0", loaders=0, **same)) == 0
    assert counts(tmp_path / "run") == [2, 2]


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("options", "warning"),
    [
        pytest.param({"fault": "SIGKILL"}, "restarts its loaders.*status -9", marks=pytest.mark.ci),
        ({"fault": "SIGSTOP"}, "restarts its loaders.*idle"),
        ({"fault": "unforkable"}, "(?s)continues without loaders.*loading.py.*belongs to another process"),
        ({"dataset": "SharedFile"}, ""),
        ({"dataset": "Curriculum"}, ""),
    ],
)
def test_failed_or_stale_loader_does_not_change_the_result(tmp_path, options, warning):
    options = {"dataset": "Faulty"} | options
    found = train(tmp_path, options=options, loaders=3, deadline_s=9)
    assert max_abs_difference(found, train(tmp_path, name="0", options=options, loaders=0)) == 0
    assert not events_of(tmp_path / "run" / "run", "restarted")
    texts = warnings_of(tmp_path / "run")
    assert any(re.search(warning, text) for text in texts) if warning else not texts


@pytest.mark.multiprocess
def test_an_error_shows_the_traceback_and_the_example(tmp_path):
    with pytest.raises(MemberFailed, match="ValueError: truncated image") as caught:
        train(tmp_path, options={"dataset": "Faulty", "fault": "corrupt"}, loaders=1)
    assert 'raise ValueError("truncated image")' in caught.value.traceback
    assert "while loading Faulty[100]" in caught.value.traceback


@pytest.mark.multiprocess
@pytest.mark.parametrize(("dataset", "has_loaders"), [("Slow", True), ("Noisy", False)])
def test_auto_starts_loaders_only_for_slow_data(tmp_path, dataset, has_loaders):
    train(tmp_path, options={"dataset": dataset}, batch=8 if has_loaders else 2)
    datasets = [event.values["dataset"] for event in events_of(tmp_path / "run" / "run", "loaders")]
    assert bool(counts(tmp_path / "run")) == ("training" in datasets) == has_loaders


class WithMappedFile(Augmenting):
    """Has read a mapped file of 128 MB, on a machine with room for its private memory plus ``spare_mb``."""

    def __init__(self, folder, spare_mb):
        super().__init__(str(folder), "Slow")
        self.spare_mb = spare_mb

    def data(self):
        from weft.engine.feed.loading import loaders

        def memory_left():
            memory = psutil.Process().memory_info()
            return memory.rss - memory.shared + self.spare_mb * 2**20

        loaders.mapped_file = np.memmap(Path(self.folder, "mapped"), mode="w+", shape=128 << 20)
        loaders.mapped_file.sum()
        loaders.memory_left = memory_left
        return super().data()


@pytest.mark.multiprocess
@pytest.mark.parametrize("spare_mb", [32, -32])
def test_auto_needs_room_only_for_private_memory_and_reports_a_lack_of_it(tmp_path, spare_mb):
    train(tmp_path, WithMappedFile(tmp_path / "run", spare_mb), workers=1, batch=8)
    assert bool(events_of(tmp_path / "run" / "run", "loaders")) == (spare_mb > 0)
    assert any("too little free memory" in text for text in warnings_of(tmp_path / "run")) == (spare_mb < 0)


@pytest.mark.multiprocess
@pytest.mark.parametrize("pattern", ["allreduce", "sharded"])
def test_a_dataset_with_its_own_state_is_loaded_in_the_worker_and_restored(tmp_path, pattern):
    same = {"options": {"dataset": "OwnGenerators"}, "pattern": pattern, "save_every": 5}
    found = train(tmp_path, loaders=2, restarts=1, faults=[kill(rank=1, step=12)], **same)
    assert max_abs_difference(found, train(tmp_path, name="0", **same)) == 0
    assert counts(tmp_path / "run") == []
    assert warnings_of(tmp_path / "run")[0].startswith("--loaders 2 starts no processes, because loading keeps its own")


@pytest.mark.parametrize(
    ("dataset", "pattern", "is_saved"),
    [("Hidden", "allreduce", False), ("OwnGenerators", "ps", False), ("OwnGenerators", "localsgd", True)],
)
def test_plan_notes_dataset_state_that_is_not_checkpointed(tmp_path, dataset, pattern, is_saved):
    train(tmp_path, options={"dataset": dataset}, pattern=pattern, cluster="inprocess", steps=1)
    plan = json.loads((tmp_path / "run" / "run" / "plan.json").read_text())
    assert any("Checkpoints do not hold the state" in note for note in plan["notes"]) != is_saved
    assert plan["choices"]["loaders"].endswith("which is saved)") == is_saved


class Recorded(Augmenting):
    def loss(self, model, batch):
        with Path(self.folder, "inputs").open("a") as file:
            file.write(f"{float(batch[0].sum())}\n")
        return super(Augmenting, self).loss(model, batch)


@pytest.mark.parametrize("privacy", [{}, {"privacy": {"kind": "client", "epsilon": 8, "delta": 0.01}}])
@pytest.mark.smoke
def test_private_run_seeds_augmentation_from_os_entropy(tmp_path, privacy):
    options = {"clients": 2, "rounds": 1} | privacy
    for name in "ab":
        task = Recorded(str(tmp_path / name))
        train(tmp_path, task, name=name, pattern="federated", pattern_options=options, steps=None, cluster="inprocess")
    first, second = (set((tmp_path / name / "inputs").read_text().split()) for name in "ab")
    assert (len(first - second) >= 10) if privacy else first == second  # each client takes five steps


@pytest.mark.parametrize("mixes", rest_full([False, True]))
def test_the_equivalence_check_accepts_random_loading(tmp_path, mixes):
    train(tmp_path, options={"mixes": mixes}, cluster="inprocess", steps=3, check_equivalence=3)
    assert events_of(tmp_path / "run" / "run", "equivalence")


class Table(Regression):
    """A Hugging Face ``Dataset`` with the rows of ``Regression``."""

    def __init__(self, kind):
        super().__init__()
        self.how = kind

    def data(self):
        import datasets

        def transform(rows):
            x = torch.tensor(rows["x"], dtype=torch.float64)
            if self.how == "padded":  # the shape depends on the batch
                return {
                    "x": x + noise(),
                    "y": torch.tensor(rows["y"]),
                    "pad": torch.zeros(len(x), int(x.max() * 9) + 30),
                }
            return {"x": [row + noise() for row in x], "y": torch.tensor(rows["y"])}

        tables = [datasets.Dataset.from_dict(dict(zip("xy", rows.tensors))) for rows in super().data()]
        return [
            each.with_format("torch") if self.how == "format" else each.with_transform(transform) for each in tables
        ]

    def loss(self, model, batch):
        return super().loss(model, (batch["x"], batch["y"]))


@pytest.mark.multiprocess
@pytest.mark.parametrize("kind", ["transform", "format", "padded"])
def test_hugging_face_datasets_work_unmodified(tmp_path, kind):
    found = train(tmp_path, Table(kind), loaders=2)
    assert not warnings_of(tmp_path / "run")
    if kind == "padded":
        assert max_abs_difference(found, train(tmp_path, Table(kind), name="0", loaders=0)) == 0
    else:
        del found["loss"]
        reference = Regression() if kind == "format" else Reseeded()
        assert distance(found, train_reference(reference, steps=STEPS, batch=24)) < EQUAL


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"loaders": -1}, "loaders=-1"),
        ({"loaders": "many"}, "--loaders 'many' is invalid"),
        ({"loaders": 5000}, "too many processes"),
        ({"loaders": 1, "cluster": "inprocess"}, "are threads"),
        ({"loaders": 1, "pattern": "federated"}, "federated clients"),
        ({"partition": "shards", "pattern": "ps"}, "does not support pattern 'ps'"),
        ({"partition": "shards", "cluster": "inprocess"}, "the training set is indexed"),
    ],
)
def test_invalid_settings_are_rejected(tmp_path, settings, words):
    with pytest.raises(weft.ConfigError, match=words):
        train(tmp_path, **settings)


class GrowingLimit(Regression):
    """Trains on a stream whose filter is loosened at the fifth step."""

    calls = 0

    def data(self):
        rows, test = super().data()

        class Filtered(torch.utils.data.IterableDataset):
            limit = 1.0

            def __iter__(self):
                return (row for row in itertools.cycle(rows) if row[0][0] < self.limit)

        self.stream = Filtered()
        return self.stream, test

    def loss(self, model, batch):
        self.calls += 1
        self.stream.limit = 1.0 if self.calls < 5 else 2.0
        return super().loss(model, batch)


@pytest.mark.multiprocess
def test_changing_a_stream_that_a_loader_reads_is_reported(tmp_path):
    train(tmp_path, GrowingLimit(), loaders=1, workers=1)
    assert any(
        "may differ from that of --loaders 0" in text and "limit" in text for text in warnings_of(tmp_path / "run")
    )
