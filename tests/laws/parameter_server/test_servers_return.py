"""Server processes that are killed and restarted.

With replicas, no progress is lost. Without them, the run restarts from its latest checkpoint.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.patterns.joining import Joiners, events_of
from tests.support.patterns.parameter_server import EQUAL, STEPS, train
from tests.support.reference import Regression, distance, train_reference
from torch import Tensor, nn

from weft import ParameterServer
from weft.events import Event
from weft.report.exporters import SilentObserver
from weft.resilience.failure_policy import RestartBudget
from weft.testing import kill

pytestmark = pytest.mark.multiprocess

LONG = 300
LOCAL: dict[str, Any] = {"cluster": "local", "batch": 24}


@pytest.fixture(scope="module")
def long_expected() -> dict[str, Tensor]:
    return train_reference(Regression(), steps=LONG, batch=24, run_seed=3)


class Slow(Regression):
    """Trains slowly until the file ``done`` exists, which leaves time for the faults."""

    def __init__(self, done: Path) -> None:
        super().__init__()
        self.done = done

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if torch.is_grad_enabled() and (self.done.parent / "run" / "events.jsonl").exists() and not self.done.exists():
            time.sleep(0.1)
        return super().loss(model, batch)


class Watcher(SilentObserver):
    """Passes each event to a callback."""

    def __init__(self, callback: Callable[[Event], None]) -> None:
        self.on_event = callback  # type: ignore[method-assign]


class ServerKiller:
    """Kills the servers in turn, each after a few fully replicated updates."""

    def __init__(self, done: Path, order: list[int], copies: int = 2) -> None:
        self.done, self.order, self.copies = done, order, copies
        self.pids: dict[int, int] = {}
        self.step = 0  # the latest reported step
        self.replicated_at: int | None = 0  # the step at which full replication was restored

    def __call__(self, event: Event) -> None:
        if event.kind == "started":
            self.pids[event.member] = event.values["pid"]
        elif event.kind == "view":
            is_replicated = all(len(chain) == self.copies for chain in event.values["chains"])
            self.replicated_at = max(self.step, event.step) if is_replicated else None
        elif event.kind == "ticks" and event.role == "server":
            self.step = max(self.step, event.values["last"])
            if self.replicated_at is not None and self.step > self.replicated_at + 5:
                self.kill_next()

    def kill_next(self) -> None:
        if self.order:
            os.kill(self.pids[self.order.pop(0)], signal.SIGKILL)
            self.replicated_at = None
        else:
            self.done.touch()


def test_both_servers_are_killed_in_turn_five_times(tmp_path: Path, long_expected: dict[str, Tensor]) -> None:
    killer = ServerKiller(tmp_path / "done", [2, 3, 2, 3, 2])
    pattern = ParameterServer(servers=2, replicas=2, detect_s=5.0)
    settings = LOCAL | {"link": "tcp", "steps": LONG, "observer": Watcher(killer)}
    assert distance(train(tmp_path, Slow(tmp_path / "done"), 2, pattern, **settings), long_expected) <= EQUAL
    assert not killer.order
    assert [e.values["member"] for e in events_of(tmp_path / "run", "left")] == [2, 3, 2, 3, 2]
    assert [e.member for e in events_of(tmp_path / "run", "back")] == [2, 3, 2, 3, 2]
    assert not events_of(tmp_path / "run", "restarted")


def test_all_servers_but_one_are_killed_at_once(tmp_path: Path, long_expected: dict[str, Tensor]) -> None:
    """They rejoin one at a time."""

    class Pair(ServerKiller):
        def kill_next(self) -> None:
            super().kill_next()
            if self.order:
                super().kill_next()

    killer = Pair(tmp_path / "done", [2, 3], copies=3)
    pattern, settings = ParameterServer(servers=3, replicas=3), LOCAL | {"steps": LONG, "observer": Watcher(killer)}
    assert distance(train(tmp_path, Slow(tmp_path / "done"), 2, pattern, **settings), long_expected) <= EQUAL
    assert sorted(e.member for e in events_of(tmp_path / "run", "back")) == [2, 3]


def test_joined_worker_reconnects_to_restarted_servers(tmp_path: Path, long_expected: dict[str, Tensor]) -> None:
    """The servers do not know the worker's address, so the worker must connect to them."""
    killer = ServerKiller(tmp_path / "done", [1, 2])
    killer.replicated_at = None
    with ThreadPoolExecutor(1) as pool:
        joiners = Joiners(pool, lambda: Slow(tmp_path / "done"))

        def callback(event: Event) -> None:
            killer(event)
            if event.kind == "open":
                joiners(event)
            elif event.kind == "started" and event.role == "worker" and event.member > 2:
                killer.replicated_at = killer.step

        pattern = ParameterServer(servers=2, replicas=2)
        settings = LOCAL | {"steps": LONG, "observer": Watcher(callback), "min_workers": 2, "max_workers": 2}
        assert distance(train(tmp_path, Slow(tmp_path / "done"), 1, pattern, **settings), long_expected) <= EQUAL
        assert [stay.ended for stay in joiners.results()] == [True]
    assert [e.values["member"] for e in events_of(tmp_path / "run", "left")] == [1, 2]
    assert [e.member for e in events_of(tmp_path / "run", "back")] == [1, 2]


class CrashLoop(Slow):
    """Kills any process that builds the model once the file ``cursed`` exists."""

    def model(self) -> nn.Module:
        if self.done.with_name("cursed").exists():
            os.kill(os.getpid(), signal.SIGKILL)
        return super().model()


def test_crash_looping_server_is_no_longer_restarted(tmp_path: Path, long_expected: dict[str, Tensor]) -> None:
    """The run warns and continues with the other server."""

    def callback(event: Event) -> None:
        if event.kind == "left":
            (tmp_path / "cursed").touch()
        elif event.kind == "warning" and RestartBudget.TOO_OFTEN in event.values["text"]:
            (tmp_path / "done").touch()

    pattern = ParameterServer(servers=2, replicas=2)
    settings = LOCAL | {"steps": LONG, "observer": Watcher(callback), "faults": [kill(rank=3, step=6)]}
    assert distance(train(tmp_path, CrashLoop(tmp_path / "done"), 2, pattern, **settings), long_expected) <= EQUAL
    assert len(events_of(tmp_path / "run", "left")) == RestartBudget.MOST + 1
    (warning,) = [
        text for e in events_of(tmp_path / "run", "warning") if "is not restarted" in (text := e.values["text"])
    ]
    assert warning.startswith("Server 3 was lost 6 times within 60 s")


@pytest.mark.smoke
def test_without_replicas_the_run_restarts_from_its_checkpoint(tmp_path: Path) -> None:
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)
    settings = LOCAL | {"save_every": 4, "faults": [kill(rank=2, step=7)]}
    found = train(tmp_path, Slow(tmp_path / "never"), 2, ParameterServer(), **settings)
    assert distance(found, expected) <= EQUAL
    (restarted,) = events_of(tmp_path / "run", "restarted")
    assert restarted.values["from_step"] == 4
    assert 0 < restarted.values["lost_steps"] <= 3
    assert restarted.values["reason"].startswith("server 2: killed by SIGKILL")


def test_run_restarts_after_losing_all_replicas(tmp_path: Path) -> None:
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)
    settings = LOCAL | {"save_every": 4, "faults": [kill(rank=2, step=6), kill(rank=3, step=6)]}
    assert (
        distance(train(tmp_path, Regression(), 2, ParameterServer(servers=2, replicas=2), **settings), expected)
        <= EQUAL
    )
