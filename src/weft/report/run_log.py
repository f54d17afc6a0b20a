"""Writes a run's events and worker output to the run folder, and forwards them to the observer."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import msgspec

from weft.errors import remedy_for
from weft.events import GROUP, Event, EventLog, LossAggregator, read_recent_events
from weft.plan import Plan
from weft.report.event_merging import BOUNDARIES, FREQUENT, ORDERED, merge
from weft.report.exporters import Observer
from weft.report.intervals import MANY_WORKERS
from weft.report.logged_values import LoggedValues
from weft.report.loss_trend import Window
from weft.report.summary import MAX_WARNINGS
from weft.report.totals import RunTotals
from weft.report.worker_group import WorkerGroup
from weft.report.worker_logs import WorkerLogs
from weft.storage.run_folder import RunFolder
from weft.utils.known_secrets import hide_known
from weft.utils.manual_pages import with_page

MAX_UNWRITTEN = 100_000
DETAIL_BYTES = 2_000_000  # per worker, up to MANY_WORKERS; a larger log merges its frequent events
MERGE_S = 60.0
TOTALS_BYTES = 500_000  # the distance between "totals" events, and so the most that a resume reads
TOTALS_LOSSES = 200


class RunLog:
    """An observer that records a run's events and output in the run folder.

    It also adds each event to ``totals``, and forwards everything to ``observer``.
    """

    def __init__(self, folder: RunFolder, observer: Observer, totals: RunTotals) -> None:
        self.folder = folder
        self.observer = observer
        self.totals = totals
        self._events = EventLog(folder.events)
        self.listeners: list[Callable[[Event], None]] = []
        self._outputs = WorkerLogs()
        self._group = WorkerGroup()
        self._losses = LossAggregator(0)
        self._logged = LoggedValues()
        self._processes = 0
        self._joined: set[int] = set()  # the workers of other launchers that send their events to this one
        self._peers: list[int] = []  # the current group of a gossip run
        self._has_write_failed = False
        self._collapsed_from: Window | None = None
        self._warnings: set[str] = set()
        self._unwritten = deque[Event](maxlen=MAX_UNWRITTEN)  # kept until the disk has room again
        self._merged: dict[object, Event] = {}  # not written yet
        self._flushed_s = 0.0
        self._detail_bytes = math.inf
        self._totals_offset = 0

    def __enter__(self) -> RunLog:
        return self

    def __exit__(self, *exc: object) -> None:
        self._write_output(everything=True)
        self._store(self._group.finish())
        self._flush()
        self._events.close()

    def begin_attempt(self, processes: int, lead: int) -> None:
        """Prepare for a new attempt with ``processes`` processes. The run's progress is read from process ``lead``."""
        self._losses = LossAggregator(processes)
        self._logged = LoggedValues(range(processes))
        self._processes = processes
        self._peers = []
        self.totals.lead = lead

    def restore_history(self, step: int) -> None:
        """Restore the totals from the events logged before the run was resumed at ``step``."""
        self.totals.restore_history(read_recent_events(self.folder.events), step)

    def emit(self, kind: str, **values: Any) -> None:
        """Log an event from the launcher itself."""
        self.on_event(Event(kind=kind, role="driver", step=self.totals.step, values=values))

    def emit_finished(self, seconds: float, metrics: Mapping[str, float]) -> None:
        trend = self.totals.trend
        self.emit("finished", seconds=seconds, metrics=metrics, collapse=trend.collapse, rise=trend.rise)

    def on_event(self, event: Event) -> None:
        if event.kind not in FREQUENT:  # those have only numbers
            event = msgspec.structs.replace(event, values=hide_known(event.values))
        if event.kind == "warning":
            if event.values.get("once") and event.values["text"] in self._warnings:
                return
            if len(self._warnings) >= MAX_WARNINGS:
                self._warnings.clear()
            self._warnings.add(event.values["text"])
        if event.kind in BOUNDARIES:
            self._write_output(everything=True)
        if event.kind == "verified" and self.totals.findings.has(event.values["check"], event.values["outcome"]):
            return
        logged = self._logged.take(event) if event.kind == "ticks" else None
        self._record(event)
        loss_step = self.totals.loss_step
        self.totals.add(event)
        if event.kind == "ticks" and self._events.nbytes > self._totals_offset + TOTALS_BYTES:
            self._totals_offset = self._events.nbytes
            totals = self.totals
            values = {
                "seconds": totals.event_s,
                "losses": list(totals.losses)[-TOTALS_LOSSES:],
                "findings": totals.findings.rows(),
                "trend": msgspec.to_builtins(totals.trend),
                "logged": msgspec.to_builtins(totals.logged.after(totals.saved_step, 2), str_keys=True),
            }
            self._record(Event(kind="totals", time=event.time, role="driver", step=totals.step, values=values))
        self.observer.on_event(event)
        for listener in self.listeners:
            listener(event)
        if event.kind == "verified" and event.values["outcome"] in ("repaired", "differed"):
            self.emit("warning", text=event.values["text"], once=True)  # a restart may find the same again
        if self.totals.loss_step > loss_step or event.kind == "eval":
            self._warn_of_collapse()
        self._follow_membership(event)
        if "own_loss" in event.values and (global_loss := self._losses.add(event)):
            self.on_event(global_loss)
        if logged is not None:
            self.on_event(logged)

    def _warn_of_collapse(self) -> None:
        """Warn once, and again only if the loss has reached a new low in between."""
        trend = self.totals.trend
        if trend.best != self._collapsed_from and trend.collapse and not self.totals.awaits_evaluation:
            self._collapsed_from = trend.best
            self.emit("warning", text=with_page(f"Training appears to have collapsed. {trend.collapse}", "bad_steps"))

    def _follow_membership(self, event: Event) -> None:
        """Average the losses and the logged values over those peers whose events arrive here."""
        match event.kind, event.values:
            case "view", {"members": members}:
                self._peers = members
            case "joined", {"member": member}:
                self._joined.add(member)
                return
            case "left", {"member": member} if member in self._joined:
                self._joined.remove(member)
                if member not in self._peers:
                    return
            case _:
                return
        reporting = [member for member in self._peers if member < self._processes or member in self._joined]
        self._losses = LossAggregator(len(reporting))
        self._logged.regroup(reporting)

    def _record(self, event: Event) -> None:
        if event.kind == "plan":
            self._group.workers = self.folder.config().workers
            self._detail_bytes = DETAIL_BYTES * min(MANY_WORKERS, self._group.workers)
        self._store(self._group.add(event, time.monotonic()))

    def _store(self, events: list[Event]) -> None:
        for event in events:
            self._write_or_merge(event)

    def _write_or_merge(self, event: Event) -> None:
        """Write ``event``, or merge it into the next event of its kind that is written."""
        if event.kind in ORDERED or time.monotonic() > self._flushed_s + MERGE_S:
            self._flush()
        if event.kind in FREQUENT and event.role != GROUP and self._events.nbytes > self._detail_bytes:
            self._group.min_interval_s = MERGE_S
            # A script may log different metrics at different steps.
            key = event.kind, event.member, event.kind == "log" and tuple(event.values)
            earlier = self._merged.pop(key, None)
            self._merged[key] = merge(earlier, event) if earlier else event
        else:
            self._write(event)

    def _flush(self) -> None:
        self._flushed_s = time.monotonic()
        self._write(*self._merged.values())
        self._merged.clear()

    def _write(self, *events: Event) -> None:
        self._unwritten += events
        with self._writing():
            while self._unwritten:
                self._events.write(self._unwritten[0])
                self._unwritten.popleft()

    def on_output(self, member: int, text: str) -> None:
        text = hide_known(text)
        self._outputs.add(member, text)
        self._write_output()
        self.observer.on_output(member, text)

    def _write_output(self, everything: bool = False) -> None:
        with self._writing():
            self._outputs.write(self.folder.logs, everything)

    def on_idle(self) -> None:
        self._write_output()
        self._store(self._group.poll(time.monotonic()))
        if time.monotonic() > self._flushed_s + MERGE_S:
            self._flush()
        self.observer.on_idle()

    def on_plan(self, plan: Plan) -> None:
        self.observer.on_plan(plan)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Suppress errors from writing the logs, and warn about the first one, so that training can continue."""
        try:
            yield
        except OSError as error:
            if not self._has_write_failed:
                self._has_write_failed = True  # set first, because the warning is written to the log too
                what = f"Cannot write to {str(self.folder.path)!r}: {error.strerror}"
                effect = "Training continues, and its events are written once that is possible."
                self.emit("warning", text=with_page(f"{what}. {effect} {remedy_for(error)}", "resume"))
