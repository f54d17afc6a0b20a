"""A slow task, and an observer that acts on a run at chosen steps."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from tests.support.reference import Regression

from weft.report.exporters import SilentObserver


class Slow(Regression):
    """Takes long enough for snapshots. While ``marker`` exists, a worker dies on a local batch of ``fatal`` examples."""

    def __init__(self, marker: str = "", fatal: int = 0) -> None:
        super().__init__()
        self.marker, self.fatal = marker, fatal

    def loss(self, model, batch):
        time.sleep(0.01)
        if len(batch[0]) == self.fatal and Path(self.marker).exists():
            os.kill(os.getpid(), signal.SIGKILL)
        return super().loss(model, batch)


class AtSteps(SilentObserver):
    """Calls each action once, with this observer, as soon as the run has reported the action's step."""

    def __init__(self, actions):
        self.actions, self.pids, self.events = sorted(actions.items()), {}, []

    def on_event(self, event):
        self.events.append(event)
        if event.kind == "started":
            self.pids[event.member] = event.values["pid"]
        if event.kind == "ticks" and self.actions and event.step >= self.actions[0][0]:
            self.actions.pop(0)[1](self)

    def values(self, kind):
        return [event.values for event in self.events if event.kind == kind]


def send(number, member):
    return lambda watch: os.kill(watch.pids[member], number)
