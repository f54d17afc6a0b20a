"""All-reduce algorithms, expressed as schedules of sends and receives that do no I/O.

A schedule lists the steps of one rank. It depends only on sizes and ranks, so the summation order and the bytes sent
are deterministic. ``collectives`` executes the schedules.

The costs below are for p ranks, n bytes, alpha seconds per message and beta seconds per byte. If p is not a power of
two, halving and tree fold the extra ranks in, which adds 2 alpha + 2 n beta.

  ring      2(p-1) alpha + 2(p-1)/p n beta       Patarasuk & Yuan 2009; bandwidth-optimal for any p
  halving   2 log2(p) alpha + 2(p-1)/p n beta    Rabenseifner 2004; Thakur, Rabenseifner & Gropp 2005, 4.4
  tree      log2(p) (alpha + n beta)             recursive doubling; Thakur et al. 2005, 4.1

``cost.choose`` picks the cheapest. Small messages among few ranks are sent directly and need no schedule.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import NamedTuple

ALIGN = 64  # chunk alignment, a multiple of every dtype's size and of the cache line
NO_RANK = -1

Span = tuple[int, int]  # (start, stop) in bytes
NOTHING: Span = (0, 0)


class ScheduleStep(NamedTuple):
    """One step of a schedule, in which a rank sends and receives at the same time.

    Attributes:
        to: Rank to send to, or ``NO_RANK``.
        gives: Byte range to send.
        source: Rank to receive from, or ``NO_RANK``.
        takes: Byte range to receive.
        adds: Whether the received data is reduced into the local data instead of replacing it.
    """

    to: int
    gives: Span
    source: int
    takes: Span
    adds: bool

    @property
    def overlaps(self) -> bool:
        """Whether the step receives into bytes that it is also sending."""
        both = self.to != NO_RANK and self.source != NO_RANK
        return both and max(self.gives[0], self.takes[0]) < min(self.gives[1], self.takes[1])


AllReduceSchedule = Callable[[int, int, int], Iterator[ScheduleStep]]  # (rank, world, nbytes)


def chunk_bounds(nbytes: int, world: int) -> list[int]:
    """Return the boundaries of a buffer's ``world`` aligned chunks. The last chunks may be empty."""
    per_chunk = math.ceil(nbytes / world / ALIGN) * ALIGN
    return [min(k * per_chunk, nbytes) for k in range(world + 1)]


def ring(rank: int, world: int, nbytes: int) -> Iterator[ScheduleStep]:
    chunks = list(pairwise(chunk_bounds(nbytes, world)))
    right = (rank + 1) % world
    left = (rank - 1) % world
    # Reduce-scatter: in step s, send chunk rank-s to the right and add the previous chunk, received from the left.
    for s in range(world - 1):
        yield ScheduleStep(right, chunks[(rank - s) % world], left, chunks[(rank - s - 1) % world], adds=True)
    # All-gather: each rank now holds the sum of chunk rank+1, and the chunks circle the ring once more.
    for s in range(world - 1):
        yield ScheduleStep(right, chunks[(rank + 1 - s) % world], left, chunks[(rank - s) % world], adds=False)


def halving(rank: int, world: int, nbytes: int) -> Iterator[ScheduleStep]:
    return _folded(rank, world, nbytes, _halving)


def tree(rank: int, world: int, nbytes: int) -> Iterator[ScheduleStep]:
    """Yield the steps of recursive doubling, in which a rank swaps its whole buffer with a new partner in each step.

    A reduce followed by a broadcast would send fewer bytes in total but take twice as many steps, and the number of
    steps dominates for small messages.
    """
    return _folded(rank, world, nbytes, _doubling)


def _halving(rank: int, world: int, nbytes: int) -> Iterator[ScheduleStep]:
    """Yield the steps of recursive halving and doubling. ``world`` must be a power of two."""
    bounds = chunk_bounds(nbytes, world)
    # Reduce-scatter by vector halving and distance doubling. This rank still has to sum the chunks lo to hi.
    lo = 0
    hi = world
    halves = list[tuple[int, int, int]]()
    distance = 1
    while distance < world:
        middle = (lo + hi) // 2
        keeps, gives = ((middle, hi), (lo, middle)) if rank & distance else ((lo, middle), (middle, hi))
        yield ScheduleStep(rank ^ distance, _span(bounds, gives), rank ^ distance, _span(bounds, keeps), adds=True)
        halves.append((distance, *gives))
        lo, hi = keeps
        distance *= 2
    # All-gather by vector doubling and distance halving, which retraces those steps.
    for distance, first, last in reversed(halves):
        yield ScheduleStep(
            rank ^ distance, (bounds[lo], bounds[hi]), rank ^ distance, _span(bounds, (first, last)), adds=False
        )
        lo = min(lo, first)
        hi = max(hi, last)


def _doubling(rank: int, world: int, nbytes: int) -> Iterator[ScheduleStep]:
    """Yield the steps of recursive doubling. ``world`` must be a power of two."""
    distance = 1
    while distance < world:
        yield ScheduleStep(rank ^ distance, (0, nbytes), rank ^ distance, (0, nbytes), adds=True)
        distance *= 2


def _folded(rank: int, world: int, nbytes: int, within: AllReduceSchedule) -> Iterator[ScheduleStep]:
    """Adapt the schedule ``within``, which requires a power-of-two world size, to any world size.

    Each extra rank sends its data to the preceding rank, skips the schedule, and then receives the result (Thakur et
    al. 2005, 4.4).
    """
    size = 1 << (world.bit_length() - 1)
    num_aside = world - size
    all_bytes = (0, nbytes)
    paired = rank < 2 * num_aside
    if paired and rank % 2:
        yield ScheduleStep(rank - 1, all_bytes, NO_RANK, NOTHING, adds=False)
        yield ScheduleStep(NO_RANK, NOTHING, rank - 1, all_bytes, adds=False)
        return
    if paired:
        yield ScheduleStep(NO_RANK, NOTHING, rank + 1, all_bytes, adds=True)
    place = rank // 2 if paired else rank - num_aside
    for step in within(place, size, nbytes):
        partner = 2 * step.to if step.to < num_aside else step.to + num_aside
        yield step._replace(to=partner, source=partner)
    if paired:
        yield ScheduleStep(rank + 1, all_bytes, NO_RANK, NOTHING, adds=False)


def _span(bounds: list[int], chunks: tuple[int, int]) -> Span:
    return bounds[chunks[0]], bounds[chunks[1]]


SCHEDULES: dict[str, AllReduceSchedule] = {"ring": ring, "halving": halving, "tree": tree}


def bytes_sent(algorithm: str, rank: int, world: int, nbytes: int) -> int:
    """Return the exact number of bytes that ``rank`` sends in an all-reduce of ``nbytes``."""
    if algorithm == "direct":
        return (world - 1) * nbytes
    return sum(step.gives[1] - step.gives[0] for step in SCHEDULES[algorithm](rank, world, nbytes))


def broadcast_tree(rank: int, world: int, root: int) -> tuple[int, list[int]]:
    """Return the parent and the children of ``rank`` in a binomial broadcast tree.

    Children with larger subtrees come first. The parent of the root is ``NO_RANK``.
    """
    place = (rank - root) % world
    lowest = place & -place if place else 1 << (world - 1).bit_length()
    distances = [1 << k for k in reversed(range(lowest.bit_length() - 1))]
    children = [(place + d + root) % world for d in distances if place + d < world]
    return ((place & (place - 1)) + root) % world if place else NO_RANK, children
