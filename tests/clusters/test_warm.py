"""Runs in ``weft.warm()`` share a fork server, and nothing else."""

from __future__ import annotations

import multiprocessing
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
import torch

import weft
from weft.clusters import local
from weft.clusters.base import Exited, LinkSpec, MemberSpec, Message, ProcessHandle, Session
from weft.clusters.local import Local
from weft.finished_run.difference import final_parameters

PATIENCE_S = 90.0  # to import torch takes a busy machine half a minute


@pytest.fixture(autouse=True)
def anew() -> Iterator[None]:
    """Nest a ``warm`` in the session-wide one, so that it starts without idle fork servers."""
    with weft.warm():
        yield


def tell(handle: ProcessHandle) -> None:
    handle.send({"variable": os.environ.get("WEFT_TEST_VARIABLE", ""), "directory": os.getcwd(), "path": sys.path})


def leave_a_sleeper(handle: ProcessHandle) -> None:
    handle.send({"sleeper": subprocess.Popen(["sleep", "60"]).pid})


def linger(handle: ProcessHandle) -> None:
    handle.send({"here": os.getpid()})
    time.sleep(60)


def told(
    session: Session, member: str | MemberSpec = "tell", links: list[LinkSpec] | None = None, *, whole: bool = True
) -> dict:
    """Start a member and return its messages once it exits, or its first message if ``whole`` is False."""
    spec = MemberSpec(0, "worker", f"{__name__}:{member}", {}) if isinstance(member, str) else member
    session.start([spec], links or [])
    said: dict = {}
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        for event in session.poll(0.1):
            if isinstance(event, Message):
                said |= event.data
                if not whole:
                    return said
            if isinstance(event, Exited):
                assert not event.failed, event.error
                return said
    raise AssertionError("it did not end")


def fork_server_pid() -> int:
    with Local().open([]) as session:
        told(session)
        return session.pid


def is_gone(pid: int) -> bool:
    deadline = time.monotonic() + PATIENCE_S
    while psutil.pid_exists(pid) and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
        if time.monotonic() > deadline:
            return False
        time.sleep(0.01)
    return True


@pytest.mark.multiprocess
def test_runs_share_a_fork_server_until_warm_exits() -> None:
    with weft.warm():
        first = fork_server_pid()
        assert [fork_server_pid() for _ in range(3)] == [first] * 3
        with Local().open([]) as session:
            assert session.pid == first
            session.close()
            session.close()
            assert psutil.pid_exists(first), "closing twice gives back once"
    assert is_gone(first)
    with local.Local().open([]) as session:
        assert session.pid != first


def say_who_imported(handle: ProcessHandle) -> None:
    import heavy  # type: ignore[import-not-found]

    handle.send({"pid": heavy.PID, "own": os.getpid()})


@pytest.mark.multiprocess
@pytest.mark.parametrize("asked", ["by the user", "for a member"])
def test_preloaded_module_is_imported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, asked: str) -> None:
    (tmp_path / "heavy.py").write_text("import os\nPID = os.getpid()\n")
    monkeypatch.syspath_prepend(tmp_path)
    imports = ("heavy", "none_such") if asked == "for a member" else ()
    spec = MemberSpec(0, "worker", f"{__name__}:say_who_imported", {}, imports=imports)
    with weft.warm(preload=["heavy"] if asked == "by the user" else []):
        fork_server_pid()  # the first member does not wait for the preloading to finish
        with Local().open([]) as session:
            said = told(session, spec)
            assert said["pid"] == session.pid != said["own"]


@pytest.mark.parametrize("module", ["heavvy", "json.heavy", "heavy.part", "json.decoder.part", ".heavy", ""])
def test_unknown_preload_module_is_rejected(module: str) -> None:
    with pytest.raises(weft.WeftError, match=re.escape(repr(module))), weft.warm(preload=["json.decoder", module]):
        pass


def test_preload_rejects_a_plain_string() -> None:
    with pytest.raises(weft.WeftError, match=r"preload=\['json'\]"), weft.warm(preload="json"):
        pass


