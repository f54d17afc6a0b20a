"""Gossip with real processes that are killed, freeze, join and leave."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
from tests.support.patterns.gossip_kills import PRELOAD, run_with_kills
from tests.support.patterns.joining import Joiners, Watcher, events_of
from tests.support.reference import Regression, distance, train_reference
from tests.support.training import EQUAL
from torch import Tensor, nn

import weft
from weft import Gossip
from weft.clusters.base import Exited
from weft.clusters.local import Local
from weft.comm.inproc import inproc_endpoints
from weft.data.sampler import Sampler
from weft.driver.supervision.attempt import Attempt
from weft.engine.context import ElasticContext
from weft.errors import ConfigError, MemberFailed
from weft.events import Event
from weft.finished_run.difference import final_parameters
from weft.patterns.gossip.membership import Membership
from weft.tasks.digits import DigitsMLP
from weft.testing import freeze, kill, raise_error
from weft.testing.hosts import hosts

pytestmark = pytest.mark.warm

SETTINGS: dict[str, Any] = {"cluster": "local", "dtype": "float64", "batch": 24, "seed": 3}


@pytest.fixture(autouse=True)
def default_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weft.driver.peer_folder.RUNS", tmp_path / "runs")


class Paced(DigitsMLP):
    """Trains slowly until a new group has ``peers`` members, so that a short run outlasts any regrouping."""

    def __init__(self, folder: Path, peers: int) -> None:
        super().__init__()
        self.gate, self.peers = folder / "together", peers

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        time.sleep(0 if self.gate.exists() else 0.25)
        return super().loss(model, batch)


class PaceController(Watcher):
    def __init__(self, task: Paced, **on: Callable[[Event], object]) -> None:
        super().__init__(**on)
        self.task = task

    def on_event(self, event: Event) -> None:
        super().on_event(event)
        if event.kind == "view" and len(event.values["members"]) == self.task.peers:
            self.task.gate.touch()


def groups(run_dir: Path) -> list[list[int]]:
    """Return the group's members after each membership change."""
    return [event.values["members"] for event in events_of(run_dir, "view")]


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_unsent_update_of_a_killed_peer_is_dropped_by_all(tmp_path: Path) -> None:
    """On a complete graph, a peer is killed just before it sends. Only its local batch of that step is lost."""
    run_dir, victim, killed_at, steps = tmp_path / "run", 1, 6, 14
    weft.run(
        Regression("plain"),
        Gossip(graph="complete"),
        workers=4,
        steps=steps,
        restarts=0,
        faults=[kill(victim, step=killed_at)],
        run_dir=run_dir,
        **SETTINGS,
    )
    samplers = [Sampler(len(Regression("plain").data()[0]), 24, rank, 4, 3) for rank in range(4)]

    def joined() -> Any:
        for step in range(1, steps + 1):
            drawn = [sampler.next().indices for sampler in samplers]
            yield np.concatenate([own for rank, own in enumerate(drawn) if step != killed_at or rank != victim])

    expected = train_reference(Regression("plain"), steps=steps, batch=24, run_seed=3, joined=joined)
    assert distance(final_parameters(run_dir), expected) <= EQUAL
    assert groups(run_dir) == [[rank for rank in range(4) if rank != victim]]


