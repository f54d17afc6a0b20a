"""The launcher's handler of Ctrl-C and the stop signals. ``ProcessMonitor`` passes them on to the processes."""

from __future__ import annotations

import signal
import threading
from types import FrameType
from typing import Any

from weft.errors import Interrupted
from weft.machine.child_processes import handle_stop_signals
from weft.utils.lossy_output import drop_unwritable_output


class Interrupts:
    """A context manager that catches Ctrl-C and ``STOP_SIGNALS``, so that a run can save a checkpoint before it stops.

    It catches none outside the main thread. Only Ctrl-C counts after an earlier signal, because schedulers and wrapper
    scripts often send theirs more than once. Output that cannot be written is dropped in the meantime.

    Attributes:
        lasting: Whether to keep the signal handlers installed after the ``with`` block.
        pause_at: The fraction of the run after which to pause even without a signal, or None.
        once: Whether to count repeated signals as one. This is needed under torchrun, which forwards the Ctrl-C that
            the terminal has already sent.
        signal: The first signal that has arrived, or 0.
        over: Whether the run has ended, in which case signals must not interrupt the final report.
    """

    def __init__(self, lasting: bool = False, pause_at: float | None = None) -> None:
        self.lasting = lasting
        self.pause_at = pause_at
        self.once = False
        self.count = 0
        self.training = False
        self.over = False
        self.signal = 0
        self._before: dict[int, Any] = {}

    def __enter__(self) -> Interrupts:
        self._lossy_output = drop_unwritable_output()
        if threading.current_thread() is threading.main_thread():
            self._before = handle_stop_signals(self._on_signal)
            for number, handler in self._before.items():  # a program keeps its own handlers, except for SIGTERM
                if number != signal.SIGTERM and callable(handler) and not str(handler.__module__).startswith("weft."):
                    signal.signal(number, handler)
            self._before[signal.SIGINT] = signal.signal(signal.SIGINT, self._on_signal)
        return self

    def catch(self, number: int) -> None:
        """Also catch the signal ``number``, until the end of the ``with`` block."""
        if self._before:
            self._before[number] = signal.signal(number, self._on_signal)

    def __exit__(self, *exc: object) -> None:
        if not self.lasting:
            self._lossy_output.close()
            for number, handler in self._before.items():
                signal.signal(number, handler)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if number != signal.SIGINT and self.signal:
            return
        self.signal = self.signal or number
        self.count = 1 if self.once else self.count + 1
        if not self.training and not self.over:
            raise Interrupted("Stopped before training started. Nothing was lost.")
