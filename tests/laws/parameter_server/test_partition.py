"""A parameter server under network partitions, with real processes and sockets and dropped packets.

The majority continues, and the result equals one process.
"""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.patterns.parameter_server import EQUAL
from tests.support.reference import Regression, distance, train_reference

import weft
from weft.events import Event, read_events
from weft.finished_run.difference import final_parameters
from weft.storage.run_folder import RunFolder
from weft.testing import Host, hosts

pytestmark = [pytest.mark.multiprocess, pytest.mark.hosts, pytest.mark.full, pytest.mark.timeout(600), pytest.mark.warm]

STEPS = 400  # steps are slow until the test releases them, so the run can last minutes
WAIT_S = 150.0  # at a load average of 25 on 2 cores, a run takes a minute to start

PROGRAM = """
import json, sys, weft
from tests.laws.parameter_server.test_partition import Gated

options, settings = json.loads(sys.argv[1])
settings = {"cluster": "local", "link": "tcp", "dtype": "float64", "batch": 24, "seed": 3} | settings
weft.run(Gated(settings["run_dir"] + "-go"), weft.ParameterServer(**options), **settings)
"""

SOCKETS = """
import json, psutil, sys
found = [psutil.Process(int(pid)).net_connections("tcp4") for pid in sys.argv[1:]]
print(json.dumps([[(c.laddr.port, c.raddr.port) for c in each if c.raddr] for each in found]))
"""


class Gated(Regression):
    """Trains slowly until the file ``gate`` exists. Each step stays short, so that workers remain responsive."""

    def __init__(self, gate: str) -> None:
        super().__init__()
        self.gate = Path(gate)

    def loss(self, model: Any, batch: Any) -> torch.Tensor:
        until = time.monotonic() + 0.4
        while torch.is_grad_enabled() and time.monotonic() < until and not self.gate.exists():
            time.sleep(0.01)
        return super().loss(model, batch)


class PartitionedRun:
    """A running job whose network the test controls."""

    def __init__(self, host: Host, process: subprocess.Popen[str], run_dir: Path) -> None:
        self.host, self.process, self.run_dir = host, process, run_dir
        host.run(["ip", "rule", "add", "pref", "100", "lookup", "local"])
        host.run(["ip", "rule", "del", "pref", "0"])

    def events(self, kind: str) -> list[Event]:
        path = RunFolder(self.run_dir).events
        return [e for e in read_events(path) if e.kind == kind] if path.exists() else []

    def wait(self, what: str, ready: Callable[[], Any]) -> Any:
        until = time.monotonic() + WAIT_S
        while not (found := ready()):
            assert self.process.poll() is None, f"the run ended, and {what} was to come: {self.process.communicate()}"
            assert time.monotonic() < until, f"{what} never came"
            time.sleep(0.05)
        return found

    def step(self) -> int:
        return max((int(e.values["last"]) for e in self.events("ticks")), default=0)

    def wait_for_progress(self) -> None:
        """Wait for three more steps."""
        now = self.step()
        self.wait(f"step {now + 3}", lambda: self.step() >= now + 3)

    def views(self) -> list[dict[str, Any]]:
        return [e.values for e in self.events("view")]

    def wait_until_excluded(self, server: int) -> None:
        """Wait for a view without ``server``. On a busy machine, another one may be excluded temporarily too."""
        self.wait(f"a view without {server}", lambda: (v := self.views()) and not has_replicas(v[-1], server))
        assert any(server in view["gone"] for view in self.views())
        self.wait_for_progress()

    def wait_until_readmitted(self, server: int) -> None:
        """Wait until ``server`` holds replicas again."""
        self.wait(f"a view with {server}", lambda: (v := self.views()) and has_replicas(v[-1], server))
        self.wait_for_progress()

    def cut(self, side: Iterable[int], others: Iterable[int], both_ways: bool = True) -> None:
        """Drop all packets from ``side`` to ``others``, and by default also in the other direction."""
        members = [*(side := list(side)), *(others := list(others))]
        pids = {e.member: str(e.values["pid"]) for e in self.events("started")}
        output = self.host.run([sys.executable, "-c", SOCKETS, *(pids[m] for m in members)]).stdout
        sockets = {m: {(a, b) for a, b in own} for m, own in zip(members, json.loads(output), strict=True)}
        pairs = [(a, b) for x in side for a, b in sockets[x] if any((b, a) in sockets[y] for y in others)]
        assert len(pairs) == len(side) * len(others)
        pairs += [(b, a) for a, b in pairs] * both_ways
        rules = self.run_dir.with_name("rules")
        rules.write_text("".join(f"rule add pref 10 ipproto tcp sport {a} dport {b} blackhole\n" for a, b in pairs))
        self.host.run(["ip", "-batch", str(rules)])

    def heal(self) -> None:
        rules = self.run_dir.with_name("rules")
        rules.write_text(rules.read_text().replace("rule add", "rule del"))
        self.host.run(["ip", "-batch", str(rules)])

    def end(self) -> str:
        """Let the run finish at full speed, and return its stderr."""
        Path(f"{self.run_dir}-go").touch()
        _, output = self.process.communicate(timeout=WAIT_S)
        return str(output)


