"""Discrete-event simulation of a pipeline program's time and memory.

Each rank runs its actions in order, as soon as their inputs have arrived (list scheduling). A channel carries one
message at a time. A message of n bytes occupies it for n / bytes_per_s and arrives latency_s later. If there are fewer
cores than ranks, the busy ranks share them evenly (processor sharing).
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from weft.cost import LinkSpeed
from weft.errors import ConfigError
from weft.patterns.model_parallel.planning.schedule.channels import Channel, channel_order, validate
from weft.patterns.model_parallel.planning.schedule.costs import Cost
from weft.patterns.model_parallel.planning.schedule.schedules import Action, Input, Program

FREE = LinkSpeed(latency_s=0.0, bytes_per_s=math.inf)

#: The cost of one micro-batch, indexed as ``[time chunk][stage]``.
Costs = Sequence[Sequence[Cost]]


class Span(NamedTuple):
    start_s: float
    end_s: float
    action: Action


@dataclass(frozen=True, kw_only=True)
class Simulation:
    """The simulated time of one step. Tuples are indexed by rank.

    The all-reduce of gradients across replicas and the optimizer step are not included.
    """

    program: Program
    step_s: float
    busy_s: tuple[float, ...]  # wall-clock time spent computing
    timeline: tuple[tuple[Span, ...], ...]
    messages: int

    @property
    def bubbles(self) -> tuple[float, ...]:
        """The fraction of the step that each rank spends idle."""
        return tuple(1 - busy / self.step_s if self.step_s else 0.0 for busy in self.busy_s)

    @property
    def bubble(self) -> float:
        """The mean idle fraction over all ranks."""
        return sum(self.bubbles) / len(self.bubbles)


def simulate(
    program: Program,
    costs: Costs,
    link: LinkSpeed | Mapping[Channel, LinkSpeed] = FREE,
    *,
    action_s: float = 0.0,
    cores: float = math.inf,
    speeds: Sequence[float] = (),
) -> Simulation:
    """Simulate one step of ``program``.

    Args:
        link: One speed for all channels, or one per channel.
        action_s: The fixed overhead per action.
        cores: The number of cores that the ranks share. Each rank uses at most one.
        speeds: The speed of each rank, by which its computing times are divided. The default is 1.

    Raises:
        ConfigError: If the program deadlocks or an argument is invalid.
    """
    _check(program, costs, link, cores, action_s)
    run = _Simulator(program, costs, link, action_s, cores, speeds or [1.0] * program.ranks)
    run.simulate_step()
    return Simulation(
        program=program,
        step_s=run.now,
        busy_s=tuple(sum(span.end_s - span.start_s for span in spans) for spans in run.timeline),
        timeline=tuple(tuple(spans) for spans in run.timeline),
        messages=sum(map(len, channel_order(program).values())),
    )


def peak_activations(program: Program, costs: Costs) -> tuple[float, ...]:
    """Return the peak activation memory of each rank, in bytes.

    Messages that were received but not yet used are not counted.
    """
    peaks = []
    for row in program.actions:
        now = most = 0.0
        for stage, kind, piece in row:
            chunk = piece % program.chunks
            nbytes = costs[chunk][stage].activation_bytes
            now += {"F": nbytes, "I": 0.0, "B": -nbytes, "W": -nbytes}[kind]
            most = max(most, now)
        peaks.append(most)
    return tuple(peaks)


class _Simulator:
    """The event loop that simulates one pipeline step.

    Ranks slow down when they have to share cores, so the simulator keeps two clocks. ``now`` is the wall-clock time,
    and ``worked`` is the CPU time that an always-busy rank would have received so far. Running jobs are ordered by
    their end time on the ``worked`` clock, because that time stays fixed when other ranks start or stop.
    """

    def __init__(
        self,
        program: Program,
        costs: Costs,
        link: LinkSpeed | Mapping[Channel, LinkSpeed],
        action_s: float,
        cores: float,
        speeds: Sequence[float],
    ) -> None:
        self.program = program
        self.costs = costs
        self.link = link
        self.action_s = action_s
        self.cores = cores
        self.speeds = speeds
        self.now = self.worked = 0.0
        self.timeline: list[list[Span]] = [[] for _ in range(program.ranks)]
        self.position = [0] * program.ranks
        self.started_s = [0.0] * program.ranks
        self.idle = [True] * program.ranks
        self.available: set[Input] = set()
        self.channel_free_s: defaultdict[Channel, float] = defaultdict(float)
        self.jobs: list[tuple[float, int]] = []  # (virtual end time, rank)
        self.in_transit: list[tuple[float, int, Input]] = []  # (arrival time, receiving rank, input)

    def simulate_step(self) -> None:
        for rank in range(self.program.ranks):
            self.begin(rank)
        while self.jobs or self.in_transit:
            speed = min(1.0, self.cores / len(self.jobs)) if self.jobs else 0.0
            job_ends = self.now + (self.jobs[0][0] - self.worked) / speed if self.jobs else math.inf
            if self.in_transit and self.in_transit[0][0] <= job_ends:
                arrives, rank, what = heapq.heappop(self.in_transit)
                if self.jobs:
                    self.worked = min(self.worked + (arrives - self.now) * speed, self.jobs[0][0])
                self.now = arrives
                self.available.add(what)
                self.begin(rank)
            else:
                self.now = job_ends
                self.worked, rank = heapq.heappop(self.jobs)
                self.finish(rank)

    def begin(self, rank: int) -> None:
        """Start the rank's next action if the rank is idle and the input has arrived."""
        if self.idle[rank] and self.position[rank] < len(self.program.actions[rank]):
            action = self.program.actions[rank][self.position[rank]]
            needed = self.program.needs(action)
            if needed is None or needed in self.available:
                self.idle[rank] = False
                self.started_s[rank] = self.now
                heapq.heappush(self.jobs, (self.worked + self.seconds_of(action) / self.speeds[rank], rank))

    def finish(self, rank: int) -> None:
        action = self.program.actions[rank][self.position[rank]]
        produced = self.program.produces(action)
        channel = self.program.sends(action)
        self.timeline[rank].append(Span(self.started_s[rank], self.now, action))
        if channel is not None and produced is not None:
            speed = self.speed_of(channel)
            takes_s = self.bytes_of(action) / speed.bytes_per_s
            self.channel_free_s[channel] = max(self.channel_free_s[channel], self.now) + takes_s
            heapq.heappush(self.in_transit, (self.channel_free_s[channel] + speed.latency_s, channel[1], produced))
        elif produced is not None:
            self.available.add(produced)
        self.position[rank] += 1
        self.idle[rank] = True
        self.begin(rank)

    def seconds_of(self, action: Action) -> float:
        chunk = action.microbatch % self.program.chunks
        cost = self.costs[chunk][action.stage]
        seconds = {
            "F": cost.forward_s,
            "B": cost.input_gradient_s + cost.weight_gradient_s,
            "I": cost.input_gradient_s,
            "W": cost.weight_gradient_s + cost.split_s,
        }
        return self.action_s + seconds[action.kind]

    def bytes_of(self, action: Action) -> float:
        """Return the size of the activations (forward) or input gradients (backward) that ``action`` produces."""
        source = action.stage if action.kind == "F" else action.stage - 1
        chunk = action.microbatch % self.program.chunks
        return self.costs[chunk][source].output_bytes

    def speed_of(self, channel: Channel) -> LinkSpeed:
        return self.link if isinstance(self.link, LinkSpeed) else self.link[channel]


