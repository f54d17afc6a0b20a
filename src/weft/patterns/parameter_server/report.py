"""The gradient staleness section of a run's report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from weft.engine.report_sections import Chart, Line, ReportTable, Section

if TYPE_CHECKING:
    from weft.events import Event


def staleness_sections(staleness: int | str, events: Iterable[Event]) -> Sequence[Section]:
    late = Counter[int]()
    for event in events:
        if event.kind == "ticks":
            for tau, count in event.values.get("staleness", {}).items():
                late[int(tau)] += count
    if not late:
        return ()
    total = sum(late.values())
    rows = [(tau, count, f"{100 * count / total:.1f}%") for tau, count in sorted(late.items())]
    chart = Chart(
        "Local batches by staleness",
        "updates since the parameters were read",
        [Line("local batches", list(late), list(late.values()), dots=True)],
    )
    text = (
        "A gradient's staleness is the number of updates between reading the parameters and applying the gradient "
        f"(staleness={staleness})."
    )
    table = ReportTable(("staleness (updates)", "local batches", "% of total"), rows)
    return [Section("Gradient staleness", text, [chart], [table])]
