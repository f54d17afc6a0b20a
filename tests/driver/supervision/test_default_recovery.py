"""Recovery without any option: real signals, resizing, a full disk and the second copy."""

from __future__ import annotations

import functools
import itertools
import json
import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.support.machines import disks
from tests.support.patterns.joining import events_of
from tests.support.reference import Regression, distance, train_reference
from tests.support.state_equality import assert_same
from tests.support.strikes import AtSteps, Slow, send

import weft
from weft.errors import CheckpointError, MemberFailed, RunFolderError
from weft.finished_run.difference import final_parameters
from weft.patterns.registry import PATTERNS
from weft.resilience.intervals import SaveTimer
from weft.runtime.checkpointing import SnapshotDestination

pytestmark = pytest.mark.multiprocess
JOB = {"steps": 120, "batch": 25, "dtype": "float64", "seed": 3, "workers": 2}
SIGNALS = (signal.SIGKILL, signal.SIGSTOP)


def assert_equals_one_process(run_dir):
    truth = train_reference(Regression(), steps=JOB["steps"], batch=JOB["batch"], run_seed=JOB["seed"])
    assert distance(final_parameters(run_dir), truth) < 1e-9


#: Settings that keep a run short, or that a pattern needs. A measured schedule could differ from the twin's.
SETTINGS = {
    "pipeline": {"pattern_options": {"schedule": "1f1b", "microbatches": 2}},
    "mesh": {"pattern_options": {"data": 2, "pipeline": 2, "schedule": "1f1b", "microbatches": 1}, "workers": 4},
    "federated": {"pattern_options": {"rounds": 120, "sample": 2, "local_steps": 1, "stack": "off"}, "steps": None},
    "gossip": {"workers": 3},
}
STRIKES = [
    pytest.param("allreduce", signal.SIGKILL, 0, marks=pytest.mark.smoke),
    ("allreduce", signal.SIGSTOP, 1),
    ("localsgd", signal.SIGKILL, 0),
    ("localsgd", signal.SIGSTOP, 1),
    ("sharded", signal.SIGKILL, 1),
    ("sharded", signal.SIGSTOP, 0),
    ("tensor", signal.SIGKILL, 0),
    ("tensor", signal.SIGSTOP, 1),
    ("pipeline", signal.SIGKILL, 1),
    ("pipeline", signal.SIGSTOP, 0),
    ("mesh", signal.SIGKILL, 3),
    ("mesh", signal.SIGSTOP, 0),
    ("ps", signal.SIGKILL, 1),
    ("ps", signal.SIGSTOP, 0),
    ("ps", signal.SIGSTOP, 2),  # the server
    ("federated", signal.SIGKILL, 0),
    ("federated", signal.SIGSTOP, 1),
]


@pytest.mark.unit
def test_every_pattern_is_killed_and_frozen():
    covered = {getattr(case, "values", case)[:2] for case in STRIKES}
    assert covered == set(itertools.product(PATTERNS.keys() - {"gossip"}, SIGNALS))


def settings_of(pattern):
    return JOB | {"pattern": pattern} | SETTINGS.get(pattern, {})


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """Return a function that trains each pattern once without a fault, and returns the result."""

    @functools.cache
    def train(pattern):
        return weft.run(Regression(), **settings_of(pattern), run_dir=tmp_path_factory.mktemp(pattern))

    return train


@pytest.mark.ci
@pytest.mark.parametrize(("pattern", "number", "member"), STRIKES)
def test_a_run_restarts_from_memory_with_the_same_result(tmp_path, undisturbed, pattern, number, member):
    watch = AtSteps({70: send(number, member)})
    weft.run(Slow(), **settings_of(pattern), run_dir=tmp_path, observer=watch)
    assert_same(final_parameters(tmp_path), final_parameters(undisturbed(pattern).run_dir))
    (restart,) = watch.values("restarted")
    assert restart["from_step"] > 0
    assert ("frozen" in restart["reason"]) == (number == signal.SIGSTOP)
    assert len(watch.values("recovered")) == 1
    if pattern != "ps":  # its servers save to disk when they lose a worker
        saved_by_workers = {e.step for e in watch.events if e.kind == "saved" and e.role == "worker"}
        assert saved_by_workers == {JOB["steps"]}


@pytest.mark.ci
@pytest.mark.parametrize("number", SIGNALS)
def test_gossip_continues_without_a_restart(tmp_path, undisturbed, number):
    watch = AtSteps({40: send(number, 1)})
    result = weft.run(Slow(), **settings_of("gossip"), run_dir=tmp_path, observer=watch)
    assert [each["member"] for each in watch.values("left")] == [1]
    assert not watch.values("restarted")
    assert result.steps == JOB["steps"]
    assert result.loss < 2 * undisturbed("gossip").loss


class DiesInThirdSnapshot(Slow):
    """Requests a snapshot after every step. Rank 1 dies once, after it has overwritten its part of the second one."""

    def model(self):
        SaveTimer.is_due = lambda self: not self.mtbf_s  # until the failure
        add = SnapshotDestination.add

        def add_and_die(destination, part, content):
            add(destination, part, content)
            if destination.launcher.keywords == {"sequence": 3, "member": 1}:
                os.kill(os.getpid(), signal.SIGKILL)
            return part

        SnapshotDestination.add = add_and_die
        return super().model()


