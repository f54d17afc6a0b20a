"""The three stages before a run starts: run the preflight, resolve "auto" settings, and build the plan."""

from __future__ import annotations

import base64
import dataclasses
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from weft.clusters.base import LinkSpec, Session
from weft.config import KEEP_ALL, Config
from weft.driver.newest_checkpoint import NewestCheckpoint, changed_data_warning, resume_notes
from weft.driver.parent_run import ParentCheckpoint
from weft.driver.planning.auto.balancing import with_automatic_balance
from weft.driver.planning.auto.search import choose_layout, needs_layout
from weft.driver.planning.auto_choices import MeasureResults, Resolved
from weft.driver.planning.choices import Choices, choose
from weft.driver.planning.codec_warnings import codec_warnings
from weft.driver.planning.early_checks import EarlyChecks
from weft.driver.planning.evaluations import changed_metric_notes
from weft.driver.planning.facts import learn_facts
from weft.driver.planning.fitting.fitter import Fitter
from weft.driver.planning.fitting.situation import Fit
from weft.driver.planning.host_resources import with_host_resources, with_recorded_speeds
from weft.driver.planning.placement import place_processes
from weft.driver.planning.plan_builder import make_plan
from weft.driver.planning.replanning import needing_all_hosts
from weft.driver.restart_limit import RestartLimit
from weft.driver.resume_request import largest_config
from weft.driver.run_changes import Changes
from weft.engine.facts import Facts, SavedModel
from weft.engine.pattern import Pattern
from weft.errors import MemberFailed
from weft.events import Event
from weft.job.equivalence_result import Equivalence
from weft.job.saving import Saving, choose_saving
from weft.job.spec import Job
from weft.plan import Plan
from weft.report.exporters import Observer, Observers, SilentObserver
from weft.resilience.disk import check_writable, free_bytes
from weft.resilience.inventory import current_checkpoints
from weft.storage.run_folder import PROCESSOR, RunFolder
from weft.user_code.pinned_sources import read_pattern_sources
from weft.utils.formatting import format_bytes
from weft.utils.manual_pages import with_page
from weft.utils.run_origin import ProbeResults


@dataclass(frozen=True)
class Prepared:
    config: Config
    pattern: Pattern
    facts: Facts
    plan: Plan
    links: list[LinkSpec]  # the first one connects all workers
    total_steps: int
    saving: Saving
    new_measurements: dict[str, Any] | None = None  # new measurements, for the event log
    warnings: Sequence[str] = ()  # reported when the run starts
    equal: Equivalence | None = None  # the result of the equivalence check, if requested
    changes: Changes | None = None  # the result of ``review``
    fit: Fit | None = None  # set if other settings have run out of memory
    early_facts: Facts | None = None  # see ``Choices``
    choices: Choices | None = None  # from which the plan was built


def prepare(
    config: Config,
    session: Session,
    observer: Observer,
    folder: RunFolder | None,
    checkpoint: NewestCheckpoint | None = None,
    notes: Sequence[str] = (),
    parent: ParentCheckpoint | None = None,
    review: Callable[[Choices], Changes] | None = None,
    probes: ProbeResults | None = None,
    host_warnings: Sequence[str] = (),
    reports_plan: bool = True,
) -> Prepared:
    """Run the preflight, resolve the settings, and report the plan to ``observer``. A lost host raises HostLost.

    Args:
        folder: The run folder, or None to plan without training.
        checkpoint: The checkpoint to resume from, if any.
        notes: Extra notes for the plan.
        parent: The checkpoint with the initial weights, if any.
        review: Compares the facts and the number of steps with the run's record.
        probes: The results of an earlier preflight of the same code.
        host_warnings: The ``Replanner``'s warnings about missing hosts.
        reports_plan: False if the caller reports the plan later.
    """
    # Workers import the run's pattern, and may need the one that saved the checkpoint.
    for name in (config.pattern, checkpoint.pattern if checkpoint else ""):
        session.sources = {**read_pattern_sources(name), **session.sources}

    # Run the preflight and resolve the "auto" settings. Repeat that with other settings if these do not fit in memory.
    choose_for = partial(
        inspect_and_choose,
        session=session,
        observer=observer,
        folder=folder,
        checkpoint=checkpoint,
        parent=parent,
        checks_hosts=review is not None,
        resume_step=checkpoint.step if checkpoint and review else 0,
        probes=probes,
    )
    with needing_all_hosts(session):
        if needs_layout(config, session):
            choices, fit = choose_layout(config, choose_for, session, observer, checkpoint, only_plan=folder is None)
        else:
            fitter = Fitter(session)
            choices = fitter.plan(config, choose_for, checkpoint, only_plan=folder is None)
            fit = fitter.latest

    # Build the plan and report it.
    warnings: list[str] = []
    if checkpoint:
        notes, warnings = add_resume_notes(checkpoint, folder, config, choices.resolved, notes)
    changes = review(choices) if review else None
    if changes:
        notes = [*notes, *changes.notes]
        warnings += [with_page(text, "resume") for text in changes.warnings]
    if parent:
        notes = [*notes, f"The model starts from the weights in {parent.path}, with a new optimizer and schedule."]
        if choices.resolved.pattern.workload.has_private_data:
            text = "Epsilon covers only this run, not the data that the weights of --init-from were trained on."
            warnings.append(with_page(text, "privacy"))
    shown = observer.choices if isinstance(observer, Observers) else {}
    prepared = plan(choices, shown, notes, warnings=[*warnings, *host_warnings])
    if folder is not None:
        prepared = dataclasses.replace(prepared, warnings=[*prepared.warnings, *_disk_warnings(prepared, folder)])
    if reports_plan:
        _report_plan(prepared, observer, only_plan=folder is None)
    return dataclasses.replace(prepared, changes=changes, fit=fit)


