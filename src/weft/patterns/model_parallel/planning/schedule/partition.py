"""Partitioning of blocks into pipeline stages.

For M micro-batches on P ranks, the objective is the step time

    M * pace + (P - 1) * slowest stage        (steady state + bubble)

The pace is the time per micro-batch. With one stage per rank or a V placement, it is the total time of the slowest
rank. With a looped placement, all ranks run their k-th stages together, so it is the sum over k of the slowest k-th
stage. Ties go to the fewest bytes sent between ranks, and then to the lowest peak memory (for a V, to the lowest time
of the slowest stage).

The search uses dynamic programming and is exact for one stage per rank. With several stages per rank, it finds the best
pace under each of a few bounds on the slowest stage (``SLOWEST``) and keeps the best result. If that exceeds the memory
limit, a local search moves the stage boundaries.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, combinations, pairwise

from weft.codecs.selection import format_size
from weft.errors import ConfigError
from weft.patterns.model_parallel.planning.schedule.costs import Cost
from weft.patterns.model_parallel.planning.schedule.schedules import place
from weft.utils.name_lists import counted

#: Upper bounds on the slowest stage, as multiples of its minimum possible time.
SLOWEST = (1.0, 1.1, 1.25, 1.5, 2.0, math.inf)
TOLERANCE = 1 + 1e-9  # tolerance for floating-point sums in a different order


Partition = tuple[range, ...]  # the blocks of each stage


def partition(
    blocks: Sequence[Cost],
    placement: Sequence[int],
    *,
    microbatches: int = 0,
    memory_bytes: float = math.inf,
    in_flight: Sequence[int] = (),
) -> Partition:
    """Split ``blocks`` into stages that minimize the step time.

    Args:
        placement: The rank of each stage (looped or a V).
        microbatches: The number of micro-batches per step. 0 means four per rank.
        memory_bytes: The limit per rank for state and activations.
        in_flight: The number of micro-batches whose activations each stage holds at once. Defaults to 1.

    Raises:
        ConfigError: If there are fewer blocks than stages, or no partition was found that fits in memory.
    """
    ranks = tuple(placement)
    held = tuple(in_flight) or (1,) * len(ranks)
    num_ranks = len(set(ranks))
    per_rank = len(ranks) // num_ranks if ranks else 0
    looped = bool(ranks) and ranks == place("looped", num_ranks, per_rank)
    if not looped and not (per_rank == 2 and ranks == place("v", num_ranks, 2)):
        raise ConfigError(
            f"placement={list(ranks)} is neither looped (such as [0, 1, 2, 0, 1, 2]) nor a V (such as [0, 1, 2, 2, 1, "
            "0]). Use one of these two forms."
        )
    if len(held) != len(ranks):
        raise ConfigError(f"in_flight needs one value per stage ({len(ranks)}), but its length is {len(held)}.")
    if len(blocks) < len(ranks):
        raise ConfigError(_too_few(len(blocks), num_ranks, per_rank))

    if not any(block.seconds for block in blocks):
        raise ConfigError("Every block costs 0 seconds. Measure the blocks, or give each a cost of 1.")

    table = _PrefixCosts(blocks, ranks, num_ranks, held, memory_bytes, looped, microbatches or 4 * num_ranks)
    moved = False
    if per_rank == 1:
        cuts = _within_memory(table)
    else:
        cuts = _looped(table) if looped else _v(table)
        if max(table.memory_by_rank(cuts)) > memory_bytes:
            cuts = _move_cuts(table, cuts)
            moved = True
    memory = table.memory_by_rank(cuts)
    if max(memory) > memory_bytes:
        raise ConfigError(
            f"The model does not fit in {format_size(memory_bytes)} per rank. With the best "
            f"partition{' found' if moved else ''}, one rank still needs {format_size(max(memory))}. Use more than "
            f"{counted(num_ranks, 'rank')}, or smaller micro-batches."
        )
    return tuple(range(begin, end) for begin, end in pairwise(cuts))


def _too_few(blocks: int, ranks: int, per_rank: int) -> str:
    remedies = []
    if blocks >= per_rank:
        remedies.append(f"at most {counted(blocks // per_rank, 'rank')}")
    fit = blocks // ranks
    if per_rank > 1 and fit:
        remedies.append(f"at most {counted(fit, 'stage')} per rank")
    remedies.append("more and smaller blocks in the task's blocks(model)")
    each = f" ({per_rank} on each of {ranks} ranks)" if per_rank > 1 else ""
    return (
        f"{blocks} parts (the model's blocks, plus the code after the last one) cannot fill {ranks * per_rank} "
        f"stages{each}. Use {', or '.join(remedies)}."
    )


Cuts = tuple[int, ...]  # the first block of each stage, followed by the number of blocks
Price = tuple[float, float]  # (term that is summed over stages, term that is maximized over stages)
Sides = tuple[tuple[int, int], tuple[int, int]]  # the (begin, end) blocks of a rank's two stages in a V


class _PrefixCosts:
    """Prefix sums over the blocks, which give the cost of any stage in constant time."""

    def __init__(
        self,
        blocks: Sequence[Cost],
        ranks: Sequence[int],
        num_ranks: int,
        held: Sequence[int],
        allowed: float,
        looped: bool,
        microbatches: int,
    ) -> None:
        self.num_blocks = len(blocks)
        self.num_ranks = num_ranks
        self.microbatches = microbatches
        self.ranks = ranks
        self.held = held
        self.allowed = allowed
        self.looped = looped
        self._seconds = [0.0, *accumulate(block.seconds for block in blocks)]
        self._activations = [0.0, *accumulate(block.activation_bytes for block in blocks)]
        self._state = [0.0, *accumulate(block.state_bytes for block in blocks)]
        self.outputs = [block.output_bytes for block in blocks]

    # Costs of one stage

    def seconds(self, begin: int, end: int) -> float:
        return self._seconds[end] - self._seconds[begin]

    def memory(self, stage: int, begin: int, end: int) -> float:
        activations = self._activations[end] - self._activations[begin]
        return self._state[end] - self._state[begin] + self.held[stage] * activations

    def cut_bytes(self, stage: int, begin: int) -> float:
        """Return the bytes exchanged between ``stage``, which starts at block ``begin``, and the previous stage."""
        if stage == 0 or self.ranks[stage] == self.ranks[stage - 1]:
            return 0.0
        return 2 * self.outputs[begin - 1]

    # Costs of a partition

    def seconds_by_rank(self, cuts: Cuts) -> list[float]:
        result = [0.0] * self.num_ranks
        for rank, stage in zip(self.ranks, pairwise(cuts)):
            result[rank] += self.seconds(*stage)
        return result

    def memory_by_rank(self, cuts: Cuts) -> list[float]:
        result = [0.0] * self.num_ranks
        for stage, (begin, end) in enumerate(pairwise(cuts)):
            result[self.ranks[stage]] += self.memory(stage, begin, end)
        return result

    def pace(self, cuts: Cuts) -> float:
        if not self.looped:
            return max(self.seconds_by_rank(cuts))
        seconds = [self.seconds(*stage) for stage in pairwise(cuts)]
        return sum(max(seconds[k : k + self.num_ranks]) for k in range(0, len(seconds), self.num_ranks))

    def slowest_stage(self, cuts: Cuts) -> float:
        return max(self.seconds(*stage) for stage in pairwise(cuts))

    def step(self, cuts: Cuts) -> float:
        return self.microbatches * self.pace(cuts) + (self.num_ranks - 1) * self.slowest_stage(cuts)

    def sent(self, cuts: Cuts) -> float:
        return sum(self.cut_bytes(stage, begin) for stage, begin in enumerate(cuts[:-1]))


# One stage per rank, and looped placements


def _best_cuts(table: _PrefixCosts, price: Callable[[int, int, int], Price | None]) -> Cuts | None:
    """Find the stage boundaries that minimize a cost function, using dynamic programming.

    Args:
        price: The cost function. ``price(stage, begin, end)`` returns two costs for a stage that holds blocks
            ``begin:end``. The search minimizes the sum of the first cost over all stages, and breaks ties by the
            maximum of the second. A result of None forbids that stage and all longer ones with the same ``end``.

    Returns:
        The stage boundaries, or None if every partition contains a forbidden stage.
    """
    best: list[tuple[Price, Cuts] | None] = [((0.0, 0.0), (0,))] + [None] * table.num_blocks  # by end
    for stage in range(len(table.ranks)):
        before = best
        best = [None] * (table.num_blocks + 1)
        for end in range(stage + 1, table.num_blocks + 1):
            for begin in reversed(range(stage, end)):
                priced = price(stage, begin, end)
                if priced is None:
                    break
                best_so_far = best[end]
                so_far = before[begin]
                if so_far is not None:
                    (added, largest), cuts = so_far
                    here = (added + priced[0], max(largest, priced[1]))
                    if best_so_far is None or here < best_so_far[0]:
                        best[end] = here, (*cuts, end)
    last = best[table.num_blocks]
    return None if last is None else last[1]


def _fewest_bytes(table: _PrefixCosts, slowest: Sequence[float], allowed: float) -> Cuts:
    """Return the stage boundaries that minimize traffic. The caller must ensure that the limits can be met.

    Args:
        slowest: The time limit of each stage, in seconds.
        allowed: The memory limit of each stage, in bytes.
    """

    def price(stage: int, begin: int, end: int) -> Price | None:
        memory = table.memory(stage, begin, end)
        if table.seconds(begin, end) > slowest[stage] * TOLERANCE or memory > allowed:
            return None
        return table.cut_bytes(stage, begin), memory

    cuts = _best_cuts(table, price)
    assert cuts is not None
    return cuts


def _within_memory(table: _PrefixCosts) -> Cuts:
    """Return the fastest stage boundaries that fit in memory, with one stage per rank.

    If no partition fits, return the one with the lowest peak memory.
    """

    def seconds(stage: int, begin: int, end: int) -> Price | None:
        return (0.0, table.seconds(begin, end)) if table.memory(stage, begin, end) <= table.allowed else None

    fastest = _best_cuts(table, seconds)
    if fastest is not None:
        return _fewest_bytes(table, [table.pace(fastest)] * len(table.ranks), table.allowed)
    least = _best_cuts(table, lambda *stage: (0.0, table.memory(*stage)))
    assert least is not None
    return least


def _bounds(table: _PrefixCosts) -> list[float]:
    """Return the candidate time limits for the slowest stage, in seconds. The search runs once for each limit."""
    evenest = _best_cuts(table, lambda stage, begin, end: (0.0, table.seconds(begin, end)))
    assert evenest is not None
    return [table.slowest_stage(evenest) * times * TOLERANCE for times in SLOWEST]


def _looped(table: _PrefixCosts) -> Cuts:
    """Return the best stage boundaries for a looped placement, ignoring the memory limit."""
    rounds = [_slowest_of_round(table, begin) for begin in range(table.num_blocks)]
    candidates = [_best_rounds(table, rounds, bound) for bound in _bounds(table)]
    slowest = min(
        candidates, key=lambda slowest: table.microbatches * sum(slowest) + (table.num_ranks - 1) * max(slowest)
    )
    return _fewest_bytes(table, [seconds for seconds in slowest for _ in range(table.num_ranks)], math.inf)


def _best_rounds(table: _PrefixCosts, rounds: Sequence[Sequence[float]], bound: float) -> tuple[float, ...]:
    """Find the best division of the blocks for a looped placement, and return the slowest stage time of each round.

    A round is a group of consecutive stages, one on each rank. The search minimizes the sum of the returned times.

    Args:
        rounds: ``rounds[begin][end]`` is the lowest possible time of the slowest stage in a round that covers blocks
            ``begin:end``.
        bound: The time limit for any stage.
    """
    impossible: tuple[float, tuple[float, ...]] = (math.inf, ())
    best = [(0.0, ()), *[impossible] * table.num_blocks]  # by end
    for _ in range(len(table.ranks) // table.num_ranks):
        before = best
        best = [impossible] * (table.num_blocks + 1)
        for begin, slowest in enumerate(rounds):
            seconds, so_far = before[begin]
            for end in range(begin + table.num_ranks, table.num_blocks + 1):
                if slowest[end] <= bound and seconds + slowest[end] < best[end][0]:
                    best[end] = seconds + slowest[end], (*so_far, slowest[end])
    return best[-1][1]


def _slowest_of_round(table: _PrefixCosts, begin: int) -> list[float]:
    """Compute how well the blocks from ``begin`` onward can be balanced over one stage per rank.

    Entry ``end`` of the result is the time of the slowest stage in the best split of blocks ``begin:end``. It is
    infinite if that range has fewer blocks than there are ranks.
    """
    best = [math.inf] * (table.num_blocks + 1)
    best[begin] = 0.0
    for stage in range(table.num_ranks):
        before = best
        best = [math.inf] * (table.num_blocks + 1)
        for end in range(begin + stage + 1, table.num_blocks + 1):
            for middle in reversed(range(begin + stage, end)):
                last = table.seconds(middle, end)
                if last >= best[end]:
                    break
                best[end] = min(best[end], max(last, before[middle]))
    return best


# V placement


def _v(table: _PrefixCosts) -> Cuts:
    """Return the best stage boundaries for a V placement, ignoring the memory limit."""
    tried = _looped(table)

    def seconds(at: Sides) -> Price:
        return 0.0, sum(table.seconds(*stage) for stage in at)

    def sent(at: Sides) -> Price:
        (_, a), (b, _) = at
        return 2 * (table.outputs[a - 1] + table.outputs[b - 1]), max(table.seconds(*stage) for stage in at)

    candidates = []
    for bound in _bounds(table):
        possible = table.pace(tried) if table.slowest_stage(tried) <= bound else 2 * bound
        candidates.append(_inwards(table, possible, bound, seconds))
    cuts = min(candidates, key=table.step)
    return _inwards(table, table.pace(cuts), table.slowest_stage(cuts), sent)


def _inwards(table: _PrefixCosts, rank_s: float, stage_s: float, price: Callable[[Sides], Price]) -> Cuts:
    """Find the stage boundaries that minimize the cost function ``price`` for a V placement.

    In a V placement, each rank holds one early and one late stage. The search therefore works inward, giving each rank
    one stage from each end of the remaining blocks. The caller must ensure that the limits can be met.

    Args:
        rank_s: The time limit for a rank's two stages together.
        stage_s: The time limit for a single stage.
        price: A function that returns two costs for a rank's pair of stages, as in ``_best_cuts``.
    """
    rank_s = rank_s * TOLERANCE
    stage_s = stage_s * TOLERANCE
    frontier: dict[tuple[int, int], tuple[Price, Cuts, Cuts]] = {
        (0, table.num_blocks): ((0.0, 0.0), (0,), (table.num_blocks,))
    }
    for ranks_left in reversed(range(1, table.num_ranks)):
        before = frontier
        frontier = {}
        for (i, j), (so_far, left, right) in before.items():
            for a, b in _both_sides(table, i, j, ranks_left, rank_s, stage_s):
                added, largest = price(((i, a), (b, j)))
                here = (so_far[0] + added, max(so_far[1], largest))
                if (a, b) not in frontier or here < frontier[a, b][0]:
                    frontier[a, b] = here, (*left, a), (b, *right)
    # The two stages of the innermost rank are adjacent.
    ways = [
        (
            (so_far[0], max(so_far[1], price(((i, m), (m, j)))[1]), max(table.seconds(i, m), table.seconds(m, j))),
            (*left, m, *right),
        )
        for (i, j), (so_far, left, right) in frontier.items()
        for m in range(i + 1, j)
        if table.seconds(i, j) <= rank_s and max(table.seconds(i, m), table.seconds(m, j)) <= stage_s
    ]
    return min(ways)[1]


def _both_sides(
    table: _PrefixCosts, i: int, j: int, ranks_left: int, rank_s: float, stage_s: float
) -> Iterator[tuple[int, int]]:
    """Yield the ways in which one rank can take a stage from each end of blocks ``i:j`` within the time limits.

    A result ``(a, b)`` gives blocks ``i:a`` and ``b:j`` to the rank, and leaves ``a:b`` for the remaining ranks.
    """
    for a in range(i + 1, j):
        if table.seconds(i, a) > stage_s:
            return
        for b in reversed(range(a + 2 * ranks_left, j)):
            if table.seconds(b, j) > stage_s or table.seconds(i, a) + table.seconds(b, j) > rank_s:
                break
            if table.seconds(a, b) <= ranks_left * rank_s:
                yield a, b


# Local search under a memory limit


def _move_cuts(table: _PrefixCosts, cuts: Cuts) -> Cuts:
    """Move stage boundaries until no move improves the partition. Fitting in memory has the highest priority."""

    def rate(cuts: Cuts) -> tuple[float, ...]:
        memory = table.memory_by_rank(cuts)
        excess = sum(max(0.0, nbytes - table.allowed) for nbytes in memory)
        # Round to nine digits, so that sums in a different order compare equal.
        return tuple(float(f"{x:.9g}") for x in (excess, table.step(cuts), table.sent(cuts), max(memory)))

    rating = rate(cuts)
    moved = True
    while moved:
        moved = False
        for other in _moves(cuts):
            if (rated := rate(other)) < rating:
                cuts = other
                rating = rated
                moved = True
                break
    return cuts


def _moves(cuts: Cuts) -> Iterator[Cuts]:
    """Yield the partitions that the local search can reach from ``cuts`` in one move.

    A move shifts consecutive stage boundaries by one block in the same direction, or two boundaries in opposite
    directions.
    """
    inner = range(1, len(cuts) - 1)
    together = [range(a, b + 1) for a in inner for b in inner if a <= b]
    shifts = [dict.fromkeys(at, by) for at in together for by in (-1, 1)]
    shifts += [{a: by, b: -by} for a, b in combinations(inner, 2) for by in (-1, 1)]
    for shift in shifts:
        other = tuple(cut + shift.get(k, 0) for k, cut in enumerate(cuts))
        if all(begin < end for begin, end in pairwise(other)):
            yield other
