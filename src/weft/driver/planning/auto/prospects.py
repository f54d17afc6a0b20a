"""Plans a running job again for its measured speeds, and predicts the step after each possible switch.

Nothing here starts a process, so it can run while the workers train.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from weft.clusters.base import Session
from weft.config import AutoLayout, Config
from weft.cost import LinkSpeed
from weft.driver.planning.auto.balancing import BALANCED, with_automatic_balance
from weft.driver.planning.auto.forecast import bound_of, step_of
from weft.driver.planning.auto.ranking import why_batches_matter
from weft.driver.planning.auto.switch_policy import Option, Prospects, Sample
from weft.driver.planning.auto_choices import apply_measured
from weft.driver.planning.choices import Choices, adapt_to_task, with_resolved
from weft.engine.machines import EQUAL_SPEEDS
from weft.errors import ConfigError
from weft.job.layouts import ONE_HOST, Layout, in_layout, layouts_for, ranks_in
from weft.utils.formatting import format_rate, format_seconds

BOUND_SLACK = 1.2  # a layout between several workers takes at least this multiple of its lower bound
LEAST_LINK_SHARE = 1e-4  # the search for a link's rate ends at this share of its benchmarked rate
BISECTIONS = 10
STATE_BYTES_PER_S = 1e9  # for a snapshot that stays on its host


class Conditions(NamedTuple):
    """The speed of each worker, and the rate of the link between the hosts, which is 0 if there is none."""

    speeds: Sequence[float]
    bytes_per_s: float = 0.0


def auto_of(choices: Choices) -> AutoLayout:
    auto = choices.resolved.config.auto
    assert auto is not None
    return auto


def planned_conditions(choices: Choices) -> Conditions:
    machines = choices.resolved.facts.machines
    link = machines.link if machines.between_hosts else None
    return Conditions(auto_of(choices).speeds, link.bytes_per_s if link else 0.0)


def preflight_speed(choices: Choices) -> float:
    """Return the speed of the process that the preflight has timed, on the scale of ``Conditions``."""
    return auto_of(choices).speeds[0] / choices.resolved.facts.machines.worker(0).speed


def busy_seconds(choices: Choices, examples: Sequence[float]) -> list[float]:
    """Return the time for which each worker would compute on its ``examples`` at a speed of 1."""
    resolved = choices.resolved
    seconds = resolved.pattern.costs.busy_seconds(resolved.facts, resolved.config, choices.transport.name, examples)
    return [each * preflight_speed(choices) for each in seconds]


def training_s(choices: Choices) -> float:
    """Return the predicted time of a step without loading, like ``Sample.step_s``."""
    step = step_of(choices)
    return step.whole_s - step.seconds.get("loading", 0.0)


def under(choices: Choices, conditions: Conditions) -> Choices:
    """Return the same plan on machines with other speeds."""
    config, facts = choices.resolved.config, choices.resolved.facts
    unit = preflight_speed(choices)
    machines = facts.machines.with_speeds([speed / unit for speed in conditions.speeds])
    config = replace(config, auto=replace(auto_of(choices), speeds=list(conditions.speeds)))

    planned_rate = planned_conditions(choices).bytes_per_s
    if planned_rate and conditions.bytes_per_s and config.measured:
        factor = conditions.bytes_per_s / planned_rate
        neighbours = {
            name: LinkSpeed(link.latency_s, factor * link.bytes_per_s) for name, link in machines.named_links.items()
        }
        measured = replace(config.measured, bytes_per_s=conditions.bytes_per_s, neighbours=neighbours)
        config = replace(config, measured=measured)
        machines = replace(machines, link=measured.speed, named_links=neighbours)
    resolved = dataclasses.replace(choices.resolved, config=config, facts=replace(facts, machines=machines))
    return dataclasses.replace(choices, resolved=resolved)


def adapted(choices: Choices) -> Choices:
    """Return the same layout with the batch sizes and stages that suit its machines. Its memory is not checked."""
    facts = choices.resolved.facts
    config = with_automatic_balance(choices.resolved.config, facts)
    measured = config.measured and replace(config.measured, pipeline=None)
    link = choices.transport.links(choices.resolved.pattern, facts)[0]
    resolved, _ = adapt_to_task(apply_measured(config, facts, link.transport, link.world, measured), done=0)
    return dataclasses.replace(choices, resolved=resolved)


def describe_stages(config: Config) -> str:
    choice = config.pipeline_choice
    return f"stages of {' + '.join(map(str, choice.items))} model parts ({choice.schedule})" if choice else ""


class Replanning:
    """The plans that a run could switch to, for one typical sample.

    Args:
        current: The plan with which it trains.
        best_rate: The highest rate that a benchmark has measured for its link.

    Attributes:
        conditions: Those that explain the sample.
        same_layout: The current layout with other batch sizes or stages, by the option's name.
        layouts: The other layouts with their configs, by name.
    """

    def __init__(self, current: Choices, pace: Sample, best_rate: float, session: Session) -> None:
        self.current = current
        self.pace = pace
        self.session = session
        self.same_layout: dict[str, Choices] = {}
        self.layouts: dict[str, tuple[Layout, Config]] = {}

        planned = planned_conditions(current)
        self.conditions = Conditions(pace.speeds, planned.bytes_per_s)
        self.step_s = pace.step_s
        if current.resolved.config.balance == "auto":  # the workers adjust their batch sizes without a switch
            seconds = step_of(under(current, self.conditions)).seconds
            self.step_s -= max(0.0, pace.compute_s - seconds["computing"] - seconds["optimizer"])
        if planned.bytes_per_s:
            self.conditions = Conditions(pace.speeds, self._fitted_rate(max(best_rate, planned.bytes_per_s)))
        self.now = under(current, self.conditions)
        self.error = self.step_s / training_s(self.now)  # the factor that the predictions do not explain

    def _fitted_rate(self, best_rate: float) -> float:
        """Return the link's rate for which the predicted step has the measured length."""

        def step_s_at(rate: float) -> float:
            return training_s(under(self.current, Conditions(self.pace.speeds, rate)))

        planned = self.conditions.bytes_per_s
        error = self.step_s / step_s_at(planned)
        if 1 / EQUAL_SPEEDS <= error <= EQUAL_SPEEDS:
            return planned
        low, high = (LEAST_LINK_SHARE * best_rate, planned) if error > 1 else (planned, best_rate)
        for _ in range(BISECTIONS):
            middle = math.sqrt(low * high)
            low, high = (middle, high) if step_s_at(middle) > self.step_s else (low, middle)
        return high

    def prospects(self, restart_s: float, state_bytes: int, others: Mapping[str, Choices | str]) -> Prospects:
        """Predict every switch.

        Args:
            restart_s: The time that the workers take to stop and to start again.
            state_bytes: The size of a snapshot.
            others: See ``Choices.others``.
        """
        moving_s = state_bytes / (self.conditions.bytes_per_s or STATE_BYTES_PER_S)
        options = list(self._in_same_layout(restart_s, moving_s))
        preflight_s = restart_s + self.current.checking_s  # it starts like a worker
        for name, step_s in self._other_layouts(others):
            options.append(Option(name, "layout", step_s, restart_s + moving_s + preflight_s))
        return Prospects(self.step_s, options)

    def _in_same_layout(self, restart_s: float, moving_s: float) -> Iterator[Option]:
        before = self.now.resolved.config
        choices = with_resolved(self.now, adapted(self.now).resolved, self.session)
        config = choices.resolved.config
        if choices.shortage and not self.current.shortage:
            return
        step_s = self.error * training_s(choices)
        if config.balance != before.balance:
            self.same_layout[BALANCED] = choices
            yield Option(BALANCED, "batches", step_s, restart_s + moving_s)
        elif (name := describe_stages(config)) != describe_stages(before):
            self.same_layout[name] = choices
            yield Option(name, "stages", step_s, restart_s + moving_s / config.workers)

    def _other_layouts(self, others: Mapping[str, Choices | str]) -> Iterator[tuple[str, float]]:
        config, facts = self.now.resolved.config, self.now.resolved.facts
        auto = auto_of(self.now)
        keeps_batches = bool(why_batches_matter(facts, config))
        for layout in layouts_for(auto.hosts, auto.speeds, config.idle_hosts, facts.model.experts.values()):
            known = others.get(layout.name)
            if layout.name == auto.name or isinstance(known, str) or (keeps_batches and not layout.keeps_batches):
                continue
            if known and known.shortage:
                continue
            if layout.slower_than and not isinstance(others.get(layout.slower_than), str):
                continue
            speeds = [auto.speeds[rank] for rank in ranks_in(layout, config)]
            with contextlib.suppress(ConfigError):
                candidate = in_layout(replace(config, check_equivalence=0, tolerance=None), layout, auto.hosts, speeds)
                if known is None or known.resolved.config.idle_hosts != layout.idle:
                    step_s = self._least_s(layout, candidate)
                else:
                    step_s = training_s(adapted(under(known, Conditions(speeds, self.conditions.bytes_per_s))))
                self.layouts[layout.name] = (layout, candidate)
                yield layout.name, step_s

    def _least_s(self, layout: Layout, config: Config) -> float:
        """Return an optimistic step time for a layout that has had no preflight."""
        facts = self.now.resolved.facts
        profile = replace(facts.profile, loading_s=0.0)
        resolved = dataclasses.replace(self.now.resolved, facts=replace(facts, profile=profile))
        bound_s = bound_of(layout, config, dataclasses.replace(self.now, resolved=resolved), done=0).step_s
        return bound_s if layout.name == ONE_HOST else bound_s * max(BOUND_SLACK, self.error)

    def describe_cause(self) -> str:
        """Name what differs most from the plan."""
        planned = planned_conditions(self.current)
        speeds = self.conditions.speeds
        changes = [speed / max(speeds) / (old / max(planned.speeds)) for speed, old in zip(speeds, planned.speeds)]
        rank = changes.index(min(changes) if min(changes) < 1 / EQUAL_SPEEDS else max(changes))
        rate = self.conditions.bytes_per_s
        link_change = abs(math.log(rate / planned.bytes_per_s)) if rate else 0.0

        if abs(math.log(changes[rank])) > max(link_change, math.log(EQUAL_SPEEDS)):
            names = self.session.host_names
            worker = f"worker {rank} on {names[rank]}" if names else f"worker {rank}"
            share, expected = speeds[rank] / max(speeds), planned.speeds[rank] / max(planned.speeds)
            return f"{worker} computes at {share:.0%} of the fastest worker's speed instead of {expected:.0%}"
        if link_change > math.log(EQUAL_SPEEDS):
            return f"the link carries about {format_rate(rate)} instead of {format_rate(planned.bytes_per_s)}"
        return f"the steps differ from the predicted {format_seconds(training_s(self.current))}"
