"""A run restarts when it makes no progress, and only then."""

import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest
import torch
from tests.support.reference import Regression, distance, train_reference
from tests.support.strikes import AtSteps, Slow

import weft
import weft.testing
from weft.driver.supervision import watchdog
from weft.finished_run.difference import final_parameters

pytestmark = pytest.mark.multiprocess
JOB = {"steps": 60, "batch": 25, "dtype": "float64", "seed": 3, "workers": 2, "deadline_s": 1.5}
LONG_S = 4


def sleep():
    time.sleep(3600)


def compute():
    until = time.monotonic() + LONG_S
    while time.monotonic() < until:
        pass


def hold_the_gil():
    sys.setswitchinterval(60)
    compute()
    sys.setswitchinterval(0.005)


def compute_in_a_child():
    subprocess.run(["timeout", str(LONG_S), "sh", "-c", "while :; do :; done"], check=False)


def read_slowly():
    for _ in range(4 * LONG_S):
        Path(__file__).read_bytes()
        time.sleep(0.25)


def query_a_slow_service():
    """Each request has its own connection and a few bytes, as with urllib."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        for _ in range(2 * LONG_S):
            with socket.socket() as client:
                client.connect(server.getsockname())
                client.send(b"request")
                time.sleep(0.5)


def poll_a_flag():
    while True:
        time.sleep(0.1)


def raise_a_cuda_error():
    raise torch.AcceleratorError("CUDA error: uncorrectable ECC error encountered")


class Disturbed(Slow):
    """Calls ``action`` in the loss, once for each ticket in ``folder``."""

    def __init__(self, folder, action):
        super().__init__()
        self.folder = folder
        self.action = action

    def loss(self, model, batch):
        for ticket in self.folder.glob("ticket-*"):
            try:
                ticket.unlink()
            except FileNotFoundError:
                continue
            self.action()
        return super().loss(model, batch)


class SlowDisk(Slow):
    def model(self):
        def fsync(fd):
            if os.readlink(f"/proc/self/fd/{fd}").endswith("worker-0.safetensors"):
                time.sleep(LONG_S)

        os.fsync = fsync
        return super().model()


def train(task, folder, actions, **settings):
    watch = AtSteps(actions)
    result = weft.run(task, **JOB | settings, run_dir=folder / "run", observer=watch)
    assert result.steps == JOB["steps"]
    if settings.get("pattern") != "gossip":
        truth = train_reference(Regression(), steps=JOB["steps"], batch=JOB["batch"], run_seed=JOB["seed"])
        assert distance(final_parameters(folder / "run"), truth) < 1e-9
    return watch


def disturb(folder, action, workers, **settings):
    def issue_tickets(_):
        for number in range(workers):
            (folder / f"ticket-{number}").touch()

    return train(Disturbed(folder, action), folder, {5: issue_tickets}, **settings)


@pytest.mark.parametrize(
    ("pattern", "link", "stuck"),
    [
        pytest.param("allreduce", "shm", 1, marks=pytest.mark.ci),
        ("sharded", "gloo", 1),
        ("pipeline", "tcp", 1),
        ("ps", "auto", 2),
        ("gossip", "auto", 2),
    ],
)
def test_a_stalled_run_restarts(tmp_path, pattern, link, stuck):
    watch = disturb(tmp_path, sleep, stuck, pattern=pattern, link=link)
    assert 1 <= len(watch.values("restarted")) <= stuck  # a worker may take its ticket only after the restart
    assert "time.sleep(3600)" in (tmp_path / "run/hang.txt").read_text().split("\n\n")[1]


@pytest.mark.parametrize(("action", "workers"), [(raise_a_cuda_error, 1), (poll_a_flag, 2)])
def test_a_device_fault_or_an_endless_wait_restarts_the_run(tmp_path, action, workers):
    assert 1 <= len(disturb(tmp_path, action, workers, link="tcp").values("restarted")) <= workers


@pytest.mark.parametrize("action", [compute, hold_the_gil, compute_in_a_child, read_slowly, query_a_slow_service])
def test_a_long_step_only_warns(tmp_path, action):
    watch = disturb(tmp_path, action, 1)
    assert not watch.values("failed")
    assert any("still active" in each["text"] and __file__ in each["text"] for each in watch.values("warning"))


@pytest.mark.parametrize("pattern", ["allreduce", "ps", "gossip"])
def test_the_workers_wait_for_a_slow_disk(tmp_path, pattern):
    watch = train(SlowDisk(), tmp_path, {}, pattern=pattern)
    assert not watch.values("failed") + watch.values("left")
    assert watch.values("saved")[-1]["seconds"] >= LONG_S  # the delay was in effect


@pytest.mark.parametrize(("pattern", "link"), [("allreduce", "gloo"), ("ps", "auto"), ("gossip", "auto")])
def test_suspended_time_does_not_count(tmp_path, pattern, link):
    def suspend(watch):
        workers = [psutil.Process(pid) for pid in watch.pids.values()]
        job = [workers[0].parent(), *workers]
        try:
            for process in job:
                process.suspend()
                time.sleep(0.1)  # the others start to wait for it
            time.sleep(LONG_S)  # which suspends the launcher too
        finally:
            for process in reversed(job):
                process.resume()
                time.sleep(0.1)

    watch = train(Slow(), tmp_path, {1: suspend}, pattern=pattern, link=link)
    assert not watch.values("failed") + watch.values("left")


class Padded(Regression):
    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(6, 200_000), torch.nn.Linear(200_000, 1))


@pytest.mark.parametrize("pattern", ["allreduce", "gossip"])
def test_a_transfer_may_take_longer_than_the_deadline(tmp_path, pattern):
    faults = [weft.testing.throttle(rank=rank, bytes_per_s=3e6) for rank in range(2)]
    watch = AtSteps({})
    settings = JOB | {"steps": 1, "link": "tcp", "collective": "ring"}
    weft.run(Padded(), pattern, **settings, faults=faults, run_dir=tmp_path, observer=watch)
    assert not watch.values("left")
    assert sum(each["bytes_sent"] for each in watch.values("ticks")) > 2 * LONG_S * 3e6


@pytest.mark.parametrize(("state", "is_killed"), [("S", True), ("D", False)])
def test_a_worker_that_falls_silent_within_a_step(monkeypatch, state, is_killed):
    monkeypatch.setattr(watchdog, "time", Mock(monotonic=lambda: now))
    now = 0
    monitor = Mock(deadline_s=60, alive={0: "worker"}, roles={0: "worker"}, last_events={}, snapshots={})
    monitor.session.request_stacks = lambda: monitor.snapshots.update({0: Mock(state=state)})
    warn = Mock()
    dog = watchdog.Watchdog(monitor, warn, setup_s=0, is_elastic=False)
    while now < 75:
        now += 0.5
        if now < 10:
            dog.on_heartbeat(0, "busy")
        dog.poll()
    assert monitor.kill.called == is_killed
    assert warn.called != is_killed
