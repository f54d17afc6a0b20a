"""Collectives that run in order on a background thread, so that they overlap with compute.

A link may be used by only one thread at a time. The background thread owns the link from a step's first collective
until ``join``, and exits after that.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from weft.comm.link import PIECE_BYTES, Link
from weft.comm.trace_spans import SECOND_THREAD

if TYPE_CHECKING:
    import torch


class OverlappedTime(NamedTuple):
    """The part of a step's communication time that overlapped with the caller's other work."""

    busy_s: float
    wait_s: float


class AsyncAllReduce:
    """A queue that runs one rank's collectives in a background thread.

    All ranks must queue the same buffers in the same order. The thread owns the buffers until ``join``.

    Args:
        is_pipelined: Whether an all-reduce starts before the earlier ones have finished. All ranks must then also call
            ``join`` at the same points, and each buffer must be a flat CPU tensor. ``submit`` cannot be used.
    """

    def __init__(self, link: Link, is_pipelined: bool = False) -> None:
        self.link = link
        self.is_pipelined = is_pipelined
        self._in_flight: list[Iterator[None]] = []  # the newest first
        self._queue: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None
        self._dropped = False
        self._background_s = 0.0

    def all_reduce(self, buffers: Sequence[torch.Tensor]) -> None:
        """Queue a sum over all ranks. Any error is raised by ``join``."""
        if not self.is_pipelined:
            self._put(lambda: self.link.all_reduce(buffers))
            return
        for buffer in buffers:
            for piece in buffer.split(PIECE_BYTES // buffer.element_size()):  # each needs as much temporary memory
                self._put(partial(self._advance, self.link.all_reduce_in_stages(piece)))

    def _advance(self, *new: Iterator[None]) -> None:
        """Run one stage of the ``new`` all-reduce, and then one of each that is in flight."""
        self._in_flight = [stages for stages in (*new, *self._in_flight) if next(stages, "done") is None]

    def _drain(self) -> None:
        while self._in_flight:
            self._advance()

    def submit(self, call: Callable[[], Sequence[torch.Tensor]]) -> list[torch.Tensor]:
        """Queue a function that uses the link, and return a list that holds its result after ``join``."""
        result: list[torch.Tensor] = []
        self._put(lambda: result.extend(call()))
        return result

    def _put(self, call: Callable[[], None]) -> None:
        if self._thread is None:
            traffic = self.link.traffic
            self._before = (traffic.busy_s, traffic.wait_s)
            self._background_s = 0.0
            self._thread = threading.Thread(target=self._run_queue, name=SECOND_THREAD, daemon=True)
            self._thread.start()
        self._queue.put(call)

    def join(self) -> OverlappedTime:
        """Wait for all queued all-reduces, and return how much of their time overlapped with the caller's work.

        If an all-reduce failed, its error is raised here. Otherwise the caller may use the link again.
        """
        begin = time.monotonic()
        if not self._end():
            return OverlappedTime(0.0, 0.0)
        if self._error is not None:
            raise self._error
        blocked_s = time.monotonic() - begin
        traffic = self.link.traffic
        hidden = max(0.0, 1 - blocked_s / self._background_s) if self._background_s else 0.0
        return OverlappedTime(hidden * (traffic.busy_s - self._before[0]), hidden * (traffic.wait_s - self._before[1]))

    def close(self) -> None:
        """Discard the queued all-reduces, and wait for the running one to finish or time out."""
        self._dropped = True
        self._end()

    def _end(self) -> bool:
        """Stop the thread. Return False if it was not running."""
        if self._thread is None:
            return False
        self._queue.put(self._drain)
        self._queue.put(None)
        self._thread.join()  # bounded, because every call has a timeout and none starts after a failure
        self._thread = None
        self._in_flight = []
        return True

    def _run_queue(self) -> None:
        while (call := self._queue.get()) is not None:
            if self._error is not None or self._dropped:
                continue
            begin = time.monotonic()
            try:
                call()
            except BaseException as error:  # re-raised in the caller's thread
                self._error = error
            self._background_s += time.monotonic() - begin
