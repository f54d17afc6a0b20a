"""The phases of a run's start, from the launch to the end of the first step.

Each process announces a phase when it begins. The launcher adds the time, so the hosts need no common clock.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypedDict

LAUNCHER = "launcher"

_timeline: ContextVar[StartTimeline | None] = ContextVar("start_timeline", default=None)
_announce: ContextVar[Callable[[str], None] | None] = ContextVar("start_listener", default=None)


class StartPhase(TypedDict):
    """One phase of one process. The times are seconds since the launch."""

    process: str
    phase: str
    begin_s: float
    end_s: float


class StartTimeline:
    """The launcher's record. A process is in one phase at a time, and a new phase ends its previous one."""

    def __init__(self) -> None:
        self.phases: list[StartPhase] = []
        self._launched = time.monotonic()
        self._open: dict[str, StartPhase] = {}
        self._is_finished = False

    def add(self, process: str, phase: str) -> None:
        """Record that ``process`` begins ``phase``. An empty one only ends the previous phase."""
        now_s = round(time.monotonic() - self._launched, 3)
        if previous := self._open.pop(process, None):
            previous["end_s"] = now_s
        if phase and not self._is_finished:
            self._open[process] = StartPhase(process=process, phase=phase, begin_s=now_s, end_s=now_s)
            self.phases.append(self._open[process])

    def finish(self) -> None:
        for process in list(self._open):
            self.add(process, "")
        self._is_finished = True


def mark_start(phase: str) -> None:
    """Announce that this process begins ``phase``, or with "" that it only waits for other processes."""
    announce = _announce.get()
    if announce is not None:
        announce(phase)


def record_phase(process: str, phase: str) -> None:
    """Record another process's announcement in the launcher."""
    timeline = _timeline.get()
    if timeline is not None:
        timeline.add(process, phase)


def finish_timeline() -> list[StartPhase]:
    """End the launcher's record, and return it."""
    timeline = _timeline.get()
    if timeline is None:
        return []
    timeline.finish()
    return timeline.phases


@contextmanager
def recording_start() -> Iterator[None]:
    """Make this thread the launcher of a new timeline."""
    token = _timeline.set(StartTimeline())
    try:
        with _announcing(lambda phase: record_phase(LAUNCHER, phase)):
            yield
    finally:
        _timeline.reset(token)


@contextmanager
def sending_start(send: Callable[[dict[str, Any]], None]) -> Iterator[None]:
    """Pass this thread's announcements to ``send``, as messages for the launcher."""
    with _announcing(lambda phase: send({"start_phase": phase})):
        yield


@contextmanager
def _announcing(announce: Callable[[str], None]) -> Iterator[None]:
    token = _announce.set(announce)
    try:
        yield
    finally:
        _announce.reset(token)
