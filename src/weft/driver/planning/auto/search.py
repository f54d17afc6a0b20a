"""Chooses the layout of a run with ``--pattern auto``.

Every layout starts with a lower bound on its time, which follows from the preflight of ``allreduce``. The best one then
gets a preflight of its own, which replaces its bound by a forecast or drops it. That repeats until the best one has a
forecast. Layouts that are close to it are timed, if the run is long enough.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from weft.clusters.base import Session
from weft.config import Config
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.planning.auto import ranking
from weft.driver.planning.auto.forecast import bound_of, forecast_of, perfect_step_s
from weft.driver.planning.auto.ranking import Forecast
from weft.driver.planning.auto_choices import MeasureResults
from weft.driver.planning.choices import Choices, with_timed_schedules
from weft.driver.planning.fitting.fitter import CERTAIN_SHORTAGE, Fitter
from weft.driver.planning.fitting.situation import Fit
from weft.driver.planning.placement import place_processes
from weft.errors import ConfigError, DataError, MemberFailed, TaskError, WeftError
from weft.job.layouts import ALLREDUCE, ONE_HOST, Layout, in_layout, layout_flags, layouts_for
from weft.patterns.registry import pattern_of
from weft.plan import Decision, LayoutPlan
from weft.report.exporters import Observer, SilentObserver
from weft.utils.manual_pages import first_sentences, with_page
from weft.utils.status import report_status

UNKNOWN = Forecast(step_s=0.0, job_s=0.0)
NO_ROOM = "It does not fit in memory."


class MachinesChanged(Exception):
    """A preflight has lost a host or a GPU. ``config`` is for the remaining workers."""

    def __init__(self, config: Config) -> None:
        self.config = config


@dataclass
class Candidate:
    """The search state of one layout. It has a ``reason`` once it is dropped, and ``choices`` after its preflight."""

    layout: Layout
    config: Config
    reason: str = ""
    choices: Choices | None = None
    fit: Fit | None = None
    forecast: Forecast = UNKNOWN


def hosts_of(config: Config, session: Session) -> list[int]:
    """Return the number of workers that each host offers."""
    session.place(config.available_workers)
    return [1] * config.available_workers if session.is_virtual_network else list(map(len, session.hosts))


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
        only_plan: Whether no training follows. Nothing is timed then.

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
        self.inspect = inspect
        self.session = session
        self.observer = observer
        self.checkpoint = checkpoint
        self.only_plan = only_plan
        self.done = checkpoint.step if checkpoint else 0
        self.hosts = hosts_of(config, session)
        self.candidates = {layout.name: self._candidate(config, layout) for layout in layouts_for(self.hosts)}
        self.reference: Choices | None = None
        self.speeds: MeasureResults | None = None
        self.num_preflights = 0
        self.preflight_s = 0.0  # the duration of the reference's

    def _candidate(self, config: Config, layout: Layout) -> Candidate:
        assert config.auto is not None
        try:
            candidate = Candidate(
                layout, in_layout(config, layout, self.hosts), config.auto.failed.get(layout.name, "")
            )
        except ConfigError as error:
            return Candidate(layout, config, first_sentences(error.message, 1))
        saves_attributes = pattern_of(candidate.config).capabilities.saves_attributes
        if self.checkpoint and self.checkpoint.has_attributes and not saves_attributes:
            candidate.reason = "It would reset the attributes of the task or the model that training has changed."
        return candidate

    @property
    def forecasts(self) -> dict[str, Forecast]:
        return {name: each.forecast for name, each in self.candidates.items() if not each.reason}

    def run(self) -> tuple[Choices, Fit | None]:
        best = self._best_checked()
        return self._settle(best), best.fit

    def _best_checked(self) -> Candidate:
        """Run preflights until the best layout has had one, and return that layout."""
        while (best := self._best()).choices is None:
            self._check(best)
        return best

    def _best(self) -> Candidate:
        if names := ranking.ranked(self.forecasts):
            return self.candidates[names[0]]
        reasons = "".join(f"\n{name}: {each.reason}" for name, each in self.candidates.items())
        text = with_page("--pattern auto found no layout for this run. Change a setting, or name a pattern.", "auto")
        raise ConfigError(f"{text}{reasons}")

    # -- preflights

    def _check(self, candidate: Candidate) -> None:
        """Run the preflight of a layout, and give it a forecast or a reason."""
        name = candidate.layout.name
        begun = time.monotonic()
        try:
            choices = self._preflight(candidate)
        except (ConfigError, DataError, TaskError, MemberFailed) as error:
            candidate.reason = self._reason_of(error, name)
            if name == ALLREDUCE and ONE_HOST in self.candidates:
                self.candidates[ONE_HOST].reason = candidate.reason
            return

        reference = self.reference or choices
        candidate.reason = self._objection(candidate.layout, choices, reference)
        candidate.choices = choices
        candidate.forecast = forecast_of(choices, self.done)
        if self.reference is None:
            self.reference = choices
            self.preflight_s = time.monotonic() - begun
            self._bound_others()
        for other in self.candidates.values():
            if other.layout.slower_than == name and candidate.forecast.fits and not candidate.reason:
                other.reason = other.reason or f"It sends more than {name}, which fits in memory."

    def _preflight(self, candidate: Candidate) -> Choices:
        inspect = partial(self.inspect, times_schedules=False, speeds=self.speeds)
        if self.num_preflights:
            report_status(f"Checking the task for {candidate.layout.name}")
            inspect = partial(inspect, observer=SilentObserver(), checks_hosts=False)
        self.num_preflights += 1

        def inspect_here(config: Config) -> Choices:
            choices = inspect(config)
            if choices.resolved.config.available_workers != config.available_workers:
                raise MachinesChanged(choices.resolved.config)
            return choices

        fitter = Fitter(self.session)
        fitter.rejected["shard"] = ""  # it is a candidate of its own
        choices = fitter.plan(candidate.config, inspect_here, self.checkpoint, only_plan=False)
        candidate.fit = fitter.latest
        if choices.resolved.config.workers == sum(self.hosts):
            self.speeds = choices.resolved.speeds or self.speeds
        return choices

    def _reason_of(self, error: WeftError, name: str) -> str:
        """Return why ``error`` drops a layout. Raise it if it is not the layout's fault."""
        if error.failure and (error.failure is CERTAIN_SHORTAGE or error.failure.is_out_of_memory):
            return NO_ROOM
        if name == ALLREDUCE or self.session.change:
            raise error
        return first_sentences(error.message.splitlines()[-1], 1)

    def _objection(self, layout: Layout, choices: Choices, reference: Choices) -> str:
        resolved = choices.resolved
        facts = resolved.facts
        is_divided = resolved.pattern.workload.splits_batches(resolved.config.workers)
        if not layout.keeps_batches and is_divided and (why := ranking.why_batches_matter(facts, resolved.config)):
            return why
        return ranking.why_worse(resolved.pattern, facts, reference.resolved.facts)

    def _bound_others(self) -> None:
        """Use the first preflight to drop other layouts, or to bound their times."""
        reference = self.reference
        assert reference is not None
        facts, config = reference.resolved.facts, reference.resolved.config
        allreduce = self.candidates[ALLREDUCE]
        perfect_s = perfect_step_s(reference, config.workers, facts)
        is_settled = allreduce.choices is not None and ranking.is_near_perfect(allreduce.forecast, perfect_s)
        for candidate in self.candidates.values():
            if candidate.reason or candidate.choices:
                continue
            if is_settled:
                candidate.reason = "It was not needed, because allreduce is within 10% of perfect scaling."
            elif not candidate.layout.keeps_batches:
                candidate.reason = ranking.why_batches_matter(facts, config)
            if not candidate.reason:
                candidate.config = with_defaults_of(config, candidate.config)
                candidate.forecast = bound_of(candidate.config, reference, self.done, self.preflight_s)

    # -- the decision

    def _settle(self, best: Candidate) -> Choices:
        """Place the workers of the chosen layout, and record the decision."""
        assert best.choices is not None
        assert self.reference is not None
        place_processes(best.config, self.session)
        if best.config.is_on_one_host:
            self.session.dismiss()  # the other hosts' workers
        choices = with_timed_schedules(best.choices, self.done, self.only_plan, self.session, self.observer)

        resolved = choices.resolved
        auto = resolved.config.auto
        assert auto is not None
        config = replace(resolved.config, auto=replace(auto, step_s=resolved.tried_s or best.forecast.step_s))
        return dataclasses.replace(
            choices,
            resolved=dataclasses.replace(resolved, config=config),
            decision=self._decision(best, config, resolved.facts.machines.device),
            early_facts=self.reference.resolved.facts,
        )

    def _decision(self, best: Candidate, config: Config, device: str) -> Decision:
        forecasts = self.forecasts
        names = [best.layout.name, *ranking.ranked(forecasts), *self.candidates]
        layouts = []
        for name in dict.fromkeys(names):
            forecast = forecasts.get(name, UNKNOWN)
            layouts.append(LayoutPlan(name=name, reason=self.candidates[name].reason, **forecast._asdict()))
        return Decision(
            flags=layout_flags(config),
            layouts=layouts,
            idle_hosts=len(self.hosts) - 1 if config.is_on_one_host else 0,
            is_untested=device != "cpu",
        )


def with_defaults_of(completed: Config, config: Config) -> Config:
    """Return ``config`` with the task's defaults, which the preflight of ``completed`` has filled in."""
    return replace(
        config, batch=completed.batch, steps=completed.steps, epochs=completed.epochs, sampling=completed.sampling
    )
