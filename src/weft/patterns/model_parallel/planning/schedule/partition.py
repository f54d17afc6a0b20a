"""Partitioning of blocks into pipeline stages.

For M micro-batches on P ranks, the objective is the step time

    M * pace + (P - 1) * slowest stage        (steady state + bubble)

A stage's time is that of its blocks, divided by the speed of its rank. The pace is the time per micro-batch. With one
stage per rank or a V placement, it is the total time of the slowest rank. With a looped placement, all ranks run their
k-th stages together, so it is the sum over k of the slowest k-th stage. Ties go to the fewest bytes sent between ranks,
and then to the fewest bytes of state and activations (for a V, to the lowest time of the slowest stage).

The search uses dynamic programming and is exact for one stage per rank. With several stages per rank, it finds the best
pace under each of a few bounds on the slowest stage (``SLOWEST``) and keeps the best result. If that exceeds a memory
limit, a local search moves the stage boundaries. A rank's *load* is its memory divided by its limit.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import accumulate, combinations, pairwise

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
    speeds: Sequence[float] = (),
    memory_bytes: Sequence[float] = (),
    in_flight: Sequence[int] = (),
) -> Partition:
    """Split ``blocks`` into stages that minimize the step time within the memory limits.

    If no partition is found that fits, return the one whose highest load is lowest.

    Args:
        placement: The rank of each stage (looped or a V).
        microbatches: The number of micro-batches per step. 0 means four per rank.
        speeds: The speed of each rank. They are equal by default.
        memory_bytes: The memory limit of each rank. There is none by default.
        in_flight: The number of micro-batches whose activations each stage holds at once. Defaults to 1.

    Raises:
        ConfigError: If there are fewer blocks than stages.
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

    table = _PrefixCosts(
        blocks,
        ranks,
        speeds=speeds or [1.0] * num_ranks,
        held=held,
        allowed=memory_bytes or [math.inf] * num_ranks,
        looped=looped,
        microbatches=microbatches or 4 * num_ranks,
    )
    if per_rank == 1:
        cuts = _within_memory(table)
    else:
        cuts = _looped(table) if looped else _v(table)
        if max(table.loads(cuts)) > 1:
            cuts = _move_cuts(table, cuts)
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
Stage = tuple[int, int, int]  # a stage's index, its first block and the block after its last
Round = Sequence[Sequence[float]]  # by begin and end: the lowest time of the slowest stage in a round of these blocks
Sides = tuple[Stage, Stage]  # a rank's two stages in a V. Both have the index of the first, which is the rank.


class _PrefixCosts:
    """Prefix sums over the blocks, which give the cost of any stage in constant time."""

    def __init__(
        self,
        blocks: Sequence[Cost],
        ranks: Sequence[int],
        speeds: Sequence[float],
        held: Sequence[int],
        allowed: Sequence[float],
        looped: bool,
        microbatches: int,
    ) -> None:
        self.num_blocks = len(blocks)
        self.num_ranks = len(speeds)
        self.speeds = [speeds[rank] / max(speeds) for rank in ranks]  # by stage
        self.microbatches = microbatches
        self.ranks = ranks
        self.held = held
        self.allowed = allowed
        self.looped = looped
        self._seconds = [0.0, *accumulate(block.seconds for block in blocks)]
        self._activations = [0.0, *accumulate(block.activation_bytes for block in blocks)]
        self._state = [0.0, *accumulate(block.state_bytes for block in blocks)]
        self._exchange = [0.0, *accumulate(block.exchange_bytes for block in blocks)]
        self._step = [0.0, *accumulate(block.step_bytes for block in blocks)]
        self._scratch = [block.scratch_bytes for block in blocks]
        self.outputs = [block.output_bytes for block in blocks]

    # Costs of one stage

    def seconds(self, stage: int, begin: int, end: int) -> float:
        return (self._seconds[end] - self._seconds[begin]) / self.speeds[stage]

    def memory(self, stage: int, begin: int, end: int) -> float:
        """Return the bytes of the stage's state and activations."""
        activations = self._activations[end] - self._activations[begin]
        return self._state[end] - self._state[begin] + self.held[stage] * activations

    def load(self, *stages: Stage) -> float:
        """Return the load of a rank that runs ``stages``."""
        allowed = self.allowed[self.ranks[stages[0][0]]]
        if allowed == math.inf:
            return 0.0
        lasting = activations = step = scratch = 0.0
        for stage, begin, end in stages:
            lasting += self._state[end] - self._state[begin] + self._exchange[end] - self._exchange[begin]
            activations += self.held[stage] * (self._activations[end] - self._activations[begin])
            step += self._step[end] - self._step[begin]
            scratch = max(scratch, *self._scratch[begin:end])
        return (lasting + max(activations, step) + scratch) / allowed

    def cut_bytes(self, stage: int, begin: int) -> float:
        """Return the bytes exchanged between ``stage``, which starts at block ``begin``, and the previous stage."""
        if stage == 0 or self.ranks[stage] == self.ranks[stage - 1]:
            return 0.0
        return 2 * self.outputs[begin - 1]

    # Costs of a partition

    def by_rank(self, cuts: Cuts) -> list[list[Stage]]:
        result: list[list[Stage]] = [[] for _ in range(self.num_ranks)]
        for stage, rank in enumerate(self.ranks):
            result[rank].append((stage, cuts[stage], cuts[stage + 1]))
        return result

    def loads(self, cuts: Cuts) -> list[float]:
        return [self.load(*stages) for stages in self.by_rank(cuts)]

    def seconds_by_stage(self, cuts: Cuts) -> list[float]:
        return [self.seconds(stage, begin, end) for stage, (begin, end) in enumerate(pairwise(cuts))]

    def pace(self, cuts: Cuts) -> float:
        seconds = self.seconds_by_stage(cuts)
        if not self.looped:
            return max(seconds[rank] + seconds[-1 - rank] for rank in range(self.num_ranks))
        return sum(max(seconds[k : k + self.num_ranks]) for k in range(0, len(seconds), self.num_ranks))

    def slowest_stage(self, cuts: Cuts) -> float:
        return max(self.seconds_by_stage(cuts))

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