def _check(
    program: Program,
    costs: Costs,
    link: LinkSpeed | Mapping[Channel, LinkSpeed],
    cores: float,
    action_s: float,
) -> None:
    validate(program)
    if len(costs) != program.chunks:
        raise ConfigError(f"Expected one list of costs per sequence chunk ({program.chunks}), but got {len(costs)}.")
    for stages in costs:
        if len(stages) != program.stages:
            raise ConfigError(f"Expected one cost per stage ({program.stages}), but got {len(stages)}.")
    if not cores > 0:
        raise ConfigError(f"cores={cores} is invalid. Use a positive number.")
    if not 0 <= action_s < math.inf:
        raise ConfigError(f"action_s={action_s} is invalid. Use a finite number of seconds, 0 or more.")
    speeds = [link] if isinstance(link, LinkSpeed) else list(link.values())
    missing = [] if isinstance(link, LinkSpeed) else sorted(channel_order(program).keys() - link.keys())
    if missing:
        raise ConfigError(
            f"No link speed was given from rank {missing[0][0]} to {missing[0][1]}, but {program.schedule} uses that "
            f"connection. Add an entry for {tuple(missing[0])} to `link`."
        )
    for speed in speeds:
        if not (speed.latency_s >= 0 and speed.bytes_per_s > 0 and math.isfinite(speed.latency_s)):
            raise ConfigError(f"{speed} is invalid. A link needs latency_s >= 0 and bytes_per_s > 0.")
