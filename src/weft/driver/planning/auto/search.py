"""Chooses the layout of a run with ``--pattern auto``.

Every layout starts with a lower bound on its time, which follows from the preflight of ``allreduce``. The best one then
gets a preflight of its own, which replaces its bound by a forecast or drops it. That repeats until the best one has a
forecast.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from weft.clusters.base import Session
from weft.config import Config
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.planning.auto import ranking
from weft.driver.planning.auto.forecast import bound_of, forecast_of, perfect_step_s, with_defaults_of
from weft.driver.planning.auto.layout_check import NO_ROOM, Checked, LayoutChecker, MachinesChanged
from weft.driver.planning.auto.ranking import Forecast
from weft.driver.planning.choices import Choices, with_timed_schedules
from weft.driver.planning.fitting.situation import Fit
from weft.driver.planning.placement import place_processes
from weft.errors import ConfigError
from weft.job.layouts import ALLREDUCE, OFFLOADED, Layout, in_layout, last_resort, layout_flags, layouts_for, ranks_in
from weft.plan import Decision, LayoutPlan
from weft.report.exporters import Observer
from weft.utils.manual_pages import first_sentences, with_page

UNKNOWN = Forecast(step_s=0.0, job_s=0.0)
MORE_ROOM = 1.1  # the factor by which a host's memory must exceed another's to count as larger


@dataclass
class Candidate:
    """The search state of one layout. It has a ``reason`` once it is dropped, and is ``checked`` by its preflight."""

    layout: Layout
    config: Config
    reason: str = ""
    checked: Checked | None = None
    forecast: Forecast = UNKNOWN


def hosts_of(config: Config, session: Session) -> list[int]:
    """Return the number of workers that each host offers."""
    session.place(config.available_workers)
    return [1] * config.available_workers if session.is_virtual_network else list(map(len, session.hosts))


def names_of_hosts(config: Config, session: Session) -> list[str]:
    names, _ = session.place(config.available_workers)
    if names and not session.is_virtual_network:
        return [names[ranks[0]] for ranks in session.hosts]
    return [f"host {position}" for position in range(config.available_workers)]


def needs_layout(config: Config, session: Session) -> bool:
    """Return True for a run with ``--pattern auto`` that has not chosen a layout for these machines."""
    return config.auto is not None and config.auto.hosts != hosts_of(config, session)


def choose_layout(
    config: Config,
    inspect: Callable[..., Choices],
    session: Session,
    observer: Observer,
    checkpoint: NewestCheckpoint | None,
    only_plan: bool,
) -> tuple[Choices, Fit | None]:
    """Return the choices for the best layout, and the change with which it fits in memory, if it needs one.

    Args:
        inspect: Runs the preflight for a config, like ``inspect_and_choose``.
        only_plan: Whether no training follows. No schedule is timed then.

    Raises:
        ConfigError: If no layout qualifies.
    """
    while True:
        try:
            return Search(config, inspect, session, observer, checkpoint, only_plan).run()
        except MachinesChanged as change:
            config = change.config


class Search:
    """One search on fixed machines.

    Attributes:
        reference: The first layout that has passed its preflight. It is ``allreduce``, unless that was dropped.
    """

    def __init__(
        self,
        config: Config,
        inspect: Callable[..., Choices],
        session: Session,
        observer: Observer,
        checkpoint: NewestCheckpoint | None,
        only_plan: bool,
    ) -> None:
        self.config = config
        self.session = session
        self.observer = observer
        self.only_plan = only_plan
        self.checker = LayoutChecker(inspect, session, checkpoint)
        self.done = checkpoint.step if checkpoint else 0
        self.hosts = hosts_of(config, session)
        self.host_names = names_of_hosts(config, session)
        self.reference: Choices | None = None

        # A layout on all hosts comes first, because its preflight shows the speed and the memory of each one.
        layouts = sorted(layouts_for(self.hosts), key=lambda layout: bool(layout.idle))
        self.candidates = {layout.name: self._candidate(layout) for layout in layouts}

    def _candidate(self, layout: Layout, speeds: Sequence[float] = ()) -> Candidate:
        assert self.config.auto is not None
        try:
            config = in_layout(self.config, layout, self.hosts, speeds)
        except ConfigError as error:
            return Candidate(layout, self.config, first_sentences(error.message, 1))
        return Candidate(layout, config, self.config.auto.failed.get(layout.name, ""))

    @property
    def forecasts(self) -> dict[str, Forecast]:
        return {name: each.forecast for name, each in self.candidates.items() if not each.reason}

    def run(self) -> tuple[Choices, Fit | None]:
        """Run preflights until the best layout has had one."""
        while (best := self._best()).checked is None:
            self._check(best)
        return self._settle(best), best.checked.fit

    def _best(self) -> Candidate:
        if not self.forecasts and OFFLOADED not in self.candidates and self._lacks_gpu_memory():
            self.candidates[OFFLOADED] = self._candidate(last_resort(sum(self.hosts)))
        if names := ranking.ranked(self.forecasts):
            return self.candidates[names[0]]
        reasons = "".join(f"\n{name}: {each.reason}" for name, each in self.candidates.items())
        text = with_page("--pattern auto found no layout for this run. Change a setting, or name a pattern.", "auto")
        error = ConfigError(f"{text}{reasons}")
        sharded = self.candidates["sharded"].checked  # its preflight needs the least
        error.failure = sharded.failure if sharded else None
        raise error

    def _lacks_gpu_memory(self) -> bool:
        return any(each.checked and each.checked.lacks_gpu_memory for each in self.candidates.values())

    # -- preflights

    def _check(self, candidate: Candidate) -> None:
        """Run the preflight of a layout, and give it a forecast or a reason."""
        layout = candidate.layout
        checked = self.checker.check(layout, candidate.config, self.reference, blames_task=layout.name == ALLREDUCE)
        candidate.checked = checked
        candidate.reason = checked.reason
        if checked.choices is None:
            return

        candidate.forecast = forecast_of(checked.choices, self.done)
        if self.reference is None:
            self.reference = checked.choices
            if not layout.idle and layout.name != OFFLOADED:  # which leaves no others
                self._bound_others(checked.choices)
        for other in self.candidates.values():
            if other.layout.slower_than == layout.name and candidate.forecast.fits and not candidate.reason:
                other.reason = other.reason or f"It sends more than {layout.name}, which fits in memory."

    def _bound_others(self, reference: Choices) -> None:
        """Use the first preflight to choose the hosts of the other layouts, and to drop those or bound their times."""
        facts, config = reference.resolved.facts, reference.resolved.config
        speeds = facts.machines.speeds(config.workers)
        earlier = self.candidates
        self.candidates = {}
        for layout in layouts_for(self.hosts, speeds, experts=facts.model.experts.values()):
            if layout.name in earlier and earlier[layout.name].checked:
                self.candidates[layout.name] = earlier[layout.name]
                continue
            candidate = self._candidate(layout, [speeds[rank] for rank in ranks_in(layout, config)])
            self.candidates[layout.name] = candidate
            candidate.reason = candidate.reason or self._why_not_needed(layout, reference)
            if not candidate.reason:
                candidate.config = with_defaults_of(config, candidate.config)
                candidate.forecast = bound_of(layout, candidate.config, reference, self.done)

    def _why_not_needed(self, layout: Layout, reference: Choices) -> str:
        facts, config = reference.resolved.facts, reference.resolved.config
        allreduce = self.candidates.get(ALLREDUCE)
        if allreduce is None:
            return ""
        perfect_s = perfect_step_s(reference, config.workers, facts)
        if allreduce.checked and not allreduce.reason and ranking.is_near_perfect(allreduce.forecast, perfect_s):
            return "It was not needed, because allreduce is within 10% of perfect scaling."
        if layout.pattern == ALLREDUCE and allreduce.reason == NO_ROOM:
            rooms = facts.machines.rooms(config.workers)
            if min(rooms[rank] for rank in ranks_in(layout, config)) <= MORE_ROOM * min(rooms):
                return NO_ROOM
        return "" if layout.keeps_batches else ranking.why_batches_matter(facts, config)

    # -- the decision

    def _settle(self, best: Candidate) -> Choices:
        """Place the workers of the chosen layout, and record the decision."""
        assert best.checked is not None
        assert best.checked.choices is not None
        assert self.reference is not None
        place_processes(best.config, self.session)
        if best.layout.idle:
            self.session.dismiss()  # the other hosts' workers
        choices = with_timed_schedules(best.checked.choices, self.done, self.only_plan, self.session, self.observer)

        resolved = choices.resolved
        auto = resolved.config.auto
        assert auto is not None
        config = replace(resolved.config, auto=replace(auto, step_s=resolved.tried_s or best.forecast.step_s))
        return dataclasses.replace(
            choices,
            resolved=dataclasses.replace(resolved, config=config),
            decision=self._decision(best, config, resolved.facts.machines.device),
            early_facts=self.reference.resolved.facts,
            others={
                name: each.reason or each.checked.choices or ""
                for name, each in self.candidates.items()
                if each.checked and each is not best
            },
        )

    def _decision(self, best: Candidate, config: Config, device: str) -> Decision:
        forecasts = self.forecasts
        names = [best.layout.name, *ranking.ranked(forecasts), *self.candidates]
        layouts = []
        for name in dict.fromkeys(names):
            forecast = forecasts.get(name, UNKNOWN)
            layouts.append(LayoutPlan(name=name, reason=self.candidates[name].reason, **forecast._asdict()))
        idle = best.layout.idle
        uses_only_first = idle == tuple(range(1, len(self.hosts)))
        return Decision(
            flags=layout_flags(config),
            layouts=layouts,
            idle_hosts=len(idle),
            idle_names=[] if uses_only_first else [self.host_names[host] for host in idle],
            is_untested=device != "cpu",
        )
