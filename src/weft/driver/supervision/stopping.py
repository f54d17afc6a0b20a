"""From Ctrl-C to the checkpoint: signals are counted, all processes are asked to stop and save, and ended if they do not.

The workers then agree on a step (``patterns/training/gradient_mean``), their loop ends at its safe point, and ``runtime/main`` saves.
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

STOP_S = 30.0  # of silence beyond the deadline, while processes are on their way to where they stop and save


class Interrupts:
    """Counts Ctrl-C and SIGTERM while it is entered (in the main thread; elsewhere Python gives no signals).

    ``lasting``: and goes on to do so, for a program that has nothing else to do but to say how it ended. ``once``: a second
    signal counts for nothing: torchrun passes on what the terminal has sent us already, and ends us itself in time.
    ``over``: the run has ended, and what is left is to say how: no signal cuts that short. ``pause_at``: the part of its steps
    after which the run stops without a signal.

    SIGTERM counts only as the first signal. Schedulers and wrappers repeat it, and send SIGKILL when time is up.
    """

    def __init__(self, lasting: bool = False, pause_at: float | None = None) -> None:
        self.lasting, self.pause_at = lasting, pause_at
        self.once = False
        self.count = 0
        self.training = False
        self.over = False
        self._signaled = False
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
        if number == signal.SIGTERM and self._signaled:
            return
        self._signaled = True
        self.count = 1 if self.once else self.count + 1
        if not self.training and not self.over:
            raise Interrupted("stopped before training began: nothing was lost.")


def pause_step(part: float | None, prepared: Prepared, done: int) -> int:
    """The step nearest to this part of a run, after step ``done``, at which a pause changes nothing; 0: there is none."""
    every = prepared.pattern.recovery.pause_period(prepared.facts, prepared.config) or prepared.save_every
    if part is None or not every:
        return 0
    step = every * max(round(part * prepared.total_steps / every), done // every + 1)
    return step if step < prepared.total_steps else 0


class StopRequest:
    """Asks the processes of one attempt to stop, once the user wants it."""

    def __init__(self, interrupts: Interrupts, session: Session, log: RunLog, deadline_s: float) -> None:
        self.interrupts, self.session, self.log = interrupts, session, log
        self.patience_s = deadline_s + STOP_S
        self._sent_s = math.inf

    def send_if_wanted(self) -> None:
        """After the first signal: all stop at the next step where they can, and save."""
        if not self.interrupts.count or self._sent_s < math.inf:
            return
        self._sent_s = time.monotonic()
        again = "" if self.interrupts.once else "; Ctrl-C again stops at once"
        self.log.tell("warning", text=f"stopping at the next step where all can, and saving{again}")
        self.session.request_stop()

    def is_over(self, heard_s: float) -> bool:
        """Whether the processes are ended at once: after a second signal, or if they have been silent for too long.
        ``heard_s``: when one of them last spoke."""
        silent_s = time.monotonic() - max(self._sent_s, heard_s)
        return self.interrupts.count > 1 or silent_s > self.patience_s
