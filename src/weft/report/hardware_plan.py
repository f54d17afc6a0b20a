"""Terminal output of `weft explain --hardware`: a table of the layouts that fit, and the command for the best one."""

from __future__ import annotations

from collections.abc import Iterator

from rich.console import Console
from rich.table import Table
from rich.text import Text

from weft.plan import HardwarePlan, LayoutEstimate
from weft.report.formatting import format_count
from weft.report.widgets import LabeledRows
from weft.utils.formatting import format_bytes, format_seconds

MINOR = 0.01  # smaller parts of a GPU's memory are not listed


def print_hardware_plan(plan: HardwarePlan, console: Console) -> None:
    console.print(Text.assemble((plan.task, "bold"), f" on {plan.hardware}"))
    length = f"{plan.steps:,} {'step' if plan.steps == 1 else 'steps'} of {plan.batch:,} examples"
    console.print(Text(f"{format_count(plan.num_parameters)} parameters · {length}"))
    console.print()
    if plan.best:
        console.print(_table(plan))
        console.print()
    if plan.advice:
        console.print(Text(plan.advice, "yellow"))
        console.print()
    console.print(LabeledRows((label, Text(text)) for label, text in _rows(plan)))
    if plan.command:
        console.print()
        console.print(Text(plan.command, "bold"), soft_wrap=True)  # so that it can be copied


def _table(plan: HardwarePlan) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim", padding=(0, 2, 0, 0))
    table.add_column("layout", overflow="fold")
    table.add_column("settings to fit", overflow="fold")
    for column in ("GPU", "host", "sent/step", "step", "job"):
        table.add_column(column, justify="right", no_wrap=True)
    for layout in plan.layouts:
        if layout.fits:
            settings = " ".join(f"{name}={value}".lower() for name, value in layout.fitted.items())
            sizes = [format_bytes(nbytes) for nbytes in (layout.gpu_bytes, layout.host_bytes, layout.sent_bytes)]
            times = [f"~{format_seconds(s)}" if s else "?" for s in (layout.step_s, layout.job_s)]
            at_least = "> " if plan.missing else ""
            table.add_row(*map(Text, (layout.name, settings, at_least + sizes[0], *sizes[1:], *times)))
    return table


def _rows(plan: HardwarePlan) -> Iterator[tuple[str, str]]:
    shown = plan.best or min(plan.layouts, key=lambda layout: layout.gpu_bytes)
    yield "memory", f"{shown.name}: {_describe_memory(shown)}. A GPU has room for {format_bytes(plan.room_bytes)}."
    if too_large := [layout for layout in plan.layouts if not layout.fits]:
        yield "too large", "; ".join(f"{layout.name} ({format_bytes(layout.gpu_bytes)})" for layout in too_large)
    by_reason: dict[str, list[str]] = {}
    for name, why in plan.rejected.items():
        by_reason.setdefault(why, []).append(name)
    yield from (("ruled out", f"{'; '.join(names)}: {why}") for why, names in by_reason.items())
    yield from (("missing", text) for text in plan.missing)
    yield from (("note", text) for text in plan.notes)


def _describe_memory(layout: LayoutEstimate) -> str:
    parts = {purpose: nbytes for purpose, nbytes in layout.gpu_memory.items() if nbytes > MINOR * layout.gpu_bytes}
    return " + ".join(f"{purpose} {format_bytes(nbytes)}" for purpose, nbytes in parts.items())
