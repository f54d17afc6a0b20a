"""The assignment of parameters to servers.

The concatenated parameters are split into ranges of equal size in bytes (Li et al., OSDI'14), so a large tensor can
span several servers. For an optimizer that is not elementwise, whole tensors are assigned and balanced by size.

A large sparse table is split across all servers by itself. Workers look up the tables one after another, so they would
otherwise all wait for the same server while the others are idle.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping
from typing import NamedTuple

from weft.errors import ConfigError

LINE = 64  # shard boundaries are aligned to a cache line of this many bytes
MIN_SPREAD_BYTES = 1 << 20  # a lookup in a smaller table is not worth a message to every server


class Size(NamedTuple):
    """A tensor's number of elements and bytes per element."""

    numel: int
    itemsize: int

    @property
    def nbytes(self) -> int:
        return self.numel * self.itemsize


class Piece(NamedTuple):
    """The elements from ``start`` up to but excluding ``stop`` of a flattened tensor."""

    name: str
    start: int
    stop: int

    @property
    def size(self) -> int:
        return self.stop - self.start


def cut(sizes: Mapping[str, Size], servers: int, tables: Collection[str] = ()) -> list[list[Piece]]:
    """Split the tensors into shards of about equal size in bytes, and return the pieces of each server.

    Each server gets an equal part of every large one of ``tables``. Its pieces are in the order of ``sizes``.

    Raises:
        ConfigError: If a server would get no parameters.
    """
    spread = [name for name in tables if sizes[name].nbytes >= MIN_SPREAD_BYTES]
    groups = [{name: sizes[name]} for name in spread]
    groups.append({name: size for name, size in sizes.items() if name not in spread})
    position = {name: k for k, name in enumerate(sizes)}
    by_server = zip(*(_equal_ranges(group, servers) for group in groups), strict=True)
    result = [sorted(itertools.chain(*parts), key=lambda piece: position[piece.name]) for parts in by_server]
    total = sum(size.nbytes for size in sizes.values())
    return _checked(result, f"{total} bytes of parameters in shards of at least {LINE} bytes")


def _equal_ranges(sizes: Mapping[str, Size], servers: int) -> list[list[Piece]]:
    total = sum(size.nbytes for size in sizes.values())
    bounds = [total * k // servers // LINE * LINE for k in range(servers)] + [total]
    result: list[list[Piece]] = [[] for _ in range(servers)]
    begin = 0
    for name, size in sizes.items():
        for server, (low, high) in enumerate(itertools.pairwise(bounds)):
            # The first element that starts at or after byte `low`.
            start = min(size.numel, max(0, -((begin - low) // size.itemsize)))
            stop = min(size.numel, max(0, -((begin - high) // size.itemsize)))
            if start < stop:
                result[server].append(Piece(name, start, stop))
        begin += size.nbytes
    return result


def whole(sizes: Mapping[str, Size], servers: int) -> list[list[Piece]]:
    """Assign whole tensors, largest first, to the least loaded server. Return each server's pieces.

    The largest load is at most 4/3 of the optimum (Graham 1969).
    """
    held = [0] * servers
    owner: dict[str, int] = {}
    for name in sorted(sizes, key=lambda name: -sizes[name].nbytes):
        owner[name] = held.index(min(held))
        held[owner[name]] += sizes[name].nbytes or 1
    result = [[Piece(n, 0, sizes[n].numel) for n in sizes if owner[n] == server] for server in range(servers)]
    return _checked(result, f"{len(sizes)} parameters that this optimizer does not allow to be split")


def _checked(pieces: list[list[Piece]], what: str) -> list[list[Piece]]:
    filled = sum(bool(each) for each in pieces)
    if filled < len(pieces):
        raise ConfigError(f"servers={len(pieces)} is too many for {what}. Use servers={max(1, filled)} or fewer.")
    return pieces
