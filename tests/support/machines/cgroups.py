"""A mock cgroup, in which a process can die as if the kernel had killed it for a lack of memory."""

from __future__ import annotations

import fcntl
import os
import signal
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pytest

VARIABLE = "MOCK_CGROUP_ROOT"
SITECUSTOMIZE = """
import os
import runpy
from functools import partial
from pathlib import Path

# Python imports only the first sitecustomize, and the GPU simulator has one too.
for folder in os.environ["PYTHONPATH"].split(os.pathsep):
    if Path(folder).name == "simulated_cuda":
        runpy.run_path(f"{folder}/sitecustomize.py")

from weft.machine import resource_limits

resource_limits.oom_kill_count = partial(resource_limits.oom_kill_count, Path(__file__).parent)
"""


def use_mock_cgroup(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the Python processes that start from now on read their counter of kills from files under ``folder``."""
    root = folder / "mock_cgroup"
    files = {
        "proc/self/cgroup": "0::/\n",
        "proc/self/mountinfo": "1 0 0:1 / /groups rw - cgroup2 none rw\n",
        "groups/memory.events": "oom_kill 3\n",  # earlier kills must not count
        "sitecustomize.py": SITECUSTOMIZE,
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    monkeypatch.setenv(VARIABLE, str(root))
    monkeypatch.setenv("PYTHONPATH", str(root), prepend=os.pathsep)


def count_oom_kill() -> None:
    """Raise the mock counter by one."""
    with Path(os.environ[VARIABLE], "groups/memory.events").open("r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # several workers may die at once
        count = int(file.read().split()[1])
        file.seek(0)
        file.write(f"oom_kill {count + 1}\n")


def die_of_oom() -> None:
    """Count a kill and then kill this process, in the same order as the kernel."""
    count_oom_kill()
    os.kill(os.getpid(), signal.SIGKILL)