def _fewest_bytes(table: _PrefixCosts, slowest: Sequence[float], max_load: float) -> Cuts:
    """Return the stage boundaries that minimize traffic. The caller must ensure that the limits can be met.

    Args:
        slowest: The time limit of each stage, in seconds.
        max_load: The limit on the load of each stage.
    """

    def price(stage: int, begin: int, end: int) -> Price | None:
        if table.seconds(stage, begin, end) > slowest[stage] * TOLERANCE or table.load((stage, begin, end)) > max_load:
            return None
        return table.cut_bytes(stage, begin), table.memory(stage, begin, end)

    cuts = _best_cuts(table, price)
    assert cuts is not None
    return cuts


def _within_memory(table: _PrefixCosts) -> Cuts:
    """Return the fastest stage boundaries that fit in memory, with one stage per rank.

    If no partition fits, minimize the highest load, then the total excess, and then the time.
    """
    max_load = 1.0

    def price(stage: int, begin: int, end: int) -> Price | None:
        load = table.load((stage, begin, end))
        return (max(0.0, load - 1), table.seconds(stage, begin, end)) if load <= max_load else None

    if fastest := _best_cuts(table, price):
        return _fewest_bytes(table, [table.pace(fastest)] * len(table.ranks), max_load)
    max_load = max(table.loads(_lightest(table)))
    closest = _best_cuts(table, price)
    assert closest is not None
    return closest


def _lightest(table: _PrefixCosts) -> Cuts:
    """Return the stage boundaries that minimize the highest load of a single stage."""
    cuts = _best_cuts(table, lambda *stage: (0.0, table.load(stage)))
    assert cuts is not None
    return cuts


def _bounds(table: _PrefixCosts) -> list[float]:
    """Return the candidate time limits for the slowest stage, in seconds. The search runs once for each limit."""
    evenest = _best_cuts(table, lambda *stage: (0.0, table.seconds(*stage)))
    assert evenest is not None
    return [table.slowest_stage(evenest) * times * TOLERANCE for times in SLOWEST]


def _looped(table: _PrefixCosts) -> Cuts:
    """Return the best stage boundaries for a looped placement, ignoring the memory limits."""
    known: dict[tuple[float, ...], Round] = {}  # by the speeds, whose order is reversed in the second round of a V
    rounds = []
    for first in range(0, len(table.ranks), table.num_ranks):
        speeds = tuple(table.speeds[first : first + table.num_ranks])
        if speeds not in known:
            known[speeds] = [_slowest_of_round(table, first, begin) for begin in range(table.num_blocks)]
        rounds.append(known[speeds])
    candidates = [_best_rounds(table, rounds, bound) for bound in _bounds(table)]
    slowest = min(
        candidates, key=lambda slowest: table.microbatches * sum(slowest) + (table.num_ranks - 1) * max(slowest)
    )
    return _fewest_bytes(table, [seconds for seconds in slowest for _ in range(table.num_ranks)], math.inf)