@pytest.mark.full
def test_no_peer_keeps_training_after_a_task_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No later step is trained or saved, even if the launcher is slow to stop the run."""
    on_exit = Attempt.on_exit

    def delayed_on_exit(attempt: Attempt, exited: Exited) -> None:
        time.sleep(1.0)
        on_exit(attempt, exited)

    monkeypatch.setattr(Attempt, "on_exit", delayed_on_exit)
    given = {**SETTINGS, "cluster": "inprocess", "workers": 2, "steps": 50, "save_every": 1}
    with pytest.raises(MemberFailed, match="[Ww]orker 1"):
        weft.run(Regression("plain"), Gossip(), run_dir=tmp_path, faults=[raise_error(1, step=6)], **given)
    assert {event.values["last"] for event in events_of(tmp_path, "ticks")} <= set(range(1, 6))
    assert {event.step for event in events_of(tmp_path, "saved")} <= set(range(1, 6))


@pytest.mark.multiprocess
@pytest.mark.parametrize(("graph", "rule"), [("ring", "push-sum"), ("exponential", "tracking")])
def test_killed_peers_rejoin(tmp_path: Path, graph: str, rule: Any) -> None:
    """Kill peer 0, which evaluates and saves, and another one while it is down.

    A task error then ends the run, which resumes with fewer workers.
    """
    with pytest.raises(weft.MemberFailed, match="Raised by the injected"):
        weft.run(
            "digits-mlp",
            Gossip(graph=graph, rule=rule),
            workers=4,
            steps=600,
            seed=1,
            save_every=150,
            faults=[kill(0, step=40), kill(2, step=42), raise_error(3, step=500)],
            run_dir=tmp_path / "run",
        )
    reported = events_of(tmp_path / "run", "restarted", "failed", "back")
    assert {(event.kind, event.member) for event in reported} == {("back", 0), ("back", 2), ("failed", 3)}
    # A peer may return before the others have regrouped without it. It joins as a new peer in either case.
    assert {peer for event in events_of(tmp_path / "run", "view") for peer in event.values["new"]} == {0, 2}
    assert [0, 1, 2, 3] in groups(tmp_path / "run")  # a smaller group may form briefly after the error
    result = weft.resume(tmp_path / "run", workers=3)
    assert result.steps == 600
    assert result.metrics["accuracy"] > 0.9


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    "pattern", [Gossip(), Gossip(rule="adpsgd"), Gossip(rule="tracking", graph="ring"), Gossip(compress="int8")]
)
def test_the_last_peer_finishes_alone(tmp_path: Path, pattern: Gossip) -> None:
    settings: dict[str, Any] = {"workers": 2, "max_workers": 8, "steps": 200, "restarts": 0, "run_dir": tmp_path}
    result = weft.run("digits-mlp", pattern, faults=[kill(0, step=5)], **settings)
    assert groups(tmp_path) == [[1]]
    assert events_of(tmp_path, "saved")[-1].step == result.steps == 200
    assert result.metrics["accuracy"] > 0.9


@pytest.mark.multiprocess
def test_lone_survivor_readmits_a_restarted_peer(tmp_path: Path) -> None:
    task = Paced(tmp_path, 2)
    weft.run(
        task,
        Gossip(),
        workers=2,
        steps=100,
        faults=[kill(1, step=2)],
        observer=PaceController(task),
        run_dir=tmp_path / "run",
    )
    assert groups(tmp_path / "run")[-1] == [0, 1]


@pytest.mark.multiprocess
def test_joined_peer_keeps_the_run_alive_while_all_others_restart(tmp_path: Path, thread_pool: Any) -> None:
    """One of the others then leads again, and saves into the first folder."""
    run_dir, task, pids = tmp_path / "run", Paced(tmp_path, 3), []

    class Kills(Watcher):
        def on_event(self, event: Event) -> None:
            super().on_event(event)
            if event.kind == "started" and event.member < 2:
                pids.append(event.values["pid"])
            if event.kind == "ticks" and event.member == 2 and len(pids) == 2:
                for pid in pids:
                    os.kill(pid, signal.SIGKILL)
                pids.append(0)
            if event.kind == "restarted" or len({back.member for back in events_of(run_dir, "back")}) == 2:
                task.gate.touch()

    joiners = Joiners(thread_pool, lambda: task)
    weft.run(task, Gossip(), workers=2, max_workers=3, steps=300, run_dir=run_dir, observer=Kills(open=joiners))
    assert joiners.results()[0].ended
    assert not events_of(run_dir, "restarted")
    assert (run_dir / "checkpoints").samefile(Path(events_of(run_dir, "saved")[-1].values["path"]).parent)


@pytest.mark.multiprocess
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=lambda number: number.name)
def test_peer_waiting_for_quorum_exits_when_the_launcher_stops(tmp_path: Path, number: int) -> None:
    """The run's timeout is far longer than this test waits, so it cannot cause the exit."""
    weft_command, run_dir = [sys.executable, "-m", "weft"], tmp_path / "run"
    begins = "run digits-mlp --pattern gossip --workers 2 --min-workers 4 --max-workers 4 --deadline 600"
    with contextlib.ExitStack() as stack:

        def start(*arguments: str) -> subprocess.Popen[bytes]:
            process = stack.enter_context(subprocess.Popen([*weft_command, *arguments]))
            stack.callback(process.kill)
            return process

        host = start(*begins.split(), "--run-dir", str(run_dir))
        wait_for(lambda: (run_dir / "events.jsonl").exists() and bool(events_of(run_dir, "open")))
        joiner = start("join", events_of(run_dir, "open")[0].values["address"])
        wait_for(lambda: any(event.values == {"present": 3, "needed": 4} for event in events_of(run_dir, "quorum")))
        host.send_signal(number)
        host.wait(60)
        joiner.wait(60)
    assert len(events_of(run_dir, "saved")) == (number == signal.SIGINT)