def prepare_again(
    earlier: Prepared, config: Config, session: Session, folder: RunFolder, checkpoint: NewestCheckpoint | None
) -> Prepared:
    """Silently plan a running job for another ``config``. Its task is the same, so its review still holds."""
    prepared = prepare(config, session, SilentObserver(), folder, checkpoint)
    return dataclasses.replace(prepared, changes=earlier.changes)


def inspect_and_choose(
    config: Config,
    session: Session,
    observer: Observer,
    folder: RunFolder | None,
    checkpoint: NewestCheckpoint | None,
    parent: ParentCheckpoint | None = None,
    checks_hosts: bool = False,
    speeds: MeasureResults | None = None,
    times_schedules: bool = True,
    resume_step: int = 0,
    probes: ProbeResults | None = None,
) -> Choices:
    """Run one step of the task in a temporary worker, and resolve the settings.

    With ``checks_hosts``, the other hosts run their checks in the meantime. ``speeds`` are earlier measurements.
    """
    begun = time.monotonic()
    limit = RestartLimit(config)
    weights = checkpoint or parent
    saved = SavedModel(weights.model, is_parent=not checkpoint) if weights else None
    while True:
        notes, warnings = place_processes(config, session)
        try:
            with EarlyChecks(session, config, checks_hosts) as early:
                job = Job(
                    config=config,
                    run_dir=str(folder.path) if folder else "",
                    saved=saved,
                    is_checked=session.is_task_checked,
                    measures_rounding=bool(early.nodes),
                    measures_speed=early.measures_speed,
                    resume_step=resume_step,
                    probes=probes,
                    opens_run=folder is not None,
                    needs_processor=folder is not None and not (checkpoint and (folder.path / PROCESSOR).exists()),
                )
                config, facts = learn_facts(session, observer, job, on_message=partial(_on_message, early, folder))
            break
        except MemberFailed as error:
            if folder is None or session.change or not limit.recovers:
                raise
            config = config_to_retry(error, config, session, limit, observer)
    early.record_speeds(facts)
    facts = with_host_resources(facts, config, session)
    config = with_automatic_balance(with_recorded_speeds(config, facts), facts)
    if folder is not None:
        check_writable(folder.checkpoints, _checkpoint_bytes(facts))

    only_plan = folder is None
    choices = choose(config, facts, session, observer, checkpoint, only_plan, early.speeds or speeds, times_schedules)
    now = time.monotonic()
    return dataclasses.replace(
        choices,
        notes=[*choices.notes, *notes],
        warnings=warnings,
        preflight_s=now - begun,
        checking_s=now - early.built_at,
        early_data_s=early.data_s,
    )


def _on_message(early: EarlyChecks, folder: RunFolder | None, message: dict[str, Any]) -> None:
    if folder is not None and "processor" in message:
        folder.write_bytes(PROCESSOR, base64.b64decode(message["processor"]))
    early.on_message(message)


def _checkpoint_bytes(facts: Facts) -> int:
    model_bytes = facts.model.param_bytes + facts.model.buffer_bytes
    return model_bytes + facts.optimizer.state_bytes


