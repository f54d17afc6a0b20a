"""Killing real processes: the failed rank is named, no process is orphaned, and the resumed run is bit-equal."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
import torch
from tests.support.reference import Augmented, Regression

import weft
from weft.errors import Interrupted, MemberFailed
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.testing import delay, freeze, kill, raise_error

#: The promise is 2 s. A test catches hangs; on a busy machine it allows ten times that.
GONE_S = 20.0
JOB = {"task": "digits-mlp", "workers": 3, "steps": 60, "batch": 60, "save_every": 20, "seed": 5}


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> dict[str, torch.Tensor]:
    result = weft.run(**JOB, run_dir=tmp_path_factory.mktemp("undisturbed") / "run")
    assert result.steps == 60
    return final_parameters(result.run_dir)


def assert_bit_equal(run_dir: Path, truth: dict[str, torch.Tensor]) -> None:
    got = final_parameters(run_dir)
    assert got.keys() == truth.keys()
    assert all(torch.equal(got[n], truth[n]) for n in truth)


def members(run_dir: Path) -> list[psutil.Process]:
    """Return every live process in the run's event log, including the fork server."""
    pids = [e.values["pid"] for e in read_events(run_dir / "events.jsonl") if e.kind == "started"]
    return [psutil.Process(pid) for pid in pids if psutil.pid_exists(pid)]


def assert_gone(processes: list[psutil.Process]) -> None:
    _, alive = psutil.wait_procs(processes, timeout=GONE_S)
    assert [p for p in alive if p.status() != psutil.STATUS_ZOMBIE] == []


@pytest.mark.multiprocess
@pytest.mark.smoke
def test_a_killed_worker_is_named_and_resume_is_bit_equal(tmp_path: Path, undisturbed: dict) -> None:
    run_dir = tmp_path / "run"
    with pytest.raises(MemberFailed, match=r"Worker 1 failed after step \d+: killed by SIGKILL") as caught:
        weft.run(**JOB, run_dir=run_dir, faults=[kill(rank=1, step=31)])
    assert caught.value.member == 1
    assert f"weft resume {run_dir}" in str(caught.value)
    assert_gone(members(run_dir))
    result = weft.resume(run_dir)
    assert result.steps == 60
    assert_bit_equal(run_dir, undisturbed)