@pytest.mark.multiprocess
def test_joining_may_leave_fewer_examples_than_microbatches(tmp_path: Path, thread_pool: Any) -> None:
    settings: dict[str, Any] = {"workers": 2, "min_workers": 3, "max_workers": 3, "steps": 4, "batch": 8}
    joiners = Joiners(thread_pool, Regression)
    weft.run(Regression(), Gossip(accumulate=4), run_dir=tmp_path, observer=Watcher(open=joiners), **settings)
    assert joiners.results()[0].ended


@pytest.mark.multiprocess
def test_frozen_peer_is_excluded_and_rejoins(tmp_path: Path) -> None:
    pids: dict[int, int] = {}

    class Thaws(PaceController):
        def on_event(self, event: Event) -> None:
            super().on_event(event)
            if event.kind == "started":
                pids[event.member] = event.values["pid"]
            if event.kind == "view" and len(event.values["members"]) == 2:
                os.kill(pids[1], signal.SIGCONT)

    run_dir, task = tmp_path / "run", Paced(tmp_path, 3)
    settings: dict[str, Any] = {"workers": 3, "steps": 300, "deadline_s": 2.0, "run_dir": run_dir}
    weft.run(task, Gossip(), faults=[freeze(1, step=5)], observer=Thaws(task), **settings)
    assert groups(run_dir)[0] == [0, 2]
    assert groups(run_dir)[-1] == [0, 1, 2]


@pytest.mark.multiprocess
@pytest.mark.hosts
def test_partitioned_groups_keep_training_and_merge_again(tmp_path: Path) -> None:
    """Six peers run on three hosts, and the third host is temporarily disconnected."""
    run_dir, task = tmp_path / "run", Paced(tmp_path, 6)
    with hosts(3) as three:

        class OnHosts(Local):
            def open(self, preload: Sequence[str]):
                session = super().open(preload)
                session.use_namespaces([host.namespace for host in three])
                return session

        def plug(state: str) -> None:
            three[2].run(["ip", "link", "set", "eth0", state], check=True)

        def on_partition(event: Event) -> None:
            assert event.values["members"] == [0, 1, 3, 4]
            threading.Timer(2.0, plug, ["up"]).start()

        observer = PaceController(task, ticks=lambda event: plug("down"), view=on_partition)
        settings: dict[str, Any] = {"workers": 6, "steps": 400, "deadline_s": 2.0, "run_dir": run_dir}
        result = weft.run(task, Gossip(), cluster=OnHosts(), observer=observer, **settings)
    assert groups(run_dir)[-1] == [0, 1, 2, 3, 4, 5]
    assert result.metrics["accuracy"] > 0.95
    assert not events_of(run_dir, "left", "failed", "restarted")


@pytest.mark.multiprocess
def test_joined_peers_stay_until_the_end(tmp_path: Path, thread_pool: Any) -> None:
    """The run waits for a third peer. The two joining peers also connect to each other."""
    run_dir, task = tmp_path / "run", Paced(tmp_path, 4)
    joiners = Joiners(thread_pool, lambda: task, 2)
    settings: dict[str, Any] = {"workers": 2, "min_workers": 3, "max_workers": 4, "steps": 300, "seed": 1}
    result = weft.run(task, Gossip(), run_dir=run_dir, observer=PaceController(task, open=joiners), **settings)
    assert all(stay.ended for stay in joiners.results())
    assert groups(run_dir)[-1] == [0, 1, 2, 3]
    assert result.metrics["accuracy"] > 0.9


