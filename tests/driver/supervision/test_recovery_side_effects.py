"""Recovery together with other features: the event log, pauses, the best checkpoint, and a copy on a failing disk."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.support.patterns.joining import events_of
from tests.support.reference import Regression
from tests.support.state_equality import assert_same
from tests.support.strikes import AtSteps, Slow, send

import weft
from weft.clusters.interrupts import Interrupts
from weft.driver import make_config
from weft.driver.request import open_cluster
from weft.driver.supervision import background_saver, resizing
from weft.errors import Interrupted, MemberFailed
from weft.events import losses_of
from weft.finished_run.difference import final_parameters
from weft.tools.tuning.runner import train

pytestmark = pytest.mark.multiprocess
JOB = {"steps": 120, "batch": 25, "dtype": "float64", "seed": 3, "workers": 2}


class Counting(Slow):
    """Counts its steps in a plain attribute, and its validation loss only gets worse."""

    def __init__(self, marker="", fatal=0):
        super().__init__(marker, fatal)
        self.calls = 0

    def loss(self, model, batch):
        self.calls += model.training
        return super().loss(model, batch) + self.calls


class DiesAfterASnapshot(Slow):
    """Kills rank 0 once, in the step after its model's state was read."""

    def model(self):
        model, self.is_saved = super().model(), False
        model.register_state_dict_pre_hook(lambda *_: setattr(self, "is_saved", True))
        return model

    def loss(self, model, batch):
        if self.is_saved and Path(f"{self.marker}-{os.getpid()}").exists():
            os.kill(os.getpid(), signal.SIGKILL)
        return super().loss(model, batch)


def test_the_losses_before_a_snapshot_survive_the_leader(tmp_path):
    def mark_rank_0(_):
        pid = next(event.values["pid"] for event in watch.events if event.kind == "started" and event.member == 0)
        (tmp_path / f"marker-{pid}").touch()

    watch = AtSteps({1: mark_rank_0})
    weft.run(DiesAfterASnapshot(str(tmp_path / "marker")), **JOB, run_dir=tmp_path / "run", observer=watch)
    assert watch.values("restarted")[0]["from_step"] > 0
    assert {step for event in watch.events if event.member == 0 for step, _ in losses_of(event)} == set(range(1, 121))


@pytest.fixture
def unplug(monkeypatch):
    """Return a function after which a folder fails as a disconnected mount does."""

    def start(folder):
        def failing(call):
            def wrapper(path, *args, **kwargs):
                if str(path).startswith(str(folder)):
                    raise OSError(errno.EIO, os.strerror(errno.EIO))
                return call(path, *args, **kwargs)

            return wrapper

        for name in ("stat", "mkdir", "listdir", "scandir", "statvfs"):
            monkeypatch.setattr(os, name, failing(getattr(os, name)))

    return start


def test_a_run_finishes_and_restarts_without_the_disk_of_its_copy(tmp_path, unplug):
    watch = AtSteps({20: lambda _: unplug(tmp_path / "copy"), 70: send(signal.SIGKILL, 1)})
    result = weft.run(Slow(), **JOB, checkpoint_copy=tmp_path / "copy", run_dir=tmp_path / "run", observer=watch)
    assert (result.steps, len(watch.values("restarted"))) == (120, 1)
    assert any("Input/output error" in each["text"] for each in watch.values("warning"))


def test_the_best_checkpoint_comes_back_from_the_copy(tmp_path):
    run, watch = tmp_path / "run", AtSteps({70: send(signal.SIGKILL, 1)})
    settings = {"keep": 1, "keep_best": "loss", "eval_every": 10, "checkpoint_copy": tmp_path / "copy"}
    with pytest.raises(MemberFailed):
        weft.run(Counting(), **JOB, **settings, restarts=0, run_dir=run, observer=watch)
    shutil.rmtree(run / "checkpoints")
    assert weft.resume(run, task=Counting()).best_step == 10
    for folder in (run, tmp_path / "copy"):
        assert sorted(os.listdir(folder / "checkpoints")) == ["step-00000010", "step-00000120"]


def test_the_copy_stays_readable_after_both_folders_were_resumed(tmp_path):
    run, copy = tmp_path / "run", tmp_path / "copy"
    watch = AtSteps({30: send(signal.SIGKILL, 1)})
    with pytest.raises(MemberFailed):
        weft.run(Slow(), **JOB, restarts=0, checkpoint_copy=copy, run_dir=run, observer=watch)
    with pytest.raises(MemberFailed):
        weft.resume(copy, task=Slow(), observer=AtSteps({50: send(signal.SIGKILL, 1)}))
    weft.resume(run, task=Slow())
    assert (copy / "events.jsonl").read_bytes() == (run / "events.jsonl").read_bytes()


