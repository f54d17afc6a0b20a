"""A thread that tells the launcher's watchdog what this process is doing."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable

import torch

from weft.clusters.agents.host_store import HostStore
from weft.clusters.base import Activity, ProcessHandle
from weft.clusters.message_pipe import Closed
from weft.comm.grace_period import EXTEND, GRACE, TICK_S
from weft.comm.nccl_progress import RECORDER
from weft.machine.linux import tcp_bytes, thread_usage
from weft.report.intervals import BEATS
from weft.utils.tracebacks import PACKAGE

#: Less than this is the noise of polling loops and keep-alive messages. The kernel counts CPU time in steps of 0.01 s.
MIN_CPU_SHARE = 0.02
MIN_CPU_S = 0.015
MIN_BYTES_PER_S = 4096

#: The first operation of an NCCL group waits for the other ranks inside torch, before the flight recorder sees it.
COMMUNICATION = (
    f"{PACKAGE}/comm/",
    f"{torch.__path__[0]}/distributed/distributed_c10d.py",
    f"{torch.__path__[0]}/distributed/_functional_collectives.py",
)
STORAGE = (f"{PACKAGE}/storage/", f"{PACKAGE}/resilience/checkpoint", f"{PACKAGE}/clusters/gateway.py")


class Heartbeat(threading.Thread):
    """Reports an ``Activity`` at regular intervals, and measures it only while ``step()`` and the calls stand still.

    It reads the threads' stacks, the kernel's counters and NCCL's flight recorder, so that neither the transports nor
    the task report anything.
    """

    def __init__(self, handle: ProcessHandle, deadline_s: float, step: Callable[[], int]) -> None:
        super().__init__(name="heartbeat", daemon=True)
        self.handle = handle
        self.deadline_s = deadline_s
        self.interval_s = max(TICK_S, deadline_s / BEATS)
        self.step = step
        self._position: object = None
        self._nccl_status: dict[str, object] = {}
        self._nccl_pending = ""
        self._usage: dict[int, tuple[float, int]] = {}
        self._bytes: dict[int, int] = {}
        self._main_clock = time.pthread_getcpuclockid(threading.get_ident())
        self._main_cpu_s = 0.0
        signal.signal(EXTEND, lambda *_: GRACE.extend(deadline_s))

    def run(self) -> None:
        with contextlib.suppress(Closed):
            while True:
                activity = self.measure()
                self.handle.send({"activity": activity, "nccl": self._nccl_pending, "step": self.step()})
                for _ in range(round(self.interval_s / TICK_S)):
                    time.sleep(TICK_S)
                    GRACE.tick(self.deadline_s)

    def _has_advanced(self) -> bool:
        position = (self.step(), self.handle.last_call)
        if position != self._position:
            self._position = position
            return True
        old_status = self._nccl_status
        self._nccl_status = RECORDER.read(with_entries=False).pg_status
        return self._nccl_status != old_status

    def measure(self) -> Activity:
        if self._has_advanced():
            self._usage = {}
            self._nccl_pending = ""
            return "advancing"

        self._nccl_pending = RECORDER.read(with_entries=True).pending
        usage = thread_usage(os.getpid())
        transferred = tcp_bytes() | {-1: HostStore.received_bytes}  # which this host's keeper fetches
        old_usage = self._usage or usage
        old_bytes = self._bytes if self._usage else transferred
        self._usage = usage
        self._bytes = transferred
        old_main_cpu_s = self._main_cpu_s
        self._main_cpu_s = time.clock_gettime(self._main_clock)
        if any(
            count - old_bytes.get(name, 0) > MIN_BYTES_PER_S * self.interval_s for name, count in transferred.items()
        ):
            return "transferring"
        if self._nccl_pending or any(is_inside(ident, COMMUNICATION) for ident in training_threads()):
            return "waiting"
        if is_inside(threading.main_thread().ident, STORAGE):
            return "saving"

        # The kernel's I/O counters omit sockets. Pings also reach a stuck process, but do not wake its main thread.
        if transferred != old_bytes and self._main_cpu_s > old_main_cpu_s:
            return "busy"

        polling = {
            each.native_id for each in threading.enumerate() if each is self or is_inside(each.ident, COMMUNICATION)
        }
        for thread in usage.keys() - polling:
            cpu_s, io = usage[thread]
            old_cpu_s, old_io = old_usage.get(thread, (0, 0))
            if io > old_io or cpu_s - old_cpu_s > max(MIN_CPU_S, MIN_CPU_SHARE * self.interval_s):
                return "busy"
        return "idle"


def training_threads() -> set[int]:
    """Return the identifiers of the main thread and of native threads, on which autograd runs a GPU's backward pass."""
    helpers = {
        each.ident
        for each in threading.enumerate()
        if each is not threading.main_thread() and not each.name.startswith("Dummy-")  # Python's name for a native one
    }
    return sys._current_frames().keys() - helpers


def is_inside(ident: int | None, paths: str | tuple[str, ...]) -> bool:
    """Return True if the thread's stack has a frame whose file name starts with one of ``paths``."""
    top = sys._current_frames().get(ident or 0)
    return top is not None and any(frame.f_code.co_filename.startswith(paths) for frame, _ in traceback.walk_stack(top))
