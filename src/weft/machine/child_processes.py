"""Helpers for child processes: ignoring SIGTERM, and generating background CPU load."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator

from weft.machine.linux import die_with_parent

SETTLE_S = 0.1  # time for the background processes to start computing


def survive_sigterm() -> None:
    """Make this process, its forks and their ``multiprocessing`` children ignore SIGTERM.

    Slurm and systemd signal every process of a job, but the workers must stay alive long enough to save a checkpoint.
    Programs started through ``subprocess`` keep the default behavior, because exec resets signal handlers.
    """
    from multiprocessing.popen_fork import Popen
    from multiprocessing.process import BaseProcess

    signal.signal(signal.SIGTERM, lambda *_: None)
    start = BaseProcess.start

    def start_with_sigterm_blocked(self: BaseProcess) -> None:
        # A DataLoader worker replaces our handler with a fatal one, but it keeps the inherited mask.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        try:
            start(self)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    BaseProcess.start = start_with_sigterm_blocked  # type: ignore[method-assign]
    Popen.terminate = Popen.kill  # type: ignore[method-assign]  # otherwise closing a Pool would hang


@contextlib.contextmanager
def background_load(count: int, work: Callable[[], object]) -> Iterator[None]:
    """Run ``work`` repeatedly in ``count`` forked processes for the duration of the block.

    This makes a measurement contend for memory, caches and clock speed as it would in a real run.
    """
    copies: list[int] = []
    here = os.getpid()
    try:
        for _ in range(count):
            if (pid := os.fork()) == 0:
                _run_until_killed(here, work)
            copies.append(pid)
        if copies:
            time.sleep(SETTLE_S)
        yield
    finally:
        for pid in copies:
            os.kill(pid, signal.SIGKILL)
        for pid in copies:
            os.waitpid(pid, 0)


def _run_until_killed(parent: int, work: Callable[[], object]) -> None:
    """Run ``work`` until killed. Never return, because the forked child must not resume the parent's code."""
    try:
        die_with_parent(parent)
        silence = os.open(os.devnull, os.O_WRONLY)
        os.dup2(silence, 1)
        os.dup2(silence, 2)
        while True:
            work()
    finally:
        os._exit(0)