@pytest.mark.multiprocess
def test_without_warm_a_session_stops_its_fork_server(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(local, "POOLS", [])
        assert is_gone(fork_server_pid())


@pytest.mark.multiprocess
def test_an_environment_that_changed_is_seen(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    first = fork_server_pid()
    monkeypatch.setenv("WEFT_TEST_VARIABLE", "seen")
    with Local().open([]) as session:
        assert told(session)["variable"] == "seen"
        second = session.pid
    assert second != first
    monkeypatch.chdir(tmp_path)
    with Local().open([]) as session:
        assert told(session)["directory"] == str(tmp_path)
        assert session.pid == second, "that it can be told"
    monkeypatch.syspath_prepend("/nowhere/at/all")
    with Local().open([]) as session:
        assert told(session)["path"][0] == "/nowhere/at/all"
        assert session.pid == second


@pytest.mark.multiprocess
def test_each_environment_keeps_its_server_until_it_is_the_least_recently_used(monkeypatch: pytest.MonkeyPatch) -> None:
    def server_for(value: str) -> int:
        monkeypatch.setenv("WEFT_TEST_VARIABLE", value)
        with Local().open([]) as session:
            assert told(session)["variable"] == value
            return session.pid

    monkeypatch.setattr(local, "MOST_IDLE", 2)
    with weft.warm():
        first = server_for("a")
        second = server_for("b")
        assert server_for("a") == first
        third = server_for("c")
        assert is_gone(second)
        assert server_for("a") == first
    assert is_gone(first)
    assert is_gone(third)


@pytest.mark.multiprocess
def test_subprocesses_end_with_their_worker() -> None:
    with Local().open([]) as session:
        assert is_gone(told(session, "leave_a_sleeper")["sleeper"])


@pytest.mark.multiprocess
def test_closing_a_session_kills_running_workers() -> None:
    with Local().open([]) as session:
        member, pid = told(session, "linger", whole=False)["here"], session.pid
    assert is_gone(member)
    assert is_gone(pid)


@pytest.mark.multiprocess
def test_killed_or_frozen_idle_fork_server_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    first = fork_server_pid()
    os.kill(first, signal.SIGKILL)
    assert is_gone(first)
    second = fork_server_pid()
    assert second != first
    monkeypatch.setattr("weft.clusters.fork_server_client.REST_S", 0.2)
    with Local().open([]) as session:
        assert session.pid == second
        told(session)
        os.kill(second, signal.SIGSTOP)
    assert is_gone(second)
    assert fork_server_pid() != second


@pytest.mark.multiprocess
def test_concurrent_sessions_get_own_servers_and_few_stay_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local, "MOST_IDLE", 1)
    with weft.warm():
        with Local().open([]) as one, Local().open([]) as other:
            assert told(one)["directory"] == told(other)["directory"]
        assert fork_server_pid() == one.pid != other.pid  # it was released last
        assert is_gone(other.pid)


@pytest.mark.multiprocess
def test_fork_server_outlives_its_thread_and_a_session_outlives_warm() -> None:
    with weft.warm():
        with ThreadPoolExecutor(1) as thread:
            first = thread.submit(fork_server_pid).result(PATIENCE_S)
        assert fork_server_pid() == first
        under_way = Local().open([])
    with under_way:
        assert told(under_way)
    assert is_gone(first)


@pytest.mark.multiprocess
def test_idle_fork_server_leaks_no_sockets_or_descriptors() -> None:
    held = []
    for _ in range(3):
        with Local().open([]) as session:
            told(session, links=[LinkSpec("tcp", 1, 5.0), LinkSpec("shm", 1, 5.0, nbytes=1 << 20, group="other")])
            pid = session.pid
        process = psutil.Process(pid)
        assert process.net_connections("tcp") == []
        held.append(process.num_fds())
    assert held == held[:1] * 3


def in_a_fork(answer) -> None:
    answer.put(fork_server_pid())


@pytest.mark.multiprocess
def test_forked_process_gets_its_own_fork_server() -> None:
    """The child inherits the socket, but the fork server could not tell two clients on one socket apart."""
    first = fork_server_pid()
    fork = multiprocessing.get_context("fork")
    answer = fork.SimpleQueue()
    child = fork.Process(target=in_a_fork, args=(answer,))
    child.start()
    child.join(PATIENCE_S)
    assert child.exitcode == 0
    assert answer.get() != first
    assert fork_server_pid() == first


@pytest.mark.multiprocess
def test_warm_runs_equal_cold_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(name: str) -> dict[str, torch.Tensor]:
        weft.run("digits-mlp", workers=2, steps=20, run_dir=tmp_path / name)
        return final_parameters(tmp_path / name)

    with monkeypatch.context() as patch:
        patch.setattr(local, "POOLS", [])
        outside = run("outside")
    for name in ("first", "second"):
        inside = run(name)
        assert all(torch.equal(inside[k], outside[k]) for k in outside)
