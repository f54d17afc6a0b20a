"""The "CPU and memory" section: each process's resource usage over time and at its peak."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from markupsafe import Markup

from weft.engine.report_sections import Line
from weft.report.formatting import Formatter, format_members
from weft.report.history import Members
from weft.report.html_elements import concat, html_table, note
from weft.report.page.timeline import Timeline
from weft.report.run_state import MemberKey
from weft.utils.formatting import format_bytes

#: For each chart: the key in a "usage" event, the title, and the value formatter.
CHARTS: tuple[tuple[str, str, Formatter], ...] = (
    ("cpu_percent", "CPU utilization (100 % is one core)", "{:.0f} %".format),
    ("rss_bytes", "Memory (resident)", format_bytes),
    ("gpu_bytes", "GPU memory reserved", format_bytes),
    ("gpu_percent", "GPU utilization (entire device)", "{:.0f} %".format),
)
COLUMNS = ("process", "mean CPU", "peak CPU", "mean memory", "peak memory")

Sample = tuple[float, dict[str, Any]]  # time, and the values of a "usage" event


class ProcessUsage(NamedTuple):
    label: str
    samples: list[Sample]


def resource_usage(members: Members, timeline: Timeline) -> Markup:
    processes = _by_process(members)
    if not processes:
        return note("No process has reported its CPU and memory usage.")
    charts = []
    for key, title, text in CHARTS:
        lines = [line for process in processes if (line := _line(process, key)).xs]
        if lines:
            charts.append(timeline.chart(key, title, lines, text))
    return concat(charts) + _table(processes)


def _by_process(members: Members) -> list[ProcessUsage]:
    """Group the samples by process. Workers that are threads of one process are merged."""
    processes: dict[Any, tuple[list[MemberKey], list[Sample]]] = {}
    for key, member in members.items():
        pids = frozenset(values["pid"] for _, values in member.usage)
        threads, samples = processes.setdefault(pids or key, ([], []))
        threads.append(key)
        samples += member.usage
    return [
        ProcessUsage(format_members(threads[0][0], [n for _, n in threads]), sorted(samples, key=lambda s: s[0]))
        for threads, samples in processes.values()
        if samples
    ]


def _table(processes: Sequence[ProcessUsage]) -> Markup:
    has_gpu = any("gpu_bytes" in values for process in processes for _, values in process.samples)
    rows = [(*_row(process), *([_gpu_peak(process)] if has_gpu else [])) for process in processes]
    return html_table([*COLUMNS, *(["peak GPU memory"] if has_gpu else [])], rows, "Usage by process")


def _row(process: ProcessUsage) -> tuple[str, ...]:
    cpu = [values["cpu_percent"] for _, values in process.samples[1:]]  # the first sample covers no interval
    memory = [values["rss_bytes"] for _, values in process.samples]
    return (
        process.label,
        f"{sum(cpu) / len(cpu):.0f} %" if cpu else "?",
        f"{max(cpu, default=0):.0f} %",
        format_bytes(sum(memory) / len(memory)),
        format_bytes(max(values["peak_rss_bytes"] for _, values in process.samples)),
    )


def _gpu_peak(process: ProcessUsage) -> str:
    """Return the peak GPU memory as text, or an empty string for a process without a GPU."""
    if not any("gpu_bytes" in values for _, values in process.samples):
        return ""
    return format_bytes(max(values.get("peak_gpu_bytes", 0) for _, values in process.samples))


def _line(process: ProcessUsage, key: str) -> Line:
    """Return a chart line of the process's usage metric ``key`` over time, with a gap at each restart.

    The first CPU sample after each start is skipped, because utilization is measured between two samples.
    """
    xs: list[float] = []
    ys: list[float] = []
    pid = None
    for time, values in process.samples:
        is_new = values["pid"] != pid
        pid = values["pid"]
        if is_new and xs:
            xs.append(time)
            ys.append(math.nan)
        if key not in values or (is_new and key == "cpu_percent"):
            continue
        xs.append(time)
        ys.append(float(values[key]))
    return Line(process.label, xs, ys, dots=len(xs) < 3)
