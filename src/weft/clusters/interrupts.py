"""The launcher's handler of Ctrl-C and SIGTERM. ``ProcessMonitor`` passes the signals on to the processes."""

from __future__ import annotations

import signal
import threading
from types import FrameType
from typing import Any

from weft.errors import Interrupted


class Interrupts:
    """A context manager that catches Ctrl-C and SIGTERM, so that a run can save a checkpoint before it stops.

    It has no effect outside the main thread. SIGTERM is ignored after an earlier signal, because schedulers and wrapper
    scripts often send it more than once.

    Attributes:
        lasting: Whether to keep the signal handlers installed after the ``with`` block.
        pause_at: The fraction of the run after which to pause even without a signal, or None.
        once: Whether to count repeated signals as one. This is needed under torchrun, which forwards the Ctrl-C that
            the terminal has already sent.
        signal: The first signal that has arrived, or 0.
        over: Whether the run has ended, in which case signals must not interrupt the final report.
    """

    def __init__(self, lasting: bool = False, pause_at: float | None = None) -> None:
        self.lasting, self.pause_at = lasting, pause_at
        self.once = False
        self.count = 0
        self.training = False
        self.over = False
        self.signal = 0
        self._before: dict[int, Any] = {}

    def __enter__(self) -> Interrupts:
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGINT, signal.SIGTERM):
                self._before[number] = signal.signal(number, self._on_signal)
        return self

    def __exit__(self, *exc: object) -> None:
        if not self.lasting:
            for number, handler in self._before.items():
                signal.signal(number, handler)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGTERM and self.signal:
            return
        self.signal = self.signal or number
        self.count = 1 if self.once else self.count + 1
        if not self.training and not self.over:
            raise Interrupted("Stopped before training started. Nothing was lost.")