def _disk_warnings(prepared: Prepared, folder: RunFolder) -> list[str]:
    """Warn unless the disk can hold the checkpoints that are kept, and one that is being written."""
    config = prepared.config
    saves = prepared.total_steps // (prepared.saving.every or prepared.total_steps) + 1
    keep = saves if config.keep == KEEP_ALL else config.keep
    count = keep + bool(config.keep_best) + 1
    stored = len(current_checkpoints(folder.checkpoints))
    # All checkpoints share the frozen parameters.
    frozen = sum(each.nbytes for each in prepared.facts.model.params if not each.trainable)
    needed = max(1, count - stored) * (prepared.saving.nbytes - frozen) + (0 if stored else frozen)
    free = free_bytes(folder.checkpoints)
    if needed <= free:
        return []
    text = (
        f"The disk has {format_bytes(free)} free, but the checkpoints may need {format_bytes(needed)}. With --keep "
        f"{keep}, there are up to {count} during a save. Free disk space, lower --keep, or choose "
        "another --run-dir."
    )
    return [with_page(text, "runs")]


def _report_plan(prepared: Prepared, observer: Observer, only_plan: bool) -> None:
    observer.on_plan(prepared.plan)
    if only_plan:  # otherwise the supervisor reports and logs the warnings
        for text in prepared.warnings:
            observer.on_event(Event(kind="warning", role="driver", values={"text": text}))


def config_to_retry(
    error: MemberFailed, config: Config, session: Session, limit: RestartLimit, observer: Observer
) -> Config:
    """Return the config for another preflight, without a GPU or host that keeps failing, or raise ``error``."""
    largest = partial(largest_config, config)
    failure = error.failure
    uses_gpus = failure and (failure.is_device_fault or config.device == "cuda")
    if not failure or failure.is_out_of_memory or (session.is_local and not uses_gpus):  # other hardware cannot help
        raise error
    decision = limit.decide(failure, 0, session, uses_gpus, largest)
    if decision.action == "end":
        raise error
    text = f"Repeating the preflight ({decision.reason})."
    observer.on_event(Event(kind="warning", role="driver", values={"text": with_page(text, "faults")}))
    return largest(session.capacity) or config


def add_resume_notes(
    checkpoint: NewestCheckpoint,
    folder: RunFolder | None,
    config: Config,
    resolved: Resolved,
    notes: Sequence[str],
) -> tuple[list[str], list[str]]:
    """Extend ``notes`` with what has changed since the checkpoint was saved.

    Returns the extended list, and a list of the notes that should also be shown as warnings.
    """
    notes = [*resume_notes(checkpoint, resolved.config), *notes]
    if folder is None:
        return notes, []
    notes += changed_metric_notes(folder.config(), config, resolved.pattern.metric_goals(resolved.facts))
    data_warning = changed_data_warning(folder.origin().samples, resolved.facts.data.samples, config.cluster)
    if data_warning:
        return [data_warning, *notes], [data_warning]
    return notes, []


def plan(choices: Choices, shown: Mapping[str, str], notes: Sequence[str], warnings: Sequence[str]) -> Prepared:
    """Build the plan, and return it together with everything else that is needed to start the run.

    ``shown`` holds extra plan entries from the run's observers, such as a tracker's address.
    """
    resolved = choices.resolved
    total = choices.total_steps
    config = resolved.config
    facts = resolved.facts
    pattern = resolved.pattern
    links = choices.transport.links(pattern, facts)

    # Choose how to save, given the memory that training leaves free.
    saving = choose_saving(config, facts, pattern, total, sum(choices.host_memory.values()))

    # Describe the run.
    notes = [*notes, *choices.notes]
    plan = make_plan(config, facts, pattern, links, total, saving, choices.transport.why, notes, resolved.tried_s)
    plan.host_memory.update(choices.host_memory)
    if saving.in_memory and (
        saving.is_adaptive or len(facts.machines.hosts) > 1
    ):  # hosts also pass checkpoints on as snapshots
        plan.host_memory["snapshots"] = saving.host_bytes
    if choices.shortage:
        plan.notes.insert(0, choices.shortage.text)
    plan.choices.update(choices.descriptions, **shown)
    plan = msgspec.structs.replace(plan, decision=choices.decision)

    # Collect the warnings.
    warnings = [*warnings, *choices.warnings]
    if config.attackers:
        tolerated = pattern.recovery.byzantine_tolerance(config)
        if tolerated and config.attackers > tolerated:
            text = (
                f"attackers={config.attackers} is more than the {tolerated} that the aggregation rule (-o combine=) "
                "tolerates here, so training may fail. Raise combine.f, or give each worker more honest neighbors."
            )
            warnings.append(with_page(text, "gossip"))
    warnings += pattern.resolver.warnings(facts, config)
    warnings += codec_warnings(pattern, facts, config, links)
    warnings += facts.findings.warnings
    return Prepared(
        config=config,
        pattern=pattern,
        facts=facts,
        plan=plan,
        links=links,
        total_steps=total,
        saving=saving,
        new_measurements=resolved.new_measurements,
        warnings=warnings,
        early_facts=choices.early_facts,
        choices=choices,
    )
