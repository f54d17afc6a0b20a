"""The "Events" section: a table of events, and the traceback of the failure that ended the run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby

from markupsafe import Markup

from weft.events import Event
from weft.report.charts import GLYPHS
from weft.report.formatting import format_members
from weft.report.history import History, Mark
from weft.report.html_elements import html_table, markup, note
from weft.report.intervals import MANY_WORKERS
from weft.utils.formatting import format_seconds
from weft.utils.tracebacks import without_own_frames

MAX_EVENTS = 300
ROUTINE = ("saved", "started")  # omitted first if there are too many events


def event_table(history: History) -> Markup:
    marks = _merge_starts([m for m in history.marks if m.kind != "eval"])
    if not marks:
        return note("No events yet.")
    shown = _select(marks)
    table = html_table(["time", "step", "event", "process", "details"], [_row(mark) for mark in shown], "Events")
    if left_out := len(marks) - len(shown):
        table += note(f"{left_out} routine or older events are omitted. See events.jsonl for the full list.")
    return table + _traceback(history.failure)


def _merge_starts(marks: Sequence[Mark]) -> list[Mark]:
    """Replace the consecutive "started" events of many processes with one."""
    merged = []
    for kind, group in groupby(marks, key=lambda mark: mark.kind):
        alike = list(group)
        if kind == "started" and len(alike) > MANY_WORKERS:
            last = alike[-1]
            text = f"within {format_seconds(max(0.0, last.time - alike[0].time))}, {last.who} last"
            alike = [replace(last, who=f"{len(alike):,} processes", text=text)]
        merged += alike
    return merged


def _select(marks: Sequence[Mark]) -> list[Mark]:
    """Return at most ``MAX_EVENTS`` events to show, in time order.

    Routine events, such as checkpoint saves, are dropped first, starting from the middle of the run. If there are still
    too many events, the oldest ones are dropped.
    """
    others = [m for m in marks if m.kind not in ROUTINE]
    routine = [m for m in marks if m.kind in ROUTINE]
    room = max(0, MAX_EVENTS - len(others))
    if len(routine) > room:
        routine = routine[: room // 2] + routine[len(routine) - (room - room // 2) :]
    return sorted(others[-MAX_EVENTS:] + routine, key=lambda m: m.time)


def _row(mark: Mark) -> tuple[object, ...]:
    kind = markup('<b class="{}">{} {}</b>', mark.kind, GLYPHS.get(mark.kind, "·"), mark.kind)
    return format_seconds(max(0.0, mark.time)), mark.step, kind, mark.who, mark.text


def _traceback(failure: Event | None) -> Markup:
    if failure is None or not failure.values.get("traceback"):
        return Markup("")
    return markup(
        "<h3>Traceback of {}</h3><pre>{}</pre>",
        format_members(failure.role, [failure.member]),
        without_own_frames(failure.values["traceback"]).rstrip(),
    )