@pytest.mark.multiprocess
@pytest.mark.parametrize("step", [pytest.param(45, marks=pytest.mark.ci), 3])
def test_run_restarts_automatically(tmp_path: Path, step: int, undisturbed: dict) -> None:
    """Step 3 is before the first checkpoint, so the run restarts from scratch."""
    run_dir = tmp_path / "run"
    result = weft.run(**JOB, run_dir=run_dir, restarts=1, faults=[kill(rank=1, step=step)])
    assert result.steps == 60
    restarted = [e for e in read_events(run_dir / "events.jsonl") if e.kind == "restarted"]
    assert [e.values["from_step"] for e in restarted] == [step // 20 * 20]
    assert_bit_equal(run_dir, undisturbed)


@pytest.mark.multiprocess
@pytest.mark.ci
def test_restart_restores_every_random_generator(tmp_path: Path) -> None:
    job = {"workers": 2, "steps": 30, "save_every": 10, "eval_every": 7}
    truth = final_parameters(weft.run(Augmented(), **job, run_dir=tmp_path / "truth").run_dir)
    run_dir = tmp_path / "run"
    weft.run(Augmented(), **job, run_dir=run_dir, restarts=1, faults=[kill(rank=1, step=26)])
    assert_bit_equal(run_dir, truth)


@pytest.mark.multiprocess
def test_task_error_is_reported_with_its_traceback(tmp_path: Path) -> None:
    with pytest.raises(MemberFailed, match=r"Worker 2 failed.*RuntimeError: Raised by the injected") as caught:
        weft.run(**JOB, run_dir=tmp_path / "run", faults=[raise_error(rank=2, step=10)])
    assert "Traceback" in caught.value.traceback
    assert caught.value.member == 2


@pytest.mark.multiprocess
@pytest.mark.ci
def test_a_frozen_worker_is_named_after_the_deadline(tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    with pytest.raises(MemberFailed, match=r"Worker 1 failed after step \d: DeadlineExceeded") as caught:
        weft.run(**JOB, run_dir=run_dir, deadline_s=3, faults=[freeze(rank=1, step=10)])
    assert caught.value.member == 1
    title, line, *_, advice = (run_dir / "hang.txt").read_text().split("\n\n")
    assert title.startswith("Worker 1 did not reach call ")
    assert title.endswith("(step 10), within 3 s")
    assert "is stopped; its last call was call " in line
    assert line.endswith("(step 9).")
    assert "find out what stopped process" in advice
    assert_gone(members(run_dir))


@pytest.mark.multiprocess
def test_a_killed_worker_is_named_over_gloo(tmp_path: Path) -> None:
    with pytest.raises(MemberFailed, match=r"Worker 1 failed after step \d+: killed by SIGKILL"):
        weft.run(**JOB, run_dir=tmp_path / "run", link="gloo", faults=[kill(rank=1, step=10)])


# -- the launcher, from the command line


def start(run_dir: Path, *extra: str) -> subprocess.Popen[str]:
    """Start a long run, and return once it is training."""
    command = [
        sys.executable,
        "-m",
        "weft.cli",
        "run",
        "digits-mlp",
        "--workers",
        "2",
        "--steps",
        "200000",
        "--save-every",
        "50",
    ]
    process = subprocess.Popen(
        [*command, "--run-dir", str(run_dir), *extra], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    wait_for(lambda: any((run_dir / "checkpoints").glob("step-*")), process)
    return process


def wait_for(condition, process: subprocess.Popen[str]) -> None:
    until = time.monotonic() + 60
    while not condition():
        assert process.poll() is None, process.stderr.read()
        assert time.monotonic() < until, "it did not begin within 60 s"
        time.sleep(0.02)


@pytest.mark.multiprocess
@pytest.mark.ci
def test_killing_the_launcher_ends_everything(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run_dir, temporary = tmp_path / "run", tmp_path / "tmp"
    temporary.mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    launcher = start(run_dir, "--link", "gloo")
    everyone = psutil.Process(launcher.pid).children(recursive=True)
    assert len(everyone) >= 3, "the fork server and two workers"
    launcher.kill()
    launcher.communicate(timeout=GONE_S)
    assert_gone(everyone)
    assert not (run_dir / "result.json").exists()
    assert list(temporary.glob("weft*")) == []


@pytest.mark.multiprocess
def test_killing_the_fork_server_stops_all_workers_and_is_reported(tmp_path: Path) -> None:
    launcher = start(tmp_path / "run")
    fork_server = psutil.Process(launcher.pid).children()[0]
    workers = fork_server.children(recursive=True)
    fork_server.kill()
    _, error = launcher.communicate(timeout=GONE_S)
    assert launcher.returncode == 1
    assert "supervisor of the workers" in error
    assert "SIGKILL" in error
    assert_gone(workers)


@pytest.mark.multiprocess
@pytest.mark.ci
def test_ctrl_c_saves_and_says_how_to_resume(tmp_path: Path) -> None:
    """Until then, the run cannot be resumed, because it is still running."""
    run_dir = tmp_path / "run"
    launcher = start(run_dir)
    everyone = psutil.Process(launcher.pid).children(recursive=True)
    try:
        with pytest.raises(weft.WeftError, match=rf"is still active \(process {launcher.pid}\)"):
            weft.resume(run_dir)
    finally:
        launcher.send_signal(signal.SIGINT)
    _, error = launcher.communicate(timeout=60)
    assert launcher.returncode == 130
    assert f"weft resume {run_dir}" in error
    assert_gone(everyone)
    stopped = [e.step for e in read_events(run_dir / "events.jsonl") if e.kind == "stopped"]
    saved = [e.step for e in read_events(run_dir / "events.jsonl") if e.kind == "saved"]
    assert len(stopped) == 1
    assert stopped[0] == saved[-1], "what was trained is saved, to the step"


@pytest.mark.multiprocess
def test_ctrl_c_twice_stops_at_once(tmp_path: Path) -> None:
    """The second Ctrl-C arrives while a frozen worker blocks the graceful stop."""
    run_dir = tmp_path / "run"
    launcher = start(run_dir)
    everyone = psutil.Process(launcher.pid).children(recursive=True)
    worker = members(run_dir)[1]
    worker.suspend()
    launcher.send_signal(signal.SIGINT)
    time.sleep(0.5)
    assert launcher.poll() is None
    launcher.send_signal(signal.SIGINT)
    _, error = launcher.communicate(timeout=GONE_S)
    assert launcher.returncode == 130
    assert "Stopped immediately" in error
    assert_gone(everyone)


@pytest.mark.multiprocess
@pytest.mark.smoke
def test_a_stop_and_a_resume_are_bit_equal(tmp_path: Path, undisturbed: dict) -> None:
    """Stop by signal somewhere in the middle, resume, compare; from Python, where Ctrl-C reaches the main thread."""

    class StopSoon:
        def on_plan(self, plan) -> None: ...
        def on_output(self, member, text) -> None: ...
        def on_idle(self) -> None: ...
        def on_event(self, event) -> None:
            if event.kind == "saved" and event.step == 20:
                os.kill(os.getpid(), signal.SIGINT)

    run_dir = tmp_path / "run"
    slow = [delay(rank=0, seconds=0.02)]
    with pytest.raises(Interrupted, match="weft resume"):
        weft.run(**JOB, run_dir=run_dir, observer=StopSoon(), faults=slow)
    assert weft.resume(run_dir).steps == 60
    assert_bit_equal(run_dir, undisturbed)


@pytest.mark.multiprocess
def test_two_quick_ctrl_c_still_say_how_to_resume(tmp_path: Path) -> None:
    for pause_s in (0.03, 0.07, 0.12):
        run_dir = tmp_path / str(pause_s)
        launcher = start(run_dir)
        launcher.send_signal(signal.SIGINT)
        time.sleep(pause_s)
        if launcher.poll() is None:
            launcher.send_signal(signal.SIGINT)
        _, error = launcher.communicate(timeout=60)
        # The second signal may arrive while Python shuts down, after the message. A shell reports both as 130.
        assert launcher.returncode in (130, -signal.SIGINT)
        assert f"weft resume {run_dir}" in error


class DiesOnce(Augmented):
    """Rank 1 is killed in its first evaluation, when all is trained and saved."""

    def __init__(self, marker: str) -> None:
        super().__init__()
        self.marker, self.trained = marker, 0

    def loss(self, model, batch):
        self.trained += model.training
        return super().loss(model, batch)

    def evaluate(self, model, batch):
        if self.trained >= 30:  # never true in the preflight
            try:
                os.close(os.open(self.marker, os.O_CREAT | os.O_EXCL))
            except FileExistsError:
                pass
            else:
                os.kill(os.getpid(), signal.SIGKILL)
        return super().evaluate(model, batch)


@pytest.mark.multiprocess
def test_failure_after_the_last_step_keeps_the_result(tmp_path: Path) -> None:
    job = {"workers": 2, "steps": 30}
    truth = weft.run(Augmented(), **job, run_dir=tmp_path / "truth")
    result = weft.run(DiesOnce(str(tmp_path / "dead")), **job, run_dir=tmp_path / "run", restarts=1)
    assert (tmp_path / "dead").exists()
    assert result.loss == truth.loss
    assert result.train_loss == truth.train_loss
    with pytest.raises(MemberFailed):
        weft.run(DiesOnce(str(tmp_path / "dead2")), **job, run_dir=tmp_path / "again", restarts=0)
    resumed = weft.resume(tmp_path / "again", task=Augmented())
    assert (resumed.loss, resumed.train_loss, resumed.steps) == (truth.loss, truth.train_loss, 30)


@pytest.mark.multiprocess
def test_closed_standard_output_is_no_reason_to_fail(tmp_path: Path) -> None:
    command = f"{sys.executable} -m weft.cli run digits-mlp --workers 2 --steps 3 --run-dir {tmp_path}/run >&-"
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, timeout=100)
    assert (tmp_path / "run" / "result.json").exists(), done.stderr


@pytest.mark.multiprocess
def test_json_is_the_last_line(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "weft.cli", "run", "digits-mlp", "--workers", "2", "--steps", "5", "--json"]
    done = subprocess.run(
        [*command, "--run-dir", str(tmp_path / "run")], capture_output=True, text=True, timeout=100, check=True
    )
    result = json.loads(done.stdout.splitlines()[-1])
    assert result.keys() >= {
        "loss",
        "train_loss",
        "accuracy",
        "steps",
        "seconds",
        "examples_per_s",
        "bytes_sent",
        "world",
        "run_dir",
    }
    assert result["steps"] == 5
    assert result["world"] == 2
    assert result["bytes_sent"] > 0


def test_resumed_result_reports_the_resume_step_and_total_time(tmp_path: Path) -> None:
    run_dir, settings = tmp_path / "run", {"steps": 10, "save_every": 2, "cluster": "inprocess"}
    with pytest.raises(MemberFailed):
        weft.run(Regression(), run_dir=run_dir, faults=[raise_error(rank=0, step=7)], **settings)
    times = [event.time for event in read_events(run_dir / "events.jsonl")]
    time.sleep(0.1)  # idle time, which must not count
    result = weft.resume(run_dir, task=Regression())
    (resumed,) = [e.values["step"] for e in read_events(run_dir / "events.jsonl") if e.kind == "resumed"]
    assert 0 < result.resumed_at == resumed < result.steps == 10
    assert result.whole_seconds == pytest.approx(result.seconds + times[-1] - times[0], abs=0.01)
    saved = json.loads((run_dir / "result.json").read_text())
    assert weft.RunResult.from_json(saved) == result
    for name in ("resumed_at", "whole_seconds"):  # of a run that an older version has finished
        del saved[name]
    assert weft.RunResult.from_json(saved).steps == 10