@contextlib.contextmanager
def start_run(tmp_path: Path, options: dict[str, Any], **settings: Any) -> Iterator[PartitionedRun]:
    settings = {"steps": STEPS, "run_dir": str(tmp_path / "run")} | settings
    with hosts(1) as (host,):
        command = [sys.executable, "-c", PROGRAM, json.dumps([options, settings])]
        process = host.popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        with process:
            try:
                run = PartitionedRun(host, process, tmp_path / "run")
                run.wait("step 3", lambda: run.step() >= 3)
                yield run
            finally:
                process.kill()


@pytest.fixture(scope="module")
def expected() -> dict[str, torch.Tensor]:
    return train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)


REPLICAS = {"servers": 3, "replicas": 2, "detect_s": 1.0}


def test_majority_continues_while_the_leader_and_a_worker_are_partitioned(
    tmp_path: Path, expected: dict[str, torch.Tensor]
) -> None:
    """The majority recomputes the minority's local batches, and each counts once."""
    with start_run(tmp_path, REPLICAS, workers=3, save_every=20) as run:
        run.cut([3, 0], [1, 2, 4, 5])
        run.wait_until_excluded(3)
        run.heal()
        run.wait_until_readmitted(3)
        run.cut([5], range(5))  # a follower that stays away until the run ends
        run.wait_until_excluded(5)
        assert "Error" not in run.end()
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


def test_one_way_partition_of_a_server_triggers_failover(tmp_path: Path, expected: dict[str, torch.Tensor]) -> None:
    """First a server cannot receive, and then another one cannot send."""
    with start_run(tmp_path, REPLICAS, workers=2, save_every=20) as run:
        run.cut([0, 1, 3, 4], [2], both_ways=False)
        run.wait_until_excluded(2)
        run.heal()
        run.wait_until_readmitted(2)
        run.cut([3], [0, 1, 2, 4], both_ways=False)
        run.wait_until_excluded(3)
        run.heal()
        run.wait_until_readmitted(3)
        assert "Error" not in run.end()
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


def test_training_continues_without_a_partitioned_worker(tmp_path: Path, expected: dict[str, torch.Tensor]) -> None:
    """The worker exits after the timeout."""
    with start_run(tmp_path, {}, workers=2, save_every=20, deadline_s=4.0) as run:
        run.cut([0], [1, 2])
        run.wait("the end of worker 0", lambda: run.events("left"))
        run.wait_for_progress()
        assert "Error" not in run.end()
        (left,) = run.events("left")
        assert left.values["member"] == 0
        assert "no heartbeat" in left.values["cause"]
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


def test_short_partition_drops_no_process(tmp_path: Path, expected: dict[str, torch.Tensor]) -> None:
    """Disconnect each process in turn for less than the timeout. The servers are not replicated."""
    with start_run(tmp_path, {"servers": 2}, workers=2, save_every=20) as run:
        for member in range(4):
            run.cut([member], [m for m in range(4) if m != member])
            time.sleep(0.3)
            run.heal()
            run.wait_for_progress()
        assert "Error" not in run.end()
        assert not run.events("left")
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


def test_partitioned_unreplicated_server_is_named_and_the_run_resumes(
    tmp_path: Path, expected: dict[str, torch.Tensor]
) -> None:
    with start_run(tmp_path, {"servers": 2}, workers=2, save_every=1, deadline_s=3.0, restarts=0) as run:
        run.cut([3], [0, 1, 2])
        _, error = run.process.communicate(timeout=WAIT_S)
        for words in ("Server [23] failed", "no heartbeat", "weft resume"):  # each side reports the other
            assert re.search(words, error), error
    Path(f"{tmp_path / 'run'}-go").touch()
    weft.resume(tmp_path / "run", task=Gated(f"{tmp_path / 'run'}-go"))
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


def has_replicas(view: dict[str, Any], server: int) -> bool:
    return any(server in chain for chain in view["chains"])
