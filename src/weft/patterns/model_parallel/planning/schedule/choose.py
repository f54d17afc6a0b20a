"""Ranks pipeline schedules by partitioning the model for each schedule and simulating a step."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from weft.cost import LinkSpeed
from weft.errors import ConfigError
from weft.patterns.model_parallel.planning.schedule.channels import Channel, in_flight
from weft.patterns.model_parallel.planning.schedule.costs import Cost, by_chunk, by_stage, total
from weft.patterns.model_parallel.planning.schedule.partition import Partition, partition
from weft.patterns.model_parallel.planning.schedule.schedules import SCHEDULES, Program, Schedule, find, program
from weft.patterns.model_parallel.planning.schedule.simulate import (
    FREE,
    Costs,
    Simulation,
    peak_activations,
    simulate,
)
from weft.utils.formatting import format_bytes, format_seconds
from weft.utils.name_lists import counted

#: Step times within this fraction count as a tie, which the simpler schedule wins. Predictions are no more accurate
#: than this, and the costs they omit (CPU time per byte sent, a split backward pass on a busy host) favor simpler
#: schedules.
TIE = 0.05


@dataclass(frozen=True)
class PeakMemory:
    """The bytes that each rank needs at its peak, and its limit."""

    needed: Sequence[float]
    allowed: Sequence[float]

    @classmethod
    def of(cls, lists: Program, costs: Costs, allowed: Sequence[float]) -> PeakMemory:
        needed = []
        for rank, activations in enumerate(peak_activations(lists, costs)):
            own = total(cost for cost, at in zip(costs[0], lists.placement, strict=True) if at == rank)
            needed.append(own.state_bytes + own.exchange_bytes + max(activations, own.step_bytes) + own.scratch_bytes)
        return cls(needed, allowed)

    @property
    def load(self) -> float:
        """The highest ratio of a rank's memory to its limit."""
        return max(needed / allowed for needed, allowed in zip(self.needed, self.allowed, strict=True))

    def __str__(self) -> str:
        """Describe the rank with the highest load."""
        rank = max(range(len(self.needed)), key=lambda rank: self.needed[rank] / self.allowed[rank])
        where = f"on pipeline worker {rank}" if len(set(self.allowed)) > 1 else "per worker"
        return f"{format_bytes(self.needed[rank])} of memory (limit {format_bytes(self.allowed[rank])} {where})"


@dataclass(frozen=True, kw_only=True)
class RankedSchedule:
    schedule: Schedule
    partition: Partition
    predicted: Simulation
    memory: PeakMemory

    @property
    def fits(self) -> bool:
        return self.memory.load <= 1

    @property
    def step_s(self) -> float:
        return self.predicted.step_s

    @property
    def stages_per_rank(self) -> int:
        return self.predicted.program.stages_per_rank

    @property
    def words(self) -> str:
        """The schedule's display name, including the number of stages per rank if that number is configurable."""
        return describe_schedule(self.schedule, self.stages_per_rank)

    @property
    def simplicity(self) -> tuple[bool, int, int]:
        """A sort key that prefers an unsplit backward pass, then fewer stages, then the order of ``SCHEDULES``."""
        return self.schedule.splits_backward, self.stages_per_rank, SCHEDULES.index(self.schedule)


def describe_schedule(schedule: Schedule, stages_per_rank: int) -> str:
    if schedule.most_stages == schedule.least_stages:
        return schedule.name
    return f"{schedule.name} with {counted(stages_per_rank, 'stage')} per rank"


def rank_schedules(
    blocks: Sequence[Cost],
    ranks: int,
    microbatches: int,
    link: LinkSpeed | Mapping[Channel, LinkSpeed] = FREE,
    *,
    schedules: Sequence[str] = (),
    stages_per_rank: Sequence[int] = (1, 2, 3, 4),
    speeds: Sequence[float] = (),
    memory_bytes: Sequence[float] = (),
    action_s: float = 0.0,
    cores: float = math.inf,
    shares: Sequence[Sequence[float]] = (),
) -> list[RankedSchedule]:
    """Partition the model for each schedule, simulate a step, and return the results from fastest to slowest.

    Schedules that exceed a memory limit come last. See ``simulate`` for the arguments that are not listed here.

    Args:
        schedules: The schedules to consider. If empty, all are considered.
        stages_per_rank: The stage counts to try, where the schedule and the number of blocks allow them.
        memory_bytes: The memory limit of each rank. There is none by default.
        shares: For each block, the fraction of its work that falls in each time chunk.

    Raises:
        ConfigError: If no schedule supports the stage counts and the number of blocks.
    """
    chunks = len(shares[0]) if shares else 1
    among = [find(name) for name in schedules] or [s for s in SCHEDULES if chunks == 1 or not s.splits_backward]
    wanted = [(schedule, v) for schedule in among for v in sorted(set(stages_per_rank)) if schedule.takes(v)]
    if not wanted:
        raise ConfigError(
            f"Schedule {among[0].name} needs {among[0].stage_count_text}, but stages_per_rank={list(stages_per_rank)} "
            "was requested."
        )
    possible = [(schedule, v) for schedule, v in wanted if ranks * v <= len(blocks)]
    if not possible:
        schedule, v = min(wanted, key=lambda at: at[1])
        partition(blocks, program(schedule, ranks, 1, v).placement)  # raises an error that explains the remedy
    allowed = memory_bytes or [math.inf] * ranks
    cuts = Partitioner(blocks, shares, speeds, allowed)
    ranked = []
    for schedule, v in possible:
        lists = program(schedule, ranks, microbatches, v, chunks)
        cut = cuts.of(lists)
        costs = cuts.costs(cut)
        predicted = simulate(lists, costs, link, action_s=action_s, cores=cores, speeds=speeds)
        memory = PeakMemory.of(lists, costs, allowed)
        ranked.append(RankedSchedule(schedule=schedule, partition=cut, predicted=predicted, memory=memory))
    return sorted(ranked, key=lambda one: (not one.fits, one.step_s, one.simplicity))


