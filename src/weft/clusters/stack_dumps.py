"""Collects the Python stacks of processes that may be stuck, without endangering those that are only slow.

faulthandler's signal handler reads frames without the GIL, and often crashes on those of a thread that is running
Python code. A process is therefore first asked to dump its stacks while it holds the GIL. If it does not answer, its
main thread is in native code, and faulthandler's handler dumps only that thread.
"""

from __future__ import annotations

import atexit
import faulthandler
import os
import signal
import threading
import time
from collections.abc import Mapping

from weft.machine.descriptors import wait_ready

# Schedulers and users' scripts use SIGUSR1 and SIGUSR2, so these are real-time signals.
ALL_STACKS = signal.SIGRTMAX - 1
MAIN_STACK = signal.SIGRTMAX
STACK_SIGNALS = (ALL_STACKS, MAIN_STACK)  # in the order in which to try them
ANSWER_S = 0.3  # the timeout for each of the two signals
QUIET_S = 0.05  # a dump counts as complete after this long without new output


def ignore_stack_requests() -> None:
    """Protect forked children until they call ``serve_stacks``."""
    for number in STACK_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def serve_stacks(fd: int) -> None:
    """Write this process's stacks to ``fd`` on request."""
    # Python removes both handlers while it shuts down, and a request must not kill the process then.
    ignore_stack_requests()
    atexit.register(signal.signal, ALL_STACKS, signal.SIG_IGN)

    faulthandler.register(MAIN_STACK, fd, all_threads=False)
    signal.signal(ALL_STACKS, lambda *_: faulthandler.dump_traceback(fd))
    signal.siginterrupt(ALL_STACKS, False)  # native code may not expect EINTR


def start_stack_thread(fd: int) -> None:
    """Answer from a new thread, which shows all stacks even while the main thread waits in native code."""

    def serve() -> None:
        while True:
            signal.sigwait({ALL_STACKS})
            faulthandler.dump_traceback(fd)

    signal.pthread_sigmask(signal.SIG_BLOCK, {ALL_STACKS})
    threading.Thread(target=serve, name="stack-dumps", daemon=True).start()


def collect_stacks(pids: Mapping[int, int]) -> dict[int, str]:
    """Return the stacks of the processes that respond, by PID. ``pids`` maps the read end of each pipe to a PID."""
    for fd in wait_ready(pids, 0):
        os.read(fd, 1 << 16)  # a late answer to the previous request

    stacks = dict.fromkeys(pids, b"")
    open_fds = set(pids)
    for number in STACK_SIGNALS:
        silent = [fd for fd in open_fds if not stacks[fd]]
        for fd in silent:
            os.kill(pids[fd], number)

        until = time.monotonic() + ANSWER_S
        while silent and open_fds and time.monotonic() < until:
            have_answered = all(stacks[fd] for fd in open_fds)
            ready = wait_ready(open_fds, QUIET_S if have_answered else until - time.monotonic())
            if not ready:
                break
            for fd in ready:
                data = os.read(fd, 1 << 16)
                stacks[fd] += data
                if not data:  # the process has exited
                    open_fds.remove(fd)
    return {pids[fd]: stack.decode(errors="replace") for fd, stack in stacks.items()}
