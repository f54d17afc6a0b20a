"""The three stages before a run starts: run the preflight, resolve "auto" settings, and build the plan."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from weft.clusters.base import LinkSpec, Session
from weft.config import CHECKED_STEPS, Config, RunFolder
from weft.driver import validation
from weft.driver.newest_checkpoint import NewestCheckpoint, changed_data_warning, check_pattern_switch, resume_notes
from weft.driver.planning.auto_choices import Resolved, resolve
from weft.driver.planning.equivalence_plan import describe_check
from weft.driver.planning.equivalence_result import Equivalence
from weft.driver.planning.evaluations import changed_metric_notes, with_evaluations
from weft.driver.planning.facts import learn_facts
from weft.driver.planning.memory import Shortage, host_memory_of, shortage_of
from weft.driver.planning.placement import place_processes
from weft.driver.planning.plan_builder import make_plan
from weft.driver.planning.saving import Saving, choose_saving
from weft.driver.planning.schedule_trial import decide, pays
from weft.driver.planning.transport import TransportChoice, choose_transport
from weft.errors import ConfigError
from weft.events import Event
from weft.machine.resource_limits import memory_left
from weft.patterns import registry
from weft.patterns.base import Pattern
from weft.patterns.facts import Facts
from weft.plan import Plan
from weft.report.exporters import Observer, Observers
from weft.resilience.disk import check_writable


@dataclass(frozen=True)
class Prepared:
    config: Config
    pattern: Pattern
    facts: Facts
    plan: Plan
    links: list[LinkSpec]  # the first one connects all workers
    total_steps: int
    saving: Saving
    news: dict[str, Any] | None = None  # new measurements, for the event log
    warnings: Sequence[str] = ()  # reported when the run starts
    equal: Equivalence | None = None  # the result of the equivalence check, if requested


def prepare(
    config: Config,
    session: Session,
    observer: Observer,
    folder: RunFolder | None,
    found: NewestCheckpoint | None = None,
    notes: Sequence[str] = (),
) -> Prepared:
    """Run the preflight, resolve the settings, and report the plan to ``observer``.

    Args:
        folder: The run folder, or None to plan without training.
        found: The checkpoint to resume from, if any.
        notes: Extra notes for the plan.
    """
    run_dir, saved = (str(folder.path) if folder else ""), (found.model if found else {})
    placed, unplaced = place_processes(config, session)
    config, facts = learn_facts(
        session, observer, config, run_dir=run_dir, saved=saved, is_checked=session.is_task_checked
    )
    if folder is not None:
        model_bytes = sum(each.nbytes for each in facts.params) + sum(each.nbytes for each in facts.buffers)
        check_writable(folder.checkpoints, model_bytes + facts.optimizer.state_bytes)
    choices = choose(config, facts, session, observer, found, only_plan=folder is None)
    notes, warnings = add_resume_notes(found, folder, config, choices.resolved, notes) if found else (notes, [])
    shown = observer.choices if isinstance(observer, Observers) else {}
    prepared = plan(choices, shown, [*notes, *choices.notes, *placed], [*warnings, *unplaced])
    observer.on_plan(prepared.plan)
    if folder is None:  # otherwise the supervisor reports and logs them
        for text in prepared.warnings:
            observer.on_event(Event(kind="warning", role="driver", values={"text": text}))
    return prepared


def add_resume_notes(
    found: NewestCheckpoint, folder: RunFolder | None, config: Config, resolved: Resolved, notes: Sequence[str]
) -> tuple[list[str], list[str]]:
    """Extend ``notes`` with what has changed since the checkpoint was saved.

    Returns the extended list, and a list of the notes that should also be shown as warnings.
    """
    notes = [*resume_notes(found, resolved.config), *notes]
    if folder is None:
        return notes, []
    notes += changed_metric_notes(folder.config(), config, resolved.pattern.metric_goals(resolved.facts))
    other_data = changed_data_warning(folder.origin().samples, resolved.facts.samples, config.cluster)
    return ([other_data, *notes], [other_data]) if other_data else (notes, [])


@dataclass(frozen=True)
class Choices:
    """The resolved settings of a run. ``in_words`` and ``notes`` describe them for the plan."""

    resolved: Resolved
    transport: TransportChoice
    total_steps: int
    short: Shortage | None
    in_words: dict[str, str]
    notes: list[str]


def choose(
    config: Config,
    facts: Facts,
    session: Session,
    observer: Observer,
    found: NewestCheckpoint | None,
    only_plan: bool,
) -> Choices:
    """Resolve all "auto" settings, benchmarking links and pipeline schedules where needed.

    Raises ConfigError or Incompatible if the run cannot be carried out as configured.
    """
    validation.check(config)
    pattern = registry.build(config.pattern, config.pattern_options)
    if found:
        check_pattern_switch(found, pattern)
    transport = choose_transport(config, facts, pattern, session)
    resolved = resolve(config, facts, pattern, transport.links(pattern, facts)[0], session, observer)
    done = found.step if found else 0
    resolved, total = adapt_to_task(resolved, done)
    config, watched = with_evaluations(resolved.config, resolved.facts, resolved.pattern, total)
    resolved = dataclasses.replace(resolved, config=config)
    compared = describe_check(resolved.config, resolved.facts, resolved.pattern, total)
    short = shortage_of(resolved.pattern, resolved.facts, resolved.config, transport.name, session)
    if short and short.certain and not only_plan:
        raise ConfigError(short.text)
    notes: list[str] = []
    if resolved.is_new and not short and pays(resolved, transport.links, total - done):
        if only_plan and resolved.pattern.placement.trial_mode != "always":
            notes = [
                (
                    "The run will time the most promising schedules before training. To time them now, add -o "
                    "trial=always."
                )
            ]
        else:
            resolved = decide(resolved, transport.links, total, total - done, session, observer)
            short = shortage_of(resolved.pattern, resolved.facts, resolved.config, transport.name, session)
    in_words = {"compress": resolved.choice} if resolved.choice else {}
    return Choices(resolved, transport, total, short, in_words | compared, [*watched, *notes])


def adapt_to_task(resolved: Resolved, done: int) -> tuple[Resolved, int]:
    """Adapt the pattern's options to the task, and check that the two are compatible.

    Returns the updated ``resolved`` and the run's total number of steps. ``done`` is the number of steps that a resumed
    run has already completed.
    """
    config, facts = resolved.config, resolved.facts
    pattern = resolved.pattern.resolver.resolved(facts, config)
    pattern.check(facts, config)
    total = pattern.workload.total_updates(facts, config)
    if done > total:
        raise ConfigError(
            f"The run has already completed {done:,} steps, but these settings end it after {total:,}. Increase the "
            f"training length to at least {done:,} steps."
        )
    if config.check_equivalence == CHECKED_STEPS > total:  # shorten the default check to the length of the run
        config = msgspec.structs.replace(config, check_equivalence=total)
    return dataclasses.replace(resolved, config=config, pattern=pattern), total


def plan(choices: Choices, shown: Mapping[str, str], notes: Sequence[str], warnings: Sequence[str]) -> Prepared:
    """Build the plan, and return it together with everything else that is needed to start the run.

    ``shown`` holds extra plan entries from the run's observers, such as a tracker's address.
    """
    resolved, total = choices.resolved, choices.total_steps
    config, facts, pattern = resolved.config, resolved.facts, resolved.pattern
    links = choices.transport.links(pattern, facts, resolved.speed)
    used = host_memory_of(pattern, facts, config, choices.transport.name)
    # Snapshots are in this machine's memory, but the preflight may have measured another's.
    left = min(facts.memory_left, memory_left()) if config.hosts else facts.memory_left
    saving = choose_saving(config, msgspec.structs.replace(facts, memory_left=left), pattern, total, used)
    plan = make_plan(config, facts, pattern, links, total, saving, choices.transport.why, notes, resolved.tried_s)
    if choices.short:
        plan.notes.insert(0, choices.short.text)
    plan.choices.update({**choices.in_words, **shown})
    if config.attackers and (borne := pattern.recovery.byzantine_tolerance(config)) and config.attackers > borne:
        too_many = (
            f"attackers={config.attackers} is more than the {borne} that the aggregation rule (-o combine=) tolerates "
            "here, so training may fail. Raise combine.f, or give each worker more honest neighbors."
        )
        warnings = [*warnings, too_many]
    warnings = [*warnings, *pattern.resolver.warnings(facts, config)]
    return Prepared(config, pattern, facts, plan, links, total, saving, resolved.news, [*warnings, *facts.warnings])
