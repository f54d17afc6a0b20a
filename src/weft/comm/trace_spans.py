"""Recording of timed spans, which each process writes to its own files in batches.

Times are CLOCK_MONOTONIC, which all processes of a host share. To bound disk usage, each process keeps only its first
trace file and its two most recent ones. report/trace.py merges the files of all processes into one timeline.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from weft.machine.linux import boot_id

#: The clock of all spans. On Linux, it equals time.monotonic and is shared by all processes of a host.
clock = time.perf_counter

SEGMENT = 250_000  # spans per file, about 10 MB
SECOND_THREAD = "weft-exchange"  # name of the background communication thread
BESIDE = "beside: "  # prefix of the names of that thread's spans
BATCH = 256  # maximum number of spans buffered in memory
FLUSH_S = 0.2


class Clock(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The information needed to align one process's clock with the others in a trace.

    Attributes:
        boot: Boot ID of the host. Processes with the same ID share a clock.
        wall_minus_clock_s: Wall-clock time minus this clock's time.
        over: Boot ID of the reference host.
        offset_s: This clock minus the reference host's clock, or None if it was not measured.
        error_s: Error bound of that offset.
    """

    boot: str
    wall_minus_clock_s: float
    over: str = ""
    offset_s: float | None = None
    error_s: float = 0.0


class TraceHeader(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The first line of each trace file. Every later line is a list of (name, begin, end, step)."""

    role: str
    member: int
    pid: int
    segment: int
    clock: Clock


Span = tuple[str, float, float, int]


def local_clock() -> Clock:
    """Return a ``Clock`` for this host. Containers on one host get the same boot ID, because they share the clock."""
    return Clock(boot=boot_id(), wall_minus_clock_s=time.time() - clock())


def clock_offset(own: Sequence[tuple[float, float]], theirs: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Estimate how far this process's clock is ahead of another's, and return the offset and its error bound.

    ``own`` and ``theirs`` hold the times at which each process entered and left the same barriers. Neither process can
    leave a barrier before both have entered, so each barrier bounds the offset from both sides. The result is the
    midpoint and half width of the intersection of these intervals (Marzullo 1984). If clock drift leaves the
    intersection empty, the gap between the bounds is used instead.
    """
    if not own or len(own) != len(theirs):
        raise ValueError(
            f"Cannot estimate the clock offset: len(own) is {len(own)} and len(theirs) is {len(theirs)}. Both must "
            "list the same barriers, and at least one is required."
        )
    low = max(mine[0] - other[1] for mine, other in zip(own, theirs))
    high = min(mine[1] - other[0] for mine, other in zip(own, theirs))
    return (low + high) / 2, abs(high - low) / 2


class Spans:
    """A recorder that writes one process's timed spans to trace files.

    Each span is labeled with the current value of ``step``. If a write fails, recording stops and ``on_error`` is
    called once with a message.
    """

    def __init__(
        self,
        folder: Path,
        role: str,
        member: int,
        own_clock: Clock,
        on_error: Callable[[str], None] = lambda text: None,
        segment: int = SEGMENT,
    ) -> None:
        self.step = 0
        self._lock = threading.Lock()
        self._role = role
        self._member = member
        self._clock = own_clock
        self._on_error = on_error
        self._segment_size = segment
        self._stem = f"{role}-{member}.{time.time_ns()}"
        self._folder = folder
        self._batch: list[Span] = []
        self._number = -1
        self._written = segment
        self._file: Any = None
        self._flushed = clock()
        self._encode = msgspec.json.Encoder().encode

    def add(self, name: str, begin: float, end: float) -> None:
        if threading.current_thread().name == SECOND_THREAD:
            name = BESIDE + name
        with self._lock:
            self._batch.append((name, begin, end, self.step))
            if len(self._batch) >= BATCH or end - self._flushed > FLUSH_S:
                self._flushed = end
                self._flush()

    def flush(self) -> None:
        """Write the buffered spans, so that they survive if the process is killed."""
        with self._lock:
            self._flush()

    def _flush(self) -> None:
        batch = self._batch
        self._batch = []
        if not batch or self._number == -2:
            return
        try:
            if self._written >= self._segment_size:
                self._next_segment()
            self._file.write(self._encode(batch) + b"\n")
            self._written += len(batch)
        except OSError as error:  # a full disk stops the trace, but not training
            self._number = -2
            self._on_error(
                f"Tracing of {self._role} {self._member} stopped because the trace cannot be written "
                f"({error.strerror})."
            )

    def _next_segment(self) -> None:
        if self._file is not None:
            self._file.close()
        self._number = self._number + 1
        self._written = 0
        self._folder.mkdir(exist_ok=True)
        self._file = self._path(self._number).open("xb", buffering=0)
        header = TraceHeader(
            role=self._role, member=self._member, pid=os.getpid(), segment=self._number, clock=self._clock
        )
        self._file.write(self._encode(header) + b"\n")
        if self._number >= 3:
            self._path(self._number - 2).unlink(missing_ok=True)

    def _path(self, number: int) -> Path:
        return self._folder / f"{self._stem}.{number:06d}.jsonl"

    @contextmanager
    def span(self, name: str) -> Iterator[None]:
        begin = clock()
        try:
            yield
        finally:
            self.add(name, begin, clock())

    def close(self) -> None:
        self.flush()
        if self._file is not None:
            self._file.close()
            self._file = None
            self._number = -2