@pytest.mark.multiprocess
def test_new_peer_is_admitted_before_the_next_gossip_round(tmp_path: Path, thread_pool: Any) -> None:
    def end(event: Event) -> None:
        raise ZeroDivisionError

    endless: dict[str, Any] = {"workers": 2, "max_workers": 3, "steps": 10**8, "save_every": 0, "deadline_s": 20}
    watcher = Watcher(open=Joiners(thread_pool, lambda: None, 1), view=end, left=end)
    with pytest.raises(ZeroDivisionError):
        weft.run("digits-mlp", Gossip(every=10**7), run_dir=tmp_path / "run", observer=watcher, **endless)
    assert groups(tmp_path / "run") == [[0, 1, 2]]


@pytest.mark.multiprocess
@pytest.mark.hosts
@pytest.mark.parametrize("pattern", ["gossip", "ps"])
def test_documented_commands_run_on_three_hosts(tmp_path: Path, pattern: str) -> None:
    weft_command = [sys.executable, "-m", "weft"]
    subprocess.run([*weft_command, "key", "swarm.key"], cwd=tmp_path, check=True)
    with hosts(3) as (first, second, third):
        at = f"{first.address}:7000"
        begins = f"run digits-mlp --pattern {pattern} --workers 1 --min-workers 3 --max-workers 5 --steps 300 --key swarm.key --run-dir run"
        if pattern == "gossip":
            begins = begins.replace("--workers 1", "--workers 2").replace("--min-workers 3", "--min-workers 4")
        run = first.popen([*weft_command, *begins.split(), "--join-at", at], cwd=tmp_path)
        joined = []
        for host in (second, third):
            wait_for(lambda: (tmp_path / "run" / "events.jsonl").exists() and bool(events_of(tmp_path / "run", "open")))
            joined.append(host.popen([*weft_command, "join", at, "--key", "swarm.key"], cwd=tmp_path))
        assert [process.wait(120) for process in (run, *joined)] == [0, 0, 0]
    assert {event.values["member"] for event in events_of(tmp_path / "run", "joined")} == {2, 3}


@pytest.mark.soak
@pytest.mark.multiprocess
def test_random_kills_leave_equal_models_and_no_orphans(tmp_path: Path) -> None:
    """A short version of ``python -m tests.support.patterns.gossip_chaos``."""
    with weft.warm(PRELOAD):
        for seed, pattern in enumerate([Gossip(), Gossip(rule="adpsgd")]):
            outcome = run_with_kills(pattern, "tcp", 5, seed, tmp_path / pattern.rule)
            assert (outcome.kills, outcome.faults) == (5, [])
            assert outcome.compared


def test_minority_never_becomes_primary_by_regrouping() -> None:
    endpoints = inproc_endpoints(3, deadline_s=0.1)
    ctx = mock.Mock(elastic=ElasticContext(endpoints[2], mock.Mock()), world=3, rank=2, stop_requested=lambda: False)
    alone = Membership(ctx, mock.Mock(step=0))
    for _ in range(2):
        alone._regroup()
        assert (alone.grouping.members, alone.grouping.is_primary) == ((2,), False)


def wait_for(condition: Callable[[], bool]) -> None:
    until = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.1)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("pattern", "workers", "cause"),
    [(Gossip(), 1, "Start with 2 or more --workers"), (Gossip(graph="file:edges.txt"), 3, "fixes the set of peers")],
)
def test_unjoinable_configurations_are_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pattern: Gossip, workers: int, cause: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "edges.txt").write_text("0 1\n1 2\n")
    with pytest.raises(ConfigError, match=cause):
        weft.run("digits-mlp", pattern, workers=workers, max_workers=4, steps=2, run_dir=tmp_path / "run")
