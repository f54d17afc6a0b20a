"""A parameter-server run on a host whose network cuts some of its members off from the others, and heals: real processes, real sockets, packets that go
nowhere. The majority goes on, and the result is one process's."""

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
from tests.support.parameter_server import EQUAL
from tests.support.reference import Regression, distance, train_plainly

import weft
from weft.config import RunFolder
from weft.events import Event, read_events
from weft.finished_run.difference import final_parameters
from weft.testing import Host, hosts

pytestmark = [pytest.mark.multiprocess, pytest.mark.hosts, pytest.mark.full, pytest.mark.timeout(600)]

STEPS = 400  # slow ones, until the test has seen what it waits for: minutes, also on a busy machine
WAIT_S = 150.0  # for what should come at once: at a load of 25 on 2 cores a run takes a minute to start

PROGRAM = """
import json, sys, weft
from tests.laws.test_partition import Gated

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
    """Goes on slowly until somebody has made the file: a share never takes long, so that who is asked something answers."""

    def __init__(self, gate: str) -> None:
        super().__init__()
        self.gate = Path(gate)

    def loss(self, model: Any, batch: Any) -> torch.Tensor:
        until = time.monotonic() + 0.4
        while torch.is_grad_enabled() and time.monotonic() < until and not self.gate.exists():
            time.sleep(0.01)
        return super().loss(model, batch)


class Course:
    """A run under way, and its network."""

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

    def goes_on(self) -> None:
        """Some steps more than now."""
        now = self.step()
        self.wait(f"step {now + 3}", lambda: self.step() >= now + 3)

    def views(self) -> list[dict[str, Any]]:
        return [e.values for e in self.events("view")]

    def left_out(self, server: int) -> None:
        """The others agree to do without it. (On a busy machine they may miss another as well, for a while.)"""
        self.wait(f"a view without {server}", lambda: (v := self.views()) and not holds(v[-1], server))
        assert any(server in view["gone"] for view in self.views())
        self.goes_on()

    def taken_in(self, server: int) -> None:
        """It is given copies again."""
        self.wait(f"a view with {server}", lambda: (v := self.views()) and holds(v[-1], server))
        self.goes_on()

    def cut(self, side: Iterable[int], others: Iterable[int], both_ways: bool = True) -> None:
        """Nothing travels any more from ``side`` to ``others``, or back."""
        members = [*(side := list(side)), *(others := list(others))]
        pids = {e.member: str(e.values["pid"]) for e in self.events("started")}
        said = self.host.run([sys.executable, "-c", SOCKETS, *(pids[m] for m in members)]).stdout
        sockets = {m: {(a, b) for a, b in own} for m, own in zip(members, json.loads(said), strict=True)}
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
        """What it said; its steps are quick from now on."""
        Path(f"{self.run_dir}-go").touch()
        _, said = self.process.communicate(timeout=WAIT_S)
        return str(said)


@contextlib.contextmanager
def course(tmp_path: Path, options: dict[str, Any], **settings: Any) -> Iterator[Course]:
    settings = {"steps": STEPS, "run_dir": str(tmp_path / "run")} | settings
    with hosts(1) as (host,):
        command = [sys.executable, "-c", PROGRAM, json.dumps([options, settings])]
        process = host.popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        with process:
            try:
                under_way = Course(host, process, tmp_path / "run")
                under_way.wait("step 3", lambda: under_way.step() >= 3)
                yield under_way
            finally:
                process.kill()


@pytest.fixture(scope="module")
def truth() -> dict[str, torch.Tensor]:
    return train_plainly(Regression(), steps=STEPS, batch=24, run_seed=3)


REPLICAS = {"servers": 3, "replicas": 2, "detect_s": 1.0}


def test_a_majority_goes_on_and_a_lead_with_a_worker_waits(tmp_path: Path, truth: dict[str, torch.Tensor]) -> None:
    """Cut in two: what the smaller side was at is done by the other, and counts once."""
    with course(tmp_path, REPLICAS, workers=3, save_every=20) as run:
        run.cut([3, 0], [1, 2, 4, 5])
        run.left_out(3)
        run.heal()
        run.taken_in(3)
        run.cut([5], range(5))  # a follower that stays away until the run ends
        run.left_out(5)
        assert "Error" not in run.end()
    assert distance(final_parameters(tmp_path / "run"), truth) <= EQUAL


def test_a_server_that_is_heard_and_hears_nobody_is_followed(tmp_path: Path, truth: dict[str, torch.Tensor]) -> None:
    """And one that hears and is not heard: the cut goes one way, then the other."""
    with course(tmp_path, REPLICAS, workers=2, save_every=20) as run:
        run.cut([0, 1, 3, 4], [2], both_ways=False)
        run.left_out(2)
        run.heal()
        run.taken_in(2)
        run.cut([3], [0, 1, 2, 4], both_ways=False)
        run.left_out(3)
        run.heal()
        run.taken_in(3)
        assert "Error" not in run.end()
    assert distance(final_parameters(tmp_path / "run"), truth) <= EQUAL


def test_a_worker_that_is_cut_off_is_done_without(tmp_path: Path, truth: dict[str, torch.Tensor]) -> None:
    """It gives up after the deadline, as the others have done without it."""
    with course(tmp_path, {}, workers=2, save_every=20, deadline_s=4.0) as run:
        run.cut([0], [1, 2])
        run.wait("the end of worker 0", lambda: run.events("left"))
        run.goes_on()
        assert "Error" not in run.end()
        (left,) = run.events("left")
        assert left.values["member"] == 0
        assert "no heartbeat" in left.values["cause"]
    assert distance(final_parameters(tmp_path / "run"), truth) <= EQUAL


def test_a_short_cut_loses_nobody(tmp_path: Path, truth: dict[str, torch.Tensor]) -> None:
    """Each member in turn, for less than the deadline; servers have no copies."""
    with course(tmp_path, {"servers": 2}, workers=2, save_every=20) as run:
        for member in range(4):
            run.cut([member], [m for m in range(4) if m != member])
            time.sleep(0.3)
            run.heal()
            run.goes_on()
        assert "Error" not in run.end()
        assert not run.events("left")
    assert distance(final_parameters(tmp_path / "run"), truth) <= EQUAL


def test_the_only_copy_that_is_cut_off_is_named_and_the_run_goes_on_from_its_checkpoint(
    tmp_path: Path, truth: dict[str, torch.Tensor]
) -> None:
    with course(tmp_path, {"servers": 2}, workers=2, save_every=1, deadline_s=3.0) as run:
        run.cut([3], [0, 1, 2])
        _, error = run.process.communicate(timeout=WAIT_S)
        for words in ("Server [23] failed", "no heartbeat", "weft resume"):  # each side misses the other
            assert re.search(words, error), error
    Path(f"{tmp_path / 'run'}-go").touch()
    weft.resume(tmp_path / "run", task=Gated(f"{tmp_path / 'run'}-go"))
    assert distance(final_parameters(tmp_path / "run"), truth) <= EQUAL


def holds(view: dict[str, Any], server: int) -> bool:
    return any(server in chain for chain in view["chains"])
