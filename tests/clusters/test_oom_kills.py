"""A SIGKILL is attributed to memory only if the cgroup has counted a kill that can explain it."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.machines.cgroups import count_oom_kill, die_of_oom, use_mock_cgroup
from tests.support.reference import Regression

import weft
from weft.clusters.base import MemberSpec, Message, ProcessHandle, Session
from weft.clusters.local import Local
from weft.clusters.oom_kills import EXIT_S, POLL_S, OomKills
from weft.clusters.process_monitor import ProcessMonitor


@pytest.mark.parametrize(
    ("before_start", "after_start", "delay_s", "explained"),
    [(0, 0, 0, 0), (0, 1, 0, 1), (0, 2, EXIT_S / 2, 2), (0, 1, 2 * EXIT_S, 0), (1, 0, 0, 0), (1, 1, 0, 1)],
)
def test_each_recent_kill_explains_one_death(before_start, after_start, delay_s, explained) -> None:
    state = SimpleNamespace(count=5, now=0.0)
    kills = OomKills(lambda: state.count, lambda: state.now)
    state.count += before_start
    count_at_start = kills.update()
    state.count += after_start
    state.now += POLL_S
    kills.poll()
    state.now += delay_s
    assert sum(kills.claim(count_at_start) for _ in range(3)) == explained


def act(handle: ProcessHandle) -> None:
    for action in handle.spec.payload["actions"].split():
        if action == "count":
            count_oom_kill()
        elif action == "wait":
            time.sleep(EXIT_S + 5 * POLL_S)
        elif action == "ask":  # for a kill by the launcher
            handle.send({})
        else:
            os.kill(os.getpid(), signal.Signals[action])


def attributed_deaths(session: Session, *actions: str) -> int:
    def handle(event: object) -> None:
        if isinstance(event, Message):
            session.kill(event.member)

    members = [MemberSpec(rank, "worker", f"{__name__}:act", {"actions": each}) for rank, each in enumerate(actions)]
    monitor = ProcessMonitor(session, members, handle, tolerates=lambda failure: True)
    monitor.run()
    assert all(exited.signal for exited in monitor.exits.values())
    return sum(exited.is_oom_kill for exited in monitor.exits.values())


@pytest.mark.multiprocess
def test_exits_report_only_the_kills_of_the_kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_mock_cgroup(tmp_path, monkeypatch)
    with Local().open([__name__]) as session:
        assert attributed_deaths(session, "SIGKILL") == 0
        assert attributed_deaths(session, "count SIGKILL", "SIGKILL") == 1
        assert attributed_deaths(session, "count SIGKILL", "count SIGKILL") == 2
        assert attributed_deaths(session, "count SIGVTALRM") == 0
        assert attributed_deaths(session, "count ask wait") == 0
        assert attributed_deaths(session, "SIGKILL") == 0, "the last two kills came before this process"
        assert attributed_deaths(session, "count wait SIGKILL") == 0


class Killed(Regression):
    def __init__(self, at_step: int = 0) -> None:
        super().__init__()
        self.at_step = at_step

    def loss(self, model, batch):
        if self.progress.step == self.at_step:
            die_of_oom()
        return super().loss(model, batch)


@pytest.mark.multiprocess
@pytest.mark.parametrize(("at_step", "role"), [(0, "preflight"), (25, "worker")])
def test_a_run_learns_of_the_kill(at_step: int, role: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    failures = []
    run = ProcessMonitor.run

    def recording_run(*args):
        failures.append(run(*args))
        return failures[-1]

    monkeypatch.setattr(ProcessMonitor, "run", recording_run)
    use_mock_cgroup(tmp_path, monkeypatch)
    with pytest.raises(weft.WeftError):
        weft.run(Killed(at_step), workers=2, steps=40, batch=8, restarts=0, run_dir=tmp_path / "run")
    assert (failures[-1].role, failures[-1].is_oom_kill) == (role, True)
