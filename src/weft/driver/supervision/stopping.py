"""Graceful shutdown: count signals, ask all processes to save and stop, and kill them if they do not.

The workers agree on a step (``patterns/training/gradient_mean``) and leave the training loop at its next safe point.
``runtime/main`` then saves the checkpoint.
"""

from __future__ import annotations

import math
import signal
import threading
import time
from types import FrameType
from typing import Any

from weft.clusters.base import Session
from weft.driver.planning.prepare import Prepared
from weft.driver.supervision.run_log import RunLog
from weft.errors import Interrupted

STOP_S = 30.0  # how long stopping processes may stay silent, in addition to the run's timeout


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


def pause_step(part: float | None, prepared: Prepared, done: int) -> int:
    """Return the step at which to pause the run, or 0 if it should not pause.

    The requested point is rounded to a step at which the pattern can pause without affecting training.

    Args:
        part: The fraction of the run after which to pause, or None for no pause.
        done: The number of steps already completed. The pause always comes after this step.
    """
    every = prepared.pattern.recovery.pause_period(prepared.facts, prepared.config) or prepared.saving.every
    if part is None or not every:
        return 0
    step = every * max(round(part * prepared.total_steps / every), done // every + 1)
    return step if step < prepared.total_steps else 0


class StopRequest:
    """Asks the processes to save and stop after the user's first signal, and decides when to kill them instead."""

    def __init__(self, interrupts: Interrupts, session: Session, log: RunLog, deadline_s: float) -> None:
        self.interrupts, self.session, self.log = interrupts, session, log
        self.patience_s = deadline_s + STOP_S
        self._sent_s = math.inf

    def send_if_wanted(self) -> None:
        """Ask all processes to save and stop, if a signal has arrived and they have not been asked yet."""
        if not self.interrupts.count or self._sent_s < math.inf:
            return
        self._sent_s = time.monotonic()
        again = "" if self.interrupts.once else " Press Ctrl-C again to stop immediately."
        self.log.tell("warning", text=f"Stopping at the next safe step and saving a checkpoint.{again}")
        self.session.request_stop()

    def is_over(self, heard_s: float) -> bool:
        """Return True if the processes should be killed, after a second signal or a long silence.

        ``heard_s`` is the time of the last message from any process.
        """
        silent_s = time.monotonic() - max(self._sent_s, heard_s)
        return self.interrupts.count > 1 or silent_s > self.patience_s
