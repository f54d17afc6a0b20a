"""A reader for communication graphs that are stored as edge lists."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from weft.errors import ConfigError

FILE = "file"


class Edge(NamedTuple):
    source: int
    target: int
    both_ways: bool


def read_edges(path: Path, n: int) -> list[list[Edge]]:
    """Read the edges of each round for ``n`` peers.

    Each line is an undirected edge such as ``0 1``, or a directed edge such as ``0 > 1``. An empty line starts a new
    round, and ``#`` starts a comment.
    """
    try:
        lines = path.read_text(encoding="utf-8-sig").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"graph='{FILE}:{path}' cannot be read: {error}.") from None
    rounds: list[list[Edge]] = [[]]
    for number, line in enumerate(lines, 1):
        words = line.partition("#")[0].replace(",", " ").replace(">", " > ").split()
        if not words:
            if rounds[-1] and not line.strip():
                rounds.append([])
            continue
        ends = [word for word in words if word != ">"]
        if len(ends) != 2 or len(words) != 2 + (words[1] == ">") or not all(end.isdecimal() for end in ends):
            raise ConfigError(
                f"{path}, line {number} is not a valid edge: {line.strip()[:60]!r}. Write two peer numbers, such as "
                "`0 1` for an undirected edge or `0 > 1` for a directed edge."
            )
        source, target = map(int, ends)
        if absent := [end for end in (source, target) if end >= n]:
            raise ConfigError(
                f"{path}, line {number} refers to peer {absent[0]}, but peers are numbered from 0 and the run has "
                f"only {n}. Use --workers {max(source, target) + 1}."
            )
        if source != target:
            rounds[-1].append(Edge(source, target, len(words) == 2))
    rounds = [edges for edges in rounds if edges]
    if not rounds:
        raise ConfigError(f"{path} contains no edges. Write one edge per line, such as `0 1`.")
    return rounds