def test_a_server_returns_after_the_checkpoint_it_started_from_was_pruned(tmp_path, monkeypatch):
    pattern, long = weft.ParameterServer(servers=2, replicas=2), JOB | {"steps": 500}
    stop = AtSteps({10: lambda _: signal.raise_signal(signal.SIGINT)})
    with pytest.raises(Interrupted):
        weft.run(Slow(), pattern, **long, keep=1, run_dir=tmp_path, observer=stop)

    class KillsAfterAWrite(AtSteps):
        def on_event(self, event):
            super().on_event(event)
            if event.kind == "saved" and len(self.values("saved")) == 1:
                os.kill(self.pids[3], signal.SIGKILL)

    monkeypatch.setattr(background_saver, "background_interval_s", lambda cost_s, elapsed_s, _: max(0.1, elapsed_s / 2))
    weft.resume(tmp_path, task=Slow(), observer=(watch := KillsAfterAWrite({})))
    assert (len(watch.values("left")), len(watch.values("back"))) == (1, 1)


def test_replicated_servers_restart_with_the_same_result(tmp_path):
    pattern, watch = weft.ParameterServer(servers=2, replicas=2), AtSteps({50: send(signal.SIGKILL, 1)})
    weft.run(Regression("adamw"), pattern, **JOB, run_dir=tmp_path / "twin")
    task = Slow()
    task.kind = "adamw"  # each piece of a split parameter needs its own step counter
    weft.run(task, pattern, **JOB, run_dir=tmp_path / "run", observer=watch)
    assert watch.values("restarted")
    assert_same(final_parameters(tmp_path / "run"), final_parameters(tmp_path / "twin"))


class DiesInEvaluation(Slow):
    def loss(self, model, batch):
        if not model.training:
            with contextlib.suppress(FileNotFoundError):
                Path(self.marker).unlink()
                os.kill(os.getpid(), signal.SIGKILL)
        return super().loss(model, batch)


@pytest.mark.parametrize("pattern", ["localsgd", "ps"])
def test_a_failure_during_a_pause_does_not_move_it(tmp_path, pattern):
    task, watch = DiesInEvaluation(str(tmp_path / "marker")), AtSteps({1: lambda _: (tmp_path / "marker").touch()})
    config = make_config(
        task, pattern, "local", {}, {}, 24, 1 if pattern == "ps" else 2, steps=120, partition="shuffle"
    )
    with open_cluster(config) as session:
        assert train(config, tmp_path / "run", watch, Interrupts(pause_at=0.5), session).result.step == 60
    assert watch.values("restarted")


def test_a_resize_warns_about_state_that_is_not_saved(tmp_path):
    with ThreadPoolExecutor(1) as pool:
        watch = AtSteps({1: lambda w: pool.submit(weft.join, w.values("open")[0]["address"])})
        weft.run(Counting(), "sharded", **JOB, max_workers=3, run_dir=tmp_path, observer=watch)
    assert any("self.calls" in each["text"] for each in watch.values("warning"))


def test_a_run_that_cannot_be_planned_again_keeps_its_newest_snapshot(tmp_path, monkeypatch):
    def killed(*_):
        raise MemberFailed("The preflight was killed.")

    monkeypatch.setattr(resizing, "prepare_again", killed)
    task, watch = Slow(str(tmp_path / "marker"), 9), AtSteps({60: lambda _: (tmp_path / "marker").touch()})
    with pytest.raises(MemberFailed, match="preflight"):
        weft.run(task, **JOB | {"workers": 3}, run_dir=tmp_path / "run", observer=watch)
    assert events_of(tmp_path / "run", "saved")[-1].step == watch.values("restarted")[-1]["from_step"]


def test_snapshots_go_to_the_copy_while_the_run_cannot_write_checkpoints(tmp_path, unplug):
    run = tmp_path / "run"
    watch = AtSteps({1: lambda _: unplug(run / "checkpoints"), 70: send(signal.SIGKILL, 1)})
    with pytest.raises(MemberFailed):
        weft.run(Slow(), **JOB, restarts=0, checkpoint_copy=tmp_path / "copy", run_dir=run, observer=watch)
    assert weft.resume(tmp_path / "copy", task=Slow()).resumed_at > 1  # only the first snapshot has a fixed time
