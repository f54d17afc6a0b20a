"""The fork server forwards all output of its children, in whatever order they exit."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import psutil
import pytest
from tests.support.facts import make_facts

from weft.clusters import fork_server_client
from weft.clusters.base import Exited, MemberSpec, Output, ProcessHandle
from weft.clusters.local import Local
from weft.clusters.temporary_workers import call
from weft.report.exporters import SilentObserver

pytestmark = pytest.mark.multiprocess
PATIENCE_S = 60.0


def speak_and_die(handle: ProcessHandle) -> None:
    """Print a line and die when the test allows it: first member 0, then member 1."""
    Path(handle.spec.payload["ready"]).touch()
    wait_for(lambda: Path(handle.spec.payload["turn"]).exists())
    print(f"last words of {handle.spec.member}", flush=True)
    os.kill(os.getpid(), signal.SIGKILL)


def send_gpu_variables(handle: ProcessHandle) -> None:
    handle.send({name: os.environ.get(name) for name in ("PYTORCH_NVML_BASED_CUDA_CHECK", "CUDA_VISIBLE_DEVICES")})


@pytest.mark.parametrize(
    ("asked", "chosen", "hidden"),
    [("auto", "", False), ("cpu", "", True), ("auto", "cpu", True), ("auto", "cuda", False)],
)
def test_workers_detect_gpus_as_plain_torch_does_unless_they_use_the_cpu(asked: str, chosen: str, hidden: bool) -> None:
    """The NVML check reports GPUs that torch cannot use with an old driver, and then every Adam step fails."""
    with Local().open([]) as session:
        facts = msgspec.to_builtins(make_facts(device=chosen)) if chosen else None
        payload = {"config": {"device": asked}, "facts": facts}
        reply = call(session, SilentObserver(), f"{__name__}:send_gpu_variables", payload)
    expected = {name: os.environ.get(name) for name in reply}
    assert reply == expected | ({"CUDA_VISIBLE_DEVICES": ""} if hidden else {})


def wait_for(true) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not true():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def test_two_children_die_while_the_fork_server_is_suspended(tmp_path: Path) -> None:
    """A single poll returns the first child's exit, and then the second child's output and exit."""
    files = [(tmp_path / f"ready-{m}", tmp_path / f"turn-{m}") for m in (0, 1)]
    entry = f"{__name__}:speak_and_die"
    with Local().open([]) as session:
        session.start(
            [MemberSpec(m, "worker", entry, {"ready": str(r), "turn": str(t)}) for m, (r, t) in enumerate(files)], []
        )
        wait_for(lambda: all(r.exists() for r, _ in files))
        fork_server = psutil.Process(session.pid)
        children = fork_server.children()
        assert len(children) == 2
        fork_server.suspend()
        for m, (_, turn) in enumerate(files):
            turn.touch()
            wait_for(lambda m=m: sum(c.status() == psutil.STATUS_ZOMBIE for c in children) == m + 1)
        fork_server.resume()
        heard = []
        deadline = time.monotonic() + PATIENCE_S
        while sum(isinstance(e, Exited) for e in heard) < 2:
            assert time.monotonic() < deadline
            heard += session.poll(0.1)
    assert {e.member: e.signal for e in heard if isinstance(e, Exited)} == {0: signal.SIGKILL, 1: signal.SIGKILL}
    said = {m: "".join(e.text for e in heard if isinstance(e, Output) and e.member == m) for m in (0, 1)}
    assert said == {0: "last words of 0\n", 1: "last words of 1\n"}


#: A fork server that always handles exits before output, as can happen when another child has just exited.
WORST_ORDER = """
import os, socket, sys, time
from weft.clusters.base import MemberSpec
from weft.clusters.message_pipe import Pipe
from weft.clusters.fork_server import ForkServer

ours, theirs = socket.socketpair()
server = ForkServer(Pipe(theirs))
launcher = Pipe(ours)
look = server.selector.select
server.selector.select = lambda timeout: sorted(look(timeout), key=lambda found: found[0].fileobj != server.wake_read)
for member in (0, 1):
    server._fork(MemberSpec(member, "worker", "builtins:print", {}))  # prints its seat and ends
time.sleep(0.5)
heard, deadline = [], time.monotonic() + 20
while sum(m["event"] == "exited" for m in heard) < 2 and time.monotonic() < deadline:
    server.serve_once(0.1)
    heard += launcher.read() if launcher.ready(0) else []
print(sorted((m["event"], m["member"]) for m in heard))
"""


def test_output_is_kept_if_the_exit_is_seen_first() -> None:
    done = subprocess.run([sys.executable, "-c", WORST_ORDER], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.strip() == "[('exited', 0), ('exited', 1), ('output', 0), ('output', 1)]"


@pytest.mark.parametrize(
    ("theirs", "then"),
    [({}, "1000"), ({"GOMP_SPINCOUNT": "5"}, "5"), ({"OMP_WAIT_POLICY": "ACTIVE"}, None)],
)
def test_openmp_spinning_is_limited_unless_the_user_configures_it(
    theirs: dict[str, str], then: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("GOMP_SPINCOUNT", "OMP_WAIT_POLICY"):
        monkeypatch.delenv(name, raising=False)
    for name, value in theirs.items():
        monkeypatch.setenv(name, value)
    with Local().open([]) as session:
        fork_server = psutil.Process(session.pid)
        wait_for(fork_server.environ)  # the environment reads as empty for a moment after exec
        found = fork_server.environ()
    assert found.get("GOMP_SPINCOUNT") == then
    assert found.get("OMP_WAIT_POLICY") == theirs.get("OMP_WAIT_POLICY")


def test_concurrent_first_callers_share_one_spawner_thread(monkeypatch) -> None:
    """A second executor would be discarded, and the exit of its thread would kill the ssh client that it started."""
    both_are_creating = threading.Barrier(2)

    def create_executor(*arguments):
        both_are_creating.wait(PATIENCE_S)
        return ThreadPoolExecutor(*arguments)

    monkeypatch.setattr(fork_server_client, "ThreadPoolExecutor", create_executor)
    unused_pid = -1
    with ThreadPoolExecutor(2) as callers:
        first, second = callers.map(fork_server_client.spawner_thread, [unused_pid] * 2)
    assert first is second
