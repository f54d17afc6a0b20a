"""Merges the timed spans of all processes into one timeline for Perfetto (ui.perfetto.dev) or chrome://tracing.

The output uses the JSON object form of Chrome's trace event format, with times in microseconds. Spans are streamed from
file to file, so memory use does not grow with their number.
"""

from __future__ import annotations

import gzip
import math
import statistics
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from weft.comm.trace_spans import BESIDE, Clock, Span, TraceHeader
from weft.errors import RunFolderError
from weft.events import GROUP, Event, read_events
from weft.plan import Plan
from weft.storage.bounded_json import read_json_lines

LARGE_BYTES = 4 << 20  # the trace is gzipped if the span files are larger than this
#: Perfetto groups and colors spans by category. A "wait" span is nested inside its exchange.
CATEGORIES = {
    "data": "data",
    "forward": "compute",
    "backward": "compute",
    "optimizer": "compute",
    "wait": "waiting",
    "evaluate": "evaluation",
    "save": "saving",
}
MARKED = {"failed", "restarted", "resumed", "switched", "saved", "warning", "stopped", "finished", "view"}
COUNTERS = {"cpu_percent", "rss_bytes", "gpu_bytes", "gpu_percent"}

_encode = msgspec.json.Encoder().encode


class TraceWriter:
    """The exporter for ``--trace``. It merges the span files when the run ends, even after a failure."""

    name = "--trace"

    def __init__(self, spans: Path, target: Path, events: Path) -> None:
        self._spans = spans
        self._target = target
        self._events = events
        self.choices = {"trace": f"{target} (open it in ui.perfetto.dev)"}

    def on_plan(self, plan: Plan) -> None:
        pass

    def on_event(self, event: Event) -> None:
        pass

    def close(self) -> None:
        if self._spans.is_dir():
            merge(self._spans, self._target, read_events(self._events) if self._events.exists() else ())


def read_header(path: Path) -> TraceHeader | None:
    """Return the header of a span file, or None if its writer was killed before it finished the first line."""
    return next(read_json_lines(path, TraceHeader), None)


def read_spans(path: Path) -> Iterator[list[Span]]:
    """Yield the spans in a span file in batches, in the order in which they ended.

    If the writing process was killed in the middle of the last line, that line is skipped.
    """
    return read_json_lines(path, list[Span], skip=1)


def shifts(clocks: Iterable[Clock]) -> dict[str, float]:
    """Return the seconds to add to each host's timestamps to align them with the first clock in ``clocks``.

    The result is keyed by boot id, because a host's monotonic clock restarts at each boot. If two hosts have measured
    their offsets from the same reference clock, the most precise measurements are used. Otherwise, the hosts are
    aligned by their wall clocks.
    """
    clocks = list(clocks)
    if not clocks:
        return {}
    base = clocks[0].boot
    offsets = {base: 0.0}
    for boot in {c.boot for c in clocks} - {base}:
        pairs = [
            (mine.error_s + its.error_s, its.offset_s - mine.offset_s)
            for mine in clocks
            for its in clocks
            if (mine.boot, its.boot, mine.over) == (boot, base, its.over)
            and mine.offset_s is not None
            and its.offset_s is not None
        ]
        offsets[boot] = min(pairs)[1] if pairs else _wall(clocks, boot) - _wall(clocks, base)
    return offsets


def _wall(clocks: Iterable[Clock], boot: str) -> float:
    return statistics.median_low(c.wall_minus_clock_s for c in clocks if c.boot == boot)


