"""Helpers for child processes: stop signals, killing, and generating background CPU load."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import psutil

from weft.machine.linux import die_with_parent

SETTLE_S = 0.1  # time for the background processes to start computing
STOP_SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)  # each makes a run save and stop


def handle_stop_signals(handler: Any) -> dict[int, Any]:
    """Set the handler of the stop signals, and return the previous ones. Under nohup, SIGHUP stays ignored."""
    return {
        number: signal.signal(number, handler)
        for number in STOP_SIGNALS
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN
    }


def kill_trees(pids: Iterable[int]) -> None:
    """Kill these processes and all their descendants."""
    for pid in pids:
        with contextlib.suppress(psutil.Error):
            root = psutil.Process(pid)
            for process in (root, *root.children(recursive=True)):
                with contextlib.suppress(psutil.Error):
                    process.kill()


def survive_sigterm() -> None:
    """Make this process, its forks and their ``multiprocessing`` children ignore SIGTERM and the other stop signals.

    Slurm and systemd signal every process of a job, but the workers must stay alive long enough to save a checkpoint.
    Programs started through ``subprocess`` keep the default behavior, because exec resets signal handlers.
    """
    handle_stop_signals(lambda *_: None)
    shield_children()


def shield_children() -> None:
    """Make the ``multiprocessing`` children that this process starts from now on ignore the stop signals."""
    from multiprocessing.popen_fork import Popen
    from multiprocessing.process import BaseProcess

    start = BaseProcess.start

    def start_with_sigterm_blocked(self: BaseProcess) -> None:
        # A DataLoader worker replaces our handler with a fatal one, but it keeps the inherited mask.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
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