@pytest.mark.full
def test_a_kill_while_the_single_snapshot_is_overwritten_restarts_from_its_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr("weft.job.saving.SECOND_SHARE", 0.0)
    watch = AtSteps({})
    weft.run(DiesInThirdSnapshot(), **settings_of("sharded"), run_dir=tmp_path, observer=watch)
    (restart,) = watch.values("restarted")
    assert restart["from_step"] == [event.step for event in watch.events if event.kind == "saved"][1]
    assert_equals_one_process(tmp_path)


def test_restarts_0_ends_the_run_but_keeps_the_newest_snapshot(tmp_path):
    with pytest.raises(MemberFailed, match="SIGKILL"):
        weft.run(Slow(), **JOB, restarts=0, run_dir=tmp_path, observer=AtSteps({70: send(signal.SIGKILL, 1)}))
    weft.resume(tmp_path, task=Slow())
    assert events_of(tmp_path, "resumed")[0].values["step"] > 0
    assert_equals_one_process(tmp_path)


def crash_loop(tmp_path, **settings):
    """Run three workers, of which the first cannot get past step 40."""
    watch = AtSteps({40: lambda _: (tmp_path / "marker").touch()})
    task = Slow(str(tmp_path / "marker"), fatal=9)
    weft.run(task, **JOB | {"workers": 3} | settings, run_dir=tmp_path / "run", observer=watch)
    return watch


@pytest.mark.ci
def test_a_worker_that_cannot_be_replaced_is_dropped(tmp_path):
    assert [(each["before"], each["workers"]) for each in crash_loop(tmp_path).values("resized")] == [(3, 2)]
    verified = json.loads((tmp_path / "run/result.json").read_text())["verified"]
    assert "options have changed" not in json.dumps(verified)
    assert_equals_one_process(tmp_path / "run")


def test_a_crash_loop_at_min_workers_ends_the_run(tmp_path):
    with pytest.raises(MemberFailed, match="6 times without making progress"):
        crash_loop(tmp_path, min_workers=3)


@pytest.mark.parametrize("pattern", ["allreduce", "sharded"])
def test_a_synchronous_run_grows_when_a_worker_joins(tmp_path, pattern):
    with ThreadPoolExecutor(1) as pool:
        stays = []
        watch = AtSteps({1: lambda w: stays.append(pool.submit(weft.join, w.values("open")[0]["address"]))})
        weft.run(Slow(), pattern=pattern, **JOB, max_workers=3, run_dir=tmp_path, observer=watch)
        assert stays[0].result(60).ended
    assert [each["workers"] for each in watch.values("resized")] == [3]
    assert not watch.values("stopped")
    assert_equals_one_process(tmp_path)


class FreesTheDisk(AtSteps):
    """Fills the disk at step 20, and frees it on the first warning that contains ``words``."""

    def __init__(self, disk, words):
        super().__init__({20: lambda _: disks.fill(disk)})
        self.disk, self.words = disk, words

    def on_event(self, event):
        super().on_event(event)
        if event.kind == "warning" and self.words in event.values["text"]:
            (self.disk / "filler").unlink(missing_ok=True)


@pytest.mark.parametrize(
    ("save_every", "words"),
    [pytest.param("auto", "only in memory", marks=pytest.mark.ci), (10, "intact"), (10, "only in memory")],
)
def test_a_disk_that_fills_up_and_is_freed_loses_nothing(tmp_path, save_every, words):
    with disks.small(tmp_path / "disk", "2m") as disk:
        watch = FreesTheDisk(disk, words)
        weft.run(Slow(), **JOB, save_every=save_every, run_dir=disk / "run", observer=watch)
        assert any(words in each["text"] for each in watch.values("warning"))
        assert_equals_one_process(disk / "run")
        assert [event.values for event in events_of(disk / "run", "ticks")] == watch.values("ticks")


def test_a_disk_that_stays_full_keeps_the_last_good_checkpoint(tmp_path):
    with disks.small(tmp_path / "disk", "2m") as disk:
        watch = AtSteps({20: lambda _: disks.fill(disk)})
        with pytest.raises(CheckpointError, match="space"):
            weft.run(Slow(), **JOB, save_every=10, deadline_s=1.5, run_dir=disk / "run", observer=watch)
        (disk / "filler").unlink()
        weft.resume(disk / "run", task=Slow(), deadline_s=60)
        assert_equals_one_process(disk / "run")


@pytest.mark.parametrize("loss", ["folder", "checkpoints"])
def test_a_run_resumes_from_its_copy(tmp_path, loss):
    run, copy, watch = tmp_path / "run", tmp_path / "copy", AtSteps({70: send(signal.SIGKILL, 1)})
    with pytest.raises(MemberFailed):
        weft.run(Slow(), **JOB, restarts=0, checkpoint_copy=copy, run_dir=run, observer=watch)
    shutil.rmtree(run if loss == "folder" else run / "checkpoints")
    resumed = copy if loss == "folder" else run
    weft.resume(resumed, task=Slow())
    assert events_of(resumed, "resumed")[0].values["step"] > 0
    assert_equals_one_process(resumed)
    assert_equals_one_process(copy)
    with pytest.raises(RunFolderError, match="another run"):
        weft.run(Slow(), **JOB, checkpoint_copy=copy, run_dir=tmp_path / "other")


def test_a_copy_on_a_hanging_disk_does_not_keep_the_run_from_finishing(tmp_path):
    (tmp_path / "copy").mkdir()
    os.mkfifo(pipe := tmp_path / "copy" / "events.jsonl")
    watch = AtSteps({})
    try:
        weft.run(Regression(), deadline_s=0.2, checkpoint_copy=pipe.parent, run_dir=tmp_path / "run", observer=watch)
    finally:
        os.close(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK))
    assert any("was not written within" in each["text"] for each in watch.values("warning"))
