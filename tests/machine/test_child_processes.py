"""The processes of ``background_load`` run during a measurement, and always exit afterwards."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from weft.machine.child_processes import background_load


def is_gone(pid: int, within_s: float = 5.0) -> bool:
    until = time.monotonic() + within_s
    while time.monotonic() < until:
        try:
            if Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z":
                return True
        except OSError:
            return True
        time.sleep(0.01)
    return False


SCRIPT = """
import os, sys, time
from weft.machine.child_processes import background_load
marks = sys.argv[1]
def work():
    with open(f"{marks}/{os.getpid()}", "a") as file:
        file.write("x")
    time.sleep(0.01)
    print("nobody shall read this")
with background_load(int(sys.argv[2]), work):
    until = time.monotonic() + 30
    while time.monotonic() < until and sum(m.stat().st_size > 1 for m in os.scandir(marks)) < int(sys.argv[2]):
        time.sleep(0.01)
    time.sleep(0.1)  # one too many would show itself
    print("beside", len(os.listdir(marks)), flush=True)
    exec(sys.argv[3])
print("alone", flush=True)
"""


def run(marks: Path, count: int, then: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", SCRIPT, str(marks), str(count), then]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.multiprocess
def test_load_processes_run_inside_the_context_and_then_exit(tmp_path: Path) -> None:
    found = run(tmp_path, 3, "pass")
    assert found.stdout.splitlines() == ["beside 3", "alone"], found.stderr
    assert all(is_gone(int(path.name)) for path in tmp_path.iterdir())
    assert all(len(path.read_text()) > 1 for path in tmp_path.iterdir()), "over and over"


@pytest.mark.multiprocess
@pytest.mark.parametrize("then", ["raise SystemExit(3)", "os.kill(os.getpid(), 9)"])
def test_load_processes_exit_with_their_parent(tmp_path: Path, then: str) -> None:
    found = run(tmp_path, 2, then)
    assert found.returncode in (3, -signal.SIGKILL)
    assert len(list(tmp_path.iterdir())) == 2
    assert all(is_gone(int(path.name)) for path in tmp_path.iterdir())


@pytest.mark.multiprocess
def test_error_in_a_load_process_does_not_affect_the_parent(tmp_path: Path) -> None:
    """The child exits on the error, and does not go on to run the parent's code a second time."""
    code = "from weft.machine.child_processes import background_load\nwith background_load(2, lambda: 1 / 0):\n    print('once', flush=True)\nprint('end', flush=True)"
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert found.stdout.splitlines() == ["once", "end"]
    assert found.returncode == 0


def test_zero_load_processes_do_not_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fork", lambda: pytest.fail("forked"))
    with background_load(0, lambda: None):
        pass