def best(ranked: Sequence[RankedSchedule]) -> RankedSchedule:
    """Return the fastest schedule that fits in memory, or a simpler one that is at most 5% slower.

    If no schedule fits, return the one with the lowest load. Memory use is only an estimate, so that is not an error.
    """
    feasible = [one for one in ranked if one.fits]
    if not feasible:
        return min(ranked, key=lambda one: one.memory.load)
    fastest = min(one.step_s for one in feasible)
    return min((one for one in feasible if one.step_s <= fastest * (1 + TIE)), key=lambda one: one.simplicity)


def why(ranked: Sequence[RankedSchedule]) -> str:
    """Explain in one line why ``best`` picks its schedule, including the step times of the main alternatives."""
    choice = best(ranked)
    if not choice.fits:
        return f"{choice.words}: closest to the limit, at {choice.memory}"
    parts = [f"{choice.words}: step {_seconds_and_bubble(choice)}"]
    rest = [one for one in ranked if one is not choice]
    feasible = [one for one in rest if one.fits]
    near_ties = [one for one in feasible if one.step_s < choice.step_s]
    if near_ties:
        parts.append(f"{near_ties[0].words} is less than {TIE:.0%} faster and more complex".replace("%", " %"))
    others = sorted((one for one in feasible if one not in near_ties), key=lambda one: one.step_s)[:1]
    others += [one for one in sorted(feasible, key=lambda one: one.simplicity)[:1] if one not in others + near_ties]
    parts += [f"{one.words} {_seconds_and_bubble(one)}{_messages(one, choice)}" for one in others]
    faster = [one for one in rest if not one.fits and one.step_s < choice.step_s]
    if faster:
        one = min(faster, key=lambda one: one.step_s)
        parts.append(f"{one.words} would take {format_seconds(one.step_s)} but needs {one.memory}")
    return "; ".join(parts)


class Partitioner:
    """Partitions a model's blocks into stages, and caches the results so that similar schedules can reuse them."""

    def __init__(
        self,
        blocks: Sequence[Cost],
        shares: Sequence[Sequence[float]],
        speeds: Sequence[float],
        memory_bytes: Sequence[float],
    ) -> None:
        self.speeds = speeds
        self.memory_bytes = memory_bytes
        self.chunks = by_chunk(blocks, shares)
        #: Each block's cost for one time chunk of a microbatch; partitioning assumes that all chunks cost the same.
        self.pieces = [block.part(1 / len(self.chunks)) for block in blocks]
        self._known: dict[tuple[tuple[int, ...], tuple[int, ...]], Partition] = {}

    def of(self, lists: Program) -> Partition:
        """Return the fastest partition that fits in memory. If none fits, return the one with the lowest load."""
        held = in_flight(lists)
        key = (lists.placement, held)
        if key not in self._known:
            self._known[key] = self._find(lists, held)
        return self._known[key]

    def costs(self, cut: Partition) -> list[list[Cost]]:
        """Return the cost of each stage of the partition ``cut``, indexed as ``[chunk][stage]``."""
        return [by_stage(blocks, cut) for blocks in self.chunks]

    def _find(self, lists: Program, held: tuple[int, ...]) -> Partition:
        search = partial(
            partition, self.pieces, lists.placement, microbatches=lists.pieces, speeds=self.speeds, in_flight=held
        )

        # The search adds up the peaks of a rank's stages, although they may not coincide.
        def load(cut: Partition) -> float:
            return PeakMemory.of(lists, self.costs(cut), self.memory_bytes).load

        fastest = search()
        return fastest if load(fastest) <= 1 else min(fastest, search(memory_bytes=self.memory_bytes), key=load)


def _seconds_and_bubble(one: RankedSchedule) -> str:
    return f"{format_seconds(one.step_s)}, bubble {100 * one.predicted.bubble:.2g} %"


def _messages(one: RankedSchedule, choice: RankedSchedule) -> str:
    if not choice.predicted.messages or one.predicted.messages == choice.predicted.messages:
        return ""
    return f", {one.predicted.messages / choice.predicted.messages:.2g}x the messages"
