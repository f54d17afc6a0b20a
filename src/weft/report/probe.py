"""Terminal output of `weft probe`: tables of links and codecs, and a recommendation."""

from __future__ import annotations

import math

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from weft.codecs.selection import Probe, advice, break_even
from weft.report.formatting import format_share
from weft.utils.formatting import format_bytes, format_rate, format_seconds


def render_probe(probe: Probe) -> RenderableType:
    title = Text.assemble((f"{probe.world} workers", "bold"), f" over {probe.transport}")
    exchanged = Text.assemble(("One exchange of ", ""), (format_bytes(probe.nbytes), "bold"), f" ({probe.what})")
    parts: list[RenderableType] = [title, _links(probe), Text(), exchanged, _codecs(probe), Text()]
    if probe.step_s:
        parts.append(Text(f"One step of the task takes {format_seconds(probe.step_s)} of compute.", "dim"))
    return Group(*parts, Text(advice(probe), "bold"))


def _table(*columns: str) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim", padding=(0, 2, 0, 0))
    table.add_column(columns[0], no_wrap=True)
    for column in columns[1:]:
        table.add_column(column, justify="right")
    return table


def _links(probe: Probe) -> Table:
    table = _table("link", "latency", "MB/s", "bit rate")
    for row in probe.links:
        a = row.members[0]
        b = row.members[-1]
        label = f"worker {a} - worker {b}" if row is not probe.links[-1] else f"all {len(row.members)} at once"
        rate = format_rate(row.bytes_per_s)
        table.add_row(label, format_seconds(row.latency_s), _megabytes(row.bytes_per_s), rate)
    return table


def _codecs(probe: Probe) -> Table:
    table = _table("--compress", "encode", "decode", "size", "time", "speedup", "helps below")
    uncompressed = probe.ways[0]
    for way in probe.ways:
        takes = way.seconds(probe.speed)
        style = "bold" if way.compress == probe.choice.compress else ""
        row = [way.compress, "", "", format_share(1), format_seconds(takes), "", ""]
        if way is not uncompressed:
            below = break_even(uncompressed, way, probe.speed.latency_s)
            row[1] = _speed(probe.compressible, way.encode_s)
            row[2] = _speed(probe.compressible * way.arrivals, way.decode_s)
            row[3] = f"{100 * way.bytes_sent / uncompressed.bytes_sent:.3g} %"
            row[5] = f"{uncompressed.seconds(probe.speed) / takes:.3g}x"
            if math.isinf(below):
                row[6] = "any rate"
            else:
                row[6] = format_rate(below) if below else "never"
        table.add_row(*row, style=style)
    return table


def _megabytes(nbytes: float) -> str:
    return f"{nbytes / 1e6:,.0f}" if nbytes >= 1e9 else f"{nbytes / 1e6:.3g}"


def _speed(nbytes: int, seconds: float) -> str:
    return f"{nbytes / seconds / 1e9:.2g} GB/s" if seconds else ""
