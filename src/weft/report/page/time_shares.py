"""The "Time breakdown" section: how long each process spent computing, communicating, waiting and loading data."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice

from markupsafe import Markup

from weft.report.charts import area_chart, share_bars, share_legend
from weft.report.formatting import format_members, format_share
from weft.report.history import Member, Members
from weft.report.html_elements import concat, html_table, markup, note
from weft.report.page.timeline import Timeline
from weft.report.run_state import SHARES
from weft.utils.formatting import format_seconds

MAX_CHARTS = 16
OTHER = "other"  # startup, evaluation and checkpointing
EXPLANATION = Markup(
    "<p>Compute covers the forward pass, backward pass and optimizer step. Communication is transferring and reducing "
    "tensors. Waiting is time spent blocked on other processes, so the process that waits least is the one holding up "
    "the rest. Other covers startup, evaluation and checkpointing, and is left blank in the charts over time.</p>"
)


def time_shares(members: Members, timeline: Timeline) -> Markup:
    """Render each process's time breakdown as a stacked bar and a table row.

    The first ``MAX_CHARTS`` processes also get a chart of how their breakdown changed over time.
    """
    reporting = {member_key: member for member_key, member in members.items() if member.ticks}
    if not reporting:
        return note("No process has reported its timings yet.")
    bars = []
    rows = []
    for (role, number), member in reporting.items():
        label = format_members(role, [number])
        shares = _shares(member, timeline.seconds)
        bars.append((label, shares))
        rows.append(_row(label, member, shares))
    return (
        EXPLANATION
        + share_legend([*SHARES, OTHER])
        + share_bars(bars)
        + html_table(["process", *SHARES, OTHER], rows, "Time by process")
        + Markup("<h3>Over time</h3>")
        + timeline.mark_legend()
        + _charts_over_time(reporting, timeline)
    )


def _shares(member: Member, run_seconds: float) -> dict[str, float]:
    """Return each activity's fraction of the time since the process began training. The remainder is "other"."""
    seconds = member.seconds
    total_s = max(run_seconds - member.ticks[0].begin, sum(seconds.values())) or 1.0
    shares = {name: s / total_s for name, s in seconds.items()}
    return shares | {OTHER: max(0.0, 1 - sum(shares.values()))}


def _row(label: str, member: Member, shares: Mapping[str, float]) -> tuple[str, ...]:
    cells = (f"{format_seconds(member.seconds[name])} ({format_share(shares[name])})" for name in SHARES)
    return (label, *cells, format_share(shares[OTHER]))


def _charts_over_time(members: Members, timeline: Timeline) -> Markup:
    charts = [
        area_chart(
            f"time-{role}-{number}",
            format_members(role, [number]),
            _shares_over_time(member, timeline),
            timeline.length,
            timeline.marks,
        )
        for (role, number), member in islice(members.items(), MAX_CHARTS)
    ]
    left_out = len(members) - len(charts)
    return markup('<div class="many">{}</div>', concat(charts)) + (
        note(f"{left_out} more processes are not charted. See the table above.") if left_out > 0 else Markup("")
    )


def _shares_over_time(member: Member, timeline: Timeline) -> dict[str, list[float]]:
    """Return the fraction of time that the process spent on each activity, for every interval of the timeline."""
    parts = {name: timeline.rates((t.begin, t.end, t.seconds[name]) for t in member.ticks) for name in SHARES}
    for k in range(timeline.num_intervals):  # clock differences can push the total slightly above 1
        if (total := sum(shares[k] for shares in parts.values())) > 1:
            for shares in parts.values():
                shares[k] /= total
    return parts
