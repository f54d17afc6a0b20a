"""Predicts each pattern's time to the goal for other link speeds and worker counts.

The time of an update is the measured compute time divided among the workers, plus the time that the busiest process
needs to send its data. Each pattern is assumed to need as many examples to reach the goal as it did in the measured
runs. That is exact for patterns that are equivalent to a single process, and an approximation for the others.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from statistics import median

import msgspec

from weft.cost import GIGABIT, LinkSpeed, all_reduce_bytes, endpoint_transport
from weft.driver.planning.prepare import Prepared
from weft.errors import ConfigError
from weft.plan import LinkPlan
from weft.report.measurement import Goal
from weft.tools.comparison.advice import SINGLE_RUN_NOISE, contender
from weft.tools.comparison.goal import is_meaningless
from weft.tools.comparison.results import Prediction, Row, Spread

MBIT = (100, 1_000, 10_000, 100_000)
WORKERS = (2, 4, 8, 16, 32, 64)
BETWEEN_HOSTS = "gloo"  # the transport between hosts, unless workers can join and leave
#: Latencies per collective and per doubling of workers: the consistency check, reduce and broadcast.
LATENCIES_PER_DOUBLING = 3
BYTES_PER_MBIT = 1e6 / 8


class GoalForecast:
    """A model that predicts one pattern's time to the goal for other link speeds and worker counts.

    Args:
        row: The measurements of the pattern's trials.
        prepared: The config and plan that those trials ran with.
        examples: The number of training examples that the pattern needs to reach the goal.
    """

    def __init__(self, row: Row, prepared: Prepared, examples: float) -> None:
        self.row = row
        self.prepared = prepared
        self.pattern = prepared.pattern
        self.facts = prepared.facts
        self.config = prepared.config
        self.examples = examples
        workers = self.config.workers
        uses_endpoints = any(group.uses_endpoint for group in self.pattern.groups(self.facts, workers))
        #: The transport that this pattern would use between hosts.
        self.transport = endpoint_transport(BETWEEN_HOSTS) if uses_endpoints else BETWEEN_HOSTS
        #: Seconds per example. ``compute_s``: computation, summed over all workers. ``exchanging_s``: a lower bound on
        #: communication over any link, for patterns that communicate in every layer or answer messages one by one.
        self.compute_s = median(t.seconds * workers * compute_fraction(t.time) / t.examples for t in row.trials)
        overhead_s = median(t.seconds * (1 - compute_fraction(t.time)) / t.examples for t in row.trials)
        self.exchanging_s = overhead_s if self.pattern.capabilities.splits_model or uses_endpoints else 0.0
        sent = median(t.bytes_per_worker / t.steps for t in row.trials)
        #: Measured traffic divided by planned traffic. The plan cannot predict the size of sparse gradients.
        self.unplanned = (
            1.0
            if self.pattern.capabilities.splits_model
            else max(1.0, sent / max(1.0, self.bytes_of_busiest(workers, GIGABIT)))
        )

    def seconds(self, workers: int, mbit: float) -> float:
        """Return the time to the goal, or infinity if the pattern cannot run on that many workers."""
        if not self.supports_workers(workers):
            return math.inf
        config = msgspec.structs.replace(self.config, workers=workers)
        examples_per_update = self.pattern.workload.examples_per_update(self.facts, config)
        example_s = self.compute_s / workers + max(
            self.exchanging_s, self.exchange_s(workers, mbit) / examples_per_update
        )
        return self.examples * example_s

    def supports_workers(self, workers: int) -> bool:
        """Return True if the pattern can run on ``workers`` workers.

        Tensor and pipeline splits are valid only for the number of workers that was measured.
        """
        workload = self.pattern.workload
        measured = self.config.workers
        if workload.splits_layers(measured) or workload.num_stages(measured) > 1:
            return workers == measured
        try:
            self.pattern.check(self.facts, msgspec.structs.replace(self.config, workers=workers))
        except ConfigError:
            return False
        return workers <= self.config.batch

    def exchange_s(self, workers: int, mbit: float) -> float:
        """Return the predicted seconds of communication per update."""
        speed = LinkSpeed(GIGABIT.latency_s, mbit * BYTES_PER_MBIT)
        latencies = (
            LATENCIES_PER_DOUBLING * math.log2(workers) * self.pattern.costs.exchanges_per_step(self.facts, self.config)
        )
        sent = self.unplanned * self.bytes_of_busiest(workers, speed)
        return speed.seconds(sent, latencies)

    def bytes_of_busiest(self, workers: int, speed: LinkSpeed) -> float:
        """Return the planned bytes that the busiest process sends per update."""
        config = msgspec.structs.replace(self.config, workers=workers)
        links = self.pattern.costs.traffic(
            self.facts,
            config,
            partial(all_reduce_bytes, self.transport, speed=speed),
            self.transport,
        )
        servers = sum(role.count for role in self.pattern.roles(workers) if role.name != "worker")
        share = workers / servers if servers else 1.0  # each server carries the traffic of this many workers
        return share * sum(busiest(links))


def busiest(links: Sequence[LinkPlan]) -> Iterator[int]:
    """Yield, for each process group, the bytes per step on its busiest link."""
    for group in {link.group for link in links}:
        yield max(link.bytes_per_step for link in links if link.group == group)


def compute_fraction(time: dict[str, float]) -> float:
    return time.get("compute", 0.0) + time.get("data", 0.0)


def examples_needed(rows: Sequence[Row], exact: Collection[str], goal: Goal) -> dict[str, float]:
    """Return the number of training examples that each entry needs to reach the goal.

    Entries that missed the goal are normally left out. The exception is an entry in ``exact`` whose run was too short
    to reach it. Such an entry is assumed to need as many examples as the best entry in ``exact``, or as the best entry
    overall if none in ``exact`` reached the goal.

    Any other entry is assumed to need at least that many too, unless its lead exceeds the noise of the runs.

    If only one of several entries remains, the result is empty, because that entry would win every prediction.

    Args:
        rows: The measurements of each entry.
        exact: The entries that are equivalent to training in a single process.
        goal: The goal of the comparison.
    """
    if is_meaningless(rows, goal):
        return {}
    needed = {row.entry: n for row in rows if math.isfinite(n := row.examples_to(goal).middle)}
    assumed = min([n for entry, n in needed.items() if entry in exact] or needed.values(), default=0.0)
    for row in rows:
        if row.entry in exact and Spread.of(t.evaluations[-1].examples for t in row.trials).middle < assumed:
            needed.setdefault(row.entry, assumed)
        elif row.entry not in exact and row.entry in needed:
            noise = max(SINGLE_RUN_NOISE, contender(row, goal).noise)
            if needed[row.entry] < assumed <= needed[row.entry] * (1 + noise):
                needed[row.entry] = assumed
    return {} if len(needed) == 1 and len(rows) > 1 else needed


def forecasts(rows: Sequence[Row], prepared: Mapping[str, Prepared], goal: Goal) -> dict[str, GoalForecast]:
    """Return a ``GoalForecast`` for each entry for which the number of examples needed to reach the goal is known."""
    rows = [row for row in rows if row.trials]
    exact = [entry for entry, run in prepared.items() if not run.pattern.why_not_equivalent(run.facts, run.total_steps)]
    needed = examples_needed(rows, exact, goal)
    return {row.entry: GoalForecast(row, prepared[row.entry], needed[row.entry]) for row in rows if row.entry in needed}


def predict(rows: Sequence[Row], prepared: Mapping[str, Prepared], goal: Goal) -> list[Prediction]:
    """Predict the time to the goal for each link speed and number of workers."""
    each = forecasts(rows, prepared, goal)
    return [
        Prediction(entry=entry, workers=workers, mbit=mbit, seconds=seconds)
        for mbit in MBIT
        for workers in WORKERS
        for entry, one in each.items()
        if math.isfinite(seconds := one.seconds(workers, mbit))
    ]