def merge(folder: Path, target: Path, events: Iterable[Event] = ()) -> Path:
    """Merge the span files in ``folder`` into one trace at ``target``, and return the path that was written.

    A large trace is compressed, and ".gz" is appended to its name. Raise RunFolderError if no spans were recorded.
    """
    files = sorted(folder.glob("*.jsonl"))
    sources = [(header, path) for path in files if (header := read_header(path)) is not None]
    if not sources:
        raise RunFolderError(f"{str(folder)!r} contains no trace data. Run with --trace to record it.")
    packed = target.with_name(target.name + ".gz")
    large = sum(path.stat().st_size for path in files) > LARGE_BYTES
    chosen, other = (packed, target) if large else (target, packed)
    partial = chosen.with_name(f".{chosen.name}.part")
    try:
        with gzip.open(partial, "wb", compresslevel=4) if large else partial.open("wb") as out:
            out.write(b'{"displayTimeUnit":"ms","traceEvents":[\n')
            out.writelines(_joined(_records(sources, events)))
            out.write(b"\n]}\n")
        partial.replace(chosen)
        other.unlink(missing_ok=True)
    finally:
        partial.unlink(missing_ok=True)
    return chosen


def _joined(records: Iterable[dict[str, Any]]) -> Iterator[bytes]:
    for number, record in enumerate(records):
        yield (b",\n" if number else b"") + _encode(record)


def _records(sources: list[tuple[TraceHeader, Path]], events: Iterable[Event]) -> Iterator[dict[str, Any]]:
    shift = shifts(header.clock for header, _ in sources)
    zero = min(_first(path) + shift[header.clock.boot] for header, path in sources)
    members = sorted({(header.role, header.member) for header, _ in sources})
    numbers = {member: number for number, member in enumerate(members, 1)}

    yield _name("process_name", 0, "run")
    for (role, member), number in numbers.items():
        pids = sorted({header.pid for header, _ in sources if (header.role, header.member) == (role, member)})
        yield _name("process_name", number, f"{role} {member} (pid {', '.join(map(str, pids))})")
        yield _name("thread_name", number, f"{role} {member}")
        yield {"ph": "M", "name": "process_sort_index", "pid": number, "tid": 0, "args": {"sort_index": number}}

    with_second: set[int] = set()  # processes that have a second thread
    for header, path in sources:
        number = numbers[header.role, header.member]
        plus = shift[header.clock.boot] - zero
        for batch in read_spans(path):
            for name, begin, end, step in batch:
                beside = name.startswith(BESIDE)
                shown = name.removeprefix(BESIDE)
                if beside and number not in with_second:
                    with_second.add(number)
                    yield _name("thread_name", number, f"{header.role} {header.member}, background") | {"tid": 2}
                yield {
                    "ph": "X",
                    "name": shown,
                    "cat": CATEGORIES.get(shown, "exchange"),
                    "ts": _us(begin + plus),
                    "dur": _us(max(0.0, end - begin)),
                    "pid": number,
                    "tid": 2 if beside else 1,
                    "args": {"step": step},
                }

    base = sources[0][0].clock
    for event in events:
        # Events have wall-clock timestamps.
        yield from _event_records(event, _us(event.time - _wall([base], base.boot) - zero), numbers)


def _event_records(event: Event, ts: float, numbers: Mapping[tuple[str, int], int]) -> Iterator[dict[str, Any]]:
    """Convert an event to trace records: counters for a "usage" event, or a marker for the kinds in ``MARKED``."""
    number = numbers.get((event.role, event.member), 0)
    if event.kind == "usage" and event.role != GROUP:
        for key, value in event.values.items():
            if key in COUNTERS:
                yield {"ph": "C", "name": key, "ts": ts, "pid": number, "tid": 1, "args": {key: value}}
    elif event.kind in MARKED:
        args = {key: value for key, value in event.values.items() if key != "traceback"} | {"step": event.step}
        scope = "p" if number else "g"
        yield {"ph": "i", "s": scope, "name": event.kind, "cat": "run", "ts": ts, "pid": number, "tid": 1, "args": args}


def _first(path: Path) -> float:
    return min((begin for _, begin, _, _ in next(read_spans(path), [])), default=math.inf)


def _name(what: str, pid: int, name: str) -> dict[str, Any]:
    return {"ph": "M", "name": what, "pid": pid, "tid": 1, "args": {"name": name}}


def _us(seconds: float) -> float:
    return round(seconds * 1e6, 3)