def _best_rounds(table: _PrefixCosts, rounds: Sequence[Round], bound: float) -> tuple[float, ...]:
    """Find the best division of the blocks for a looped placement, and return the slowest stage time of each round.

    A round is a group of consecutive stages, one on each rank. The search minimizes the sum of the returned times.

    Args:
        bound: The time limit for any stage.
    """
    impossible: tuple[float, tuple[float, ...]] = (math.inf, ())
    best = [(0.0, ()), *[impossible] * table.num_blocks]  # by end
    for by_begin in rounds:
        before = best
        best = [impossible] * (table.num_blocks + 1)
        for begin, slowest in enumerate(by_begin):
            seconds, so_far = before[begin]
            for end in range(begin + table.num_ranks, table.num_blocks + 1):
                if slowest[end] <= bound and seconds + slowest[end] < best[end][0]:
                    best[end] = seconds + slowest[end], (*so_far, slowest[end])
    return best[-1][1]


def _slowest_of_round(table: _PrefixCosts, first: int, begin: int) -> list[float]:
    """Compute how well the blocks from ``begin`` onward can be balanced over the round that starts at stage ``first``.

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
                last = table.seconds(first + stage, middle, end)
                if last >= best[end]:
                    break
                best[end] = min(best[end], max(last, before[middle]))
    return best


# V placement


def _v(table: _PrefixCosts) -> Cuts:
    """Return the best stage boundaries for a V placement, ignoring the memory limits."""
    tried = _looped(table)

    def seconds(at: Sides) -> Price:
        return 0.0, sum(table.seconds(*stage) for stage in at)

    def sent(at: Sides) -> Price:
        (_, _, a), (_, b, _) = at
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
    last = table.num_ranks - 1
    for rank in range(last):
        before = frontier
        frontier = {}
        for (i, j), (so_far, left, right) in before.items():
            for a, b in _both_sides(table, i, j, rank, rank_s, stage_s):
                added, largest = price(((rank, i, a), (rank, b, j)))
                here = (so_far[0] + added, max(so_far[1], largest))
                if (a, b) not in frontier or here < frontier[a, b][0]:
                    frontier[a, b] = here, (*left, a), (b, *right)
    # The two stages of the innermost rank are adjacent.
    ways = []
    for (i, j), (so_far, left, right) in frontier.items():
        for m in range(i + 1, j) if table.seconds(last, i, j) <= rank_s else ():
            slower_s = max(table.seconds(last, i, m), table.seconds(last, m, j))
            if slower_s <= stage_s:
                largest = max(so_far[1], price(((last, i, m), (last, m, j)))[1])
                ways.append(((so_far[0], largest, slower_s), (*left, m, *right)))
    return min(ways)[1]


def _both_sides(
    table: _PrefixCosts, i: int, j: int, rank: int, rank_s: float, stage_s: float
) -> Iterator[tuple[int, int]]:
    """Yield the ways in which ``rank`` can take a stage from each end of blocks ``i:j`` within the time limits.

    A result ``(a, b)`` gives blocks ``i:a`` and ``b:j`` to the rank, and leaves ``a:b`` for the remaining ranks.
    """
    inner = table.speeds[rank + 1 : table.num_ranks]
    inner_s = sum(inner) / table.speeds[rank] * rank_s  # the most that the remaining ranks can take, in this one's time
    for a in range(i + 1, j):
        early_s = table.seconds(rank, i, a)
        if early_s > stage_s:
            return
        for b in reversed(range(a + 2 * len(inner), j)):
            late_s = table.seconds(rank, b, j)
            if late_s > stage_s or early_s + late_s > rank_s:
                break
            if table.seconds(rank, a, b) <= inner_s:
                yield a, b


# Local search under memory limits


def _move_cuts(table: _PrefixCosts, fastest: Cuts) -> Cuts:
    """Move stage boundaries until no move improves the partition. Fitting in memory has the highest priority."""
    load = cache(table.load)  # a move leaves most ranks as they are

    # Values are rounded to nine digits, so that sums in a different order compare equal.
    def excess(cuts: Cuts) -> list[float]:
        loads = (load(*stages) for stages in table.by_rank(cuts))
        return sorted((round(each, 9) for each in loads if each > 1), reverse=True)

    def rate(cuts: Cuts) -> tuple[list[float], float, float]:
        return excess(cuts), float(f"{table.step(cuts):.9g}"), table.sent(cuts)

    def descend(cuts: Cuts) -> Cuts:
        while True:
            rating = rate(cuts)
            better = (other for other in _moves(cuts) if excess(other) <= rating[0] and rate(other) < rating)
            if (moved := next(better, None)) is None:
                return cuts
            cuts = moved

    lightest = _lightest(table)
    if excess(lightest):  # the limits leave little choice, and the way from the fastest partition is long
        return descend(min(fastest, lightest, key=rate))
    return min(descend(fastest), descend(lightest), key=rate)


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
