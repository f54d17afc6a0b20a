"""The "Communication" section: bytes sent over time, by link and by process."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from markupsafe import Markup

from weft.plan import LinkPlan
from weft.report.formatting import format_bytes_range, format_members
from weft.report.history import Member, Members
from weft.report.html_elements import html_table, note
from weft.report.page.timeline import Timeline
from weft.utils.formatting import format_bytes


def traffic(members: Members, links: Sequence[LinkPlan], timeline: Timeline, total_bytes: float) -> Markup:
    """Render the measured traffic, and compare it with the planned ``links``."""
    labelled = {format_members(role, [n]): member for (role, n), member in members.items() if member.ticks}
    if not any(member.bytes_sent for member in labelled.values()):
        return note("No data was sent between processes.")
    lines = [
        timeline.rate_line(label, ((t.begin, t.end, t.num_bytes) for t in member.ticks))
        for label, member in labelled.items()
    ]
    return (
        timeline.chart("traffic", "Bytes sent per second", lines, lambda rate: f"{format_bytes(rate)}/s")
        + (_links_table(links, list(labelled.values())) if links else Markup(""))
        + _members_table(labelled, total_bytes)
    )


def _links_table(links: Sequence[LinkPlan], members: Sequence[Member]) -> Markup:
    rows = []
    for link in links:
        sent = [m.bytes_sent if len(links) == 1 else m.sent.get(link.group, 0) for m in members]
        measured = format_bytes_range([num_bytes / m.steps for num_bytes, m in zip(sent, members)])
        rows.append((link.members, link.transport, link.what, format_bytes(link.bytes_per_step), measured))
    columns = ["link", "transport", "payload", "planned", "measured"]
    return html_table(columns, rows, "Bytes per process per step, by link")


def _members_table(labelled: Mapping[str, Member], total_bytes: float) -> Markup:
    rows: list[tuple[object, ...]] = [
        (label, format_bytes(m.bytes_sent), format_bytes(m.bytes_per_step), round(m.steps))
        for label, m in labelled.items()
    ]
    rows.append(("total", format_bytes(total_bytes), "", ""))
    return html_table(["process", "total sent", "sent per step", "steps"], rows, "Bytes by process")
