"""The "Peers" section of a run's report, with the communication graph and each peer's pictures."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from weft.engine.report_sections import Chart, Drawing, Line, Pictures, ReportTable, Section

if TYPE_CHECKING:
    from weft.events import Event

MOST_STEPS = 6  # the maximum number of steps whose pictures are shown
MOST_PEERS = 16
MOST_ROWS = 24
SIDE = 240  # the width and height of the graph drawing


def about_peers(name: str, events: Iterable[Event]) -> Sequence[Section]:
    images: dict[int, dict[int, str]] = {}  # by step and peer
    distances: dict[int, float] = {}  # by step
    taken: dict[tuple[int, int], tuple[int, float]] = {}  # (receiver, sender) -> (exchanges, sum of weights)
    for event in events:
        values = event.values
        if event.kind == "picture":
            images.setdefault(event.step, {})[event.member] = values["png"]
        elif event.kind == "agreed" and values["distance"] is not None:
            distances[values["at"]] = values["distance"]
        elif event.kind == "mixed":
            for giver, exchanges, weight in values["taken"]:
                before = taken.get((event.member, giver), (0, 0.0))
                taken[event.member, giver] = before[0] + exchanges, before[1] + weight
    if not taken:
        return [Section("Peers", pictures=gallery(images))] if images else ()
    text = f"The graph is {name}. Lines connect peers that have exchanged models."
    if len(taken) > MOST_ROWS:
        text += f" The table shows the first {MOST_ROWS} of {len(taken)} pairs. All pairs are in events.jsonl."
    rows = [(str(a), str(b), str(n), weight / n) for (a, b), (n, weight) in sorted(taken.items())[:MOST_ROWS]]
    steps = sorted(distances)
    line = Line("distance", steps, [distances[step] for step in steps], dots=True)
    return [
        Section(
            "Peers",
            text,
            charts=[Chart("Distance from the mean model, relative to its norm", "step", [line], from_zero=True)],
            tables=[ReportTable(["peer", "received from", "exchanges", "mean weight"], rows)],
            drawings=[Drawing(f"Communication graph: {name}", draw(taken))],
            pictures=gallery(images),
        )
    ]


def gallery(images: dict[int, dict[int, str]]) -> Sequence[Pictures]:
    """Arrange the pictures in a grid with one row per step and one column per peer."""
    if not images:
        return ()
    steps = sorted(images)
    shown = sorted({steps[round(k * (len(steps) - 1) / (MOST_STEPS - 1))] for k in range(MOST_STEPS)})
    peers = sorted({peer for step in shown for peer in images[step]})[:MOST_PEERS]
    rows = [(f"step {step}", [images[step].get(peer, "") for peer in peers]) for step in shown]
    return [Pictures("Output of each peer's local model", [f"peer {peer}" for peer in peers], rows)]


def draw(pairs: Collection[tuple[int, int]]) -> str:
    """Draw the graph as SVG, with the peers on a circle."""
    peers = sorted({peer for pair in pairs for peer in pair})
    middle = SIDE / 2
    radius = SIDE / 2 - 14
    dot = max(2.0, min(8.0, 160 / len(peers)))
    turn = 2 * math.pi / len(peers)
    at = {p: (middle + radius * math.sin(k * turn), middle - radius * math.cos(k * turn)) for k, p in enumerate(peers)}
    edges = sorted({(min(pair), max(pair)) for pair in pairs})
    lines = "".join(
        f'<line x1="{at[i][0]:.1f}" y1="{at[i][1]:.1f}" x2="{at[j][0]:.1f}" y2="{at[j][1]:.1f}"/>' for i, j in edges
    )
    dots = "".join(f'<circle cx="{x:.1f}" cy="{y:.1f}" r="{dot:.1f}"/>' for x, y in at.values())
    labelled = at.items() if len(peers) <= MOST_PEERS else ()
    numbers = "".join(f'<text x="{x:.1f}" y="{y + 3.5:.1f}">{peer}</text>' for peer, (x, y) in labelled)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {SIDE} {SIDE}" width="{SIDE}" height="{SIDE}">'
        f'<g stroke="#8a94a0" stroke-opacity="0.5">{lines}</g><g fill="#2b7bba">{dots}</g>'
        f'<g fill="#fff" font-size="10" font-family="sans-serif" text-anchor="middle">{numbers}</g></svg>'
    )
