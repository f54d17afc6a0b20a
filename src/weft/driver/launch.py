"""Starts and resumes runs: picks the run folder, then plans and supervises the training.

If an external launcher (torchrun, Slurm, MPI) started several copies of the program, all of them call these functions
with the same settings. One copy leads the run, and the others follow its commands.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import pickle
import secrets
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from weft.clusters.base import Session
from weft.clusters.fork_server_client import here
from weft.clusters.interrupts import Interrupts
from weft.clusters.launchers import launched_by
from weft.config import Config
from weft.driver import equivalence_check
from weft.driver.bucket_connection import connected
from weft.driver.changed_data import DataGuard, OtherData, as_live, recorded_data
from weft.driver.finished_runs import protect, reopen
from weft.driver.launch_consistency import fingerprint
from weft.driver.newest_checkpoint import find_checkpoint
from weft.driver.parent_run import ParentCheckpoint, find_parent, find_retained, retain
from weft.driver.planning.choices import Choices
from weft.driver.planning.facts import EarlyChoices
from weft.driver.planning.prepare import Prepared, prepare
from weft.driver.planning.replanning import Replanner
from weft.driver.rejoin import rejoin
from weft.driver.restarted_jobs import (
    MACHINES,
    RepeatedCommand,
    check_same_command,
    command_of,
    find_bucket_run,
    new_name,
)
from weft.driver.resume_request import MULTI_WORKER_DEFAULTS
from weft.driver.run_changes import Changes, review_changes
from weft.driver.run_content import content_of
from weft.driver.run_finder import RunFinder
from weft.driver.supervision.folder_copy import check_copy
from weft.driver.supervision.supervisor import supervise
from weft.errors import CheckpointError, ConfigError, DataError, to_wire
from weft.job import validation
from weft.job.layouts import with_available_workers
from weft.job.pattern_references import earlier_pattern
from weft.job.result import RunResult
from weft.job.spec import LOST_PARENT
from weft.job.task_digest import version_of
from weft.patterns import registry
from weft.report.exporters import Observer, exported
from weft.storage.bucket_run import urls_of, working_folder
from weft.storage.run_folder import DATA, ORIGIN, PLAN, RunFolder
from weft.storage.secrets_file import require_secrets
from weft.user_code.pinned_sources import read_run_sources
from weft.utils.digests import hex_digest
from weft.utils.redaction import with_secrets_of
from weft.utils.run_origin import Launch, Origin, ProcessEnvironment
from weft.utils.run_record import RunRecord
from weft.utils.shell_commands import weft_command
from weft.utils.start_timeline import mark_start, recording_start
from weft.utils.status import show_status

T = TypeVar("T")
_run_counter = itertools.count(1)  # numbers a program's runs, which a restarted program starts in the same order


def this_launch(agents: tuple[str, ...] = ()) -> Launch:
    """Return a ``Launch`` record for the run that this program is about to start or resume.

    A restarted job uses the record to recognize its own run. ``agents`` holds the IDs of torchrun's agents.
    """
    return launched_by(os.environ, agents, next(_run_counter))


def start(
    config: Config,
    session: Session,
    observer: Observer,
    run_dir: str | Path | None = None,
    interrupts: Interrupts | None = None,
) -> RunResult:
    """Start a new run and return its result.

    If torchrun or a scheduler restarted this job, the run that the job had already started is resumed instead. So is
    a run in a bucket that the same command started.
    """
    launch = this_launch()
    request = fingerprint("run", config, str(run_dir or ""))

    def lead(interrupts: Interrupts) -> RunResult:
        now = msgspec.structs.replace(launch, agents=session.agents)
        job = RepeatedCommand(config, run_dir, new_name(config, session.launch), now, command_of(request, config))
        is_folder_open = not (run_dir or urls_of(run_dir, config))
        unset = [*config.unset, "run_dir"] if is_folder_open else config.unset
        try:
            return train(dataclasses.replace(job, config=msgspec.structs.replace(config, unset=unset)), interrupts)
        except EarlyChoices as chosen:
            tracked = msgspec.structs.replace(config, track=chosen.track)
            job = dataclasses.replace(job, config=tracked, root=Path(chosen.folder or job.root))
        return train(job, interrupts)

    def train(job: RepeatedCommand, interrupts: Interrupts) -> RunResult:
        finder = RunFinder(job, session, observer)
        result = None
        while result is None:  # each further lookup has one candidate less
            result = start_or_continue(finder, interrupts)
        return result

    return lead_or_follow(config, session, request, lead, RunResult, interrupts).of_task(config.task)


def start_or_continue(finder: RunFinder, interrupts: Interrupts) -> RunResult | None:
    """Train the run that ``finder`` finds, or a new one. Return None if the found run turns out to have other data."""
    job = finder.job
    config = job.config
    session = finder.session
    observer = finder.observer
    command = dict(job.command)
    if urls_of(job.run_dir, config):
        folder, command = find_bucket_run(config, job.run_dir, job.name, command)
    else:
        folder = finder.open_folder()
    environment = ProcessEnvironment(hash_seed=session.hash_seed, folder=here())

    with connected(folder, config):
        if not RunFolder.holds_run(folder.path):
            origin = Origin(
                begun_by=job.launch, command=command, surroundings=environment, task_instance=job.task_instance
            )
            with folder.locked():
                try:
                    with interrupts:
                        return plan_and_supervise(config, folder, session, observer, interrupts, origin)
                except BaseException:
                    folder.remove_if_unused()
                    raise

        check_same_command(folder, command)
        origin = msgspec.structs.replace(folder.origin(), begun_by=job.launch, task_instance=job.task_instance)
        stored = origin.first_result or folder.result()
        if stored is not None:
            return finder.accept_result(folder, stored)
        try:
            return continue_restarted_job(folder, origin, config, session, observer, interrupts)
        except (OtherData, CheckpointError, ConfigError, DataError) as error:
            if interrupts.training:
                raise
            session.restore_environment(environment)
            # Other data can end the planning before it is compared, as other shards or another vocabulary do.
            changes = error.message if isinstance(error, OtherData) else finder.data_changes(folder)
            if not changes:
                raise
            finder.reject(folder, changes)
    return None


def continue_restarted_job(
    folder: RunFolder, origin: Origin, config: Config, session: Session, observer: Observer, interrupts: Interrupts
) -> RunResult:
    """Resume the unfinished run that this job started before it was restarted, unless it has other data."""
    before = folder.config()
    workers = config.available_workers
    machines = {name: getattr(config, name) for name in MACHINES} if folder.claims else {}
    task_ref = config.task.with_options_of(before.task)  # `weft resume` may have changed them
    accepts = before.accept_lost_state or config.accept_lost_state
    pattern_options = with_secrets_of(before.pattern_options, config.pattern_options)
    config = msgspec.structs.replace(
        before, task=task_ref, pattern_options=pattern_options, faults=[], accept_lost_state=accepts, **machines
    )
    if workers == 1 and before.workers > 1:
        config = msgspec.structs.replace(config, **MULTI_WORKER_DEFAULTS)
    config = with_available_workers(config, workers)
    validation.check(config)
    if config.max_workers and session.is_local:
        task = pickle.loads(config.task.pickled) if config.task.pickled else None  # this process created the pickle
        if rejoined := rejoin(folder, config, task, observer, interrupts):
            return rejoined
    return continue_run(
        config,
        folder,
        session,
        observer,
        interrupts,
        origin,
        origin.surroundings,
        is_restart=True,
        needs_same_data=True,
    )


def resume_with(
    config: Config,
    folder: RunFolder,
    session: Session,
    observer: Observer,
    interrupts: Interrupts | None,
    launch: Launch,
    notes: Sequence[str],
    brings_task: bool,
    stage: str = "",
) -> RunResult:
    """Resume the run in ``folder`` at the user's request.

    Args:
        launch: Identifies this launch, so that a later restart of the same job is recognized.
        notes: Extra notes for the plan.
        brings_task: Whether the user passed a task instance.
        stage: The result of ``stage_of``.
    """
    if folder.url:
        validation.check_copyable(config)
    origin = folder.origin()
    if (result := folder.result()) is not None:
        origin = msgspec.structs.replace(origin, stage_results=origin.stage_results | {origin.stage: result})
    environment = origin.surroundings
    if brings_task:  # the instance resolves paths against this working directory
        environment = msgspec.structs.replace(environment, folder="")

    def lead(interrupts: Interrupts) -> RunResult:
        by = msgspec.structs.replace(launch, agents=session.agents)
        known = msgspec.structs.replace(origin, resumed_by=by, stage=stage or origin.stage)
        is_restart = origin.resumed_by is not None and by.is_restart_of(origin.resumed_by, finished=True)
        is_restart &= folder.result() is None  # otherwise this is the job's next command
        local = working_folder(folder.location) if urls_of(folder.location, config) else folder
        with connected(local, config):
            return continue_run(config, local, session, observer, interrupts, known, environment, notes, is_restart)

    request = fingerprint("resume", config, str(folder.location))
    return lead_or_follow(config, session, request, lead, RunResult, interrupts).of_task(config.task)


def finished_result(folder: RunFolder, launch: Launch, stage: str, has_same_length: bool) -> RunResult | None:
    """Return the saved result if a job repeats a `weft resume` that has finished.

    Args:
        stage: The result of ``stage_of``.
        has_same_length: Whether the command leaves the run's length as it is. Otherwise it may be the job's next one.
    """
    origin = folder.origin()
    result = folder.result()
    is_known_stage = bool(stage) and launch.has_identity
    is_restart = origin.resumed_by is not None and launch.is_restart_of(origin.resumed_by, finished=True)
    if is_known_stage and stage != origin.stage and stage in origin.stage_results:
        result = origin.stage_results[stage]
    elif not (is_known_stage and stage == origin.stage) and not (is_restart and has_same_length):
        return None
    return None if result is None else RunResult.from_json(result)


def continue_run(
    config: Config,
    folder: RunFolder,
    session: Session,
    observer: Observer,
    interrupts: Interrupts,
    origin: Origin,
    environment: ProcessEnvironment,
    notes: Sequence[str] = (),
    is_restart: bool = False,
    needs_same_data: bool = False,
) -> RunResult:
    """Resume a run from its latest checkpoint, in the working directory and with the hash seed in ``environment``.

    See ``plan_and_supervise`` for ``origin``, ``notes``, ``is_restart`` and ``needs_same_data``.
    """
    require_secrets(config.task.options, config.pattern_options, weft_command("resume", folder.location))
    config.remember_secrets()
    if environment.folder not in ("", here()) and not folder.path.is_absolute():
        folder = RunFolder.open(folder.path.resolve())
    notes = [*notes, *session.restore_environment(environment)]
    # Only numbers are pinned, because a default path may depend on the machine.
    numbers = {name: value for name, value in origin.record.task_options.items() if isinstance(value, int | float)}
    config = msgspec.structs.replace(config, pinned_options=numbers if is_restart else {})
    config = msgspec.structs.replace(config, upgrades=[])  # the review reports them from the stored config
    with folder.locked(), interrupts:
        return plan_and_supervise(
            config,
            folder,
            session,
            observer,
            interrupts,
            origin,
            resumes=True,
            notes=notes,
            is_restart=is_restart,
            needs_same_data=needs_same_data,
        )


def lead_or_follow(
    config: Config,
    session: Session,
    request: Mapping[str, str],
    lead: Callable[[Interrupts], T],
    kind: type[T],
    interrupts: Interrupts | None = None,
) -> T:
    """Call ``lead`` in one process, even if an external launcher such as torchrun started this program many times.

    The other processes carry out the commands of the leading process until it is done. Every process then returns the
    result of ``lead``, which has the type ``kind``, or raises its error.
    """
    config.remember_secrets()
    interrupts = interrupts or Interrupts()
    interrupts.once = bool(session.launch)
    try:
        with recording_start():
            if config.hosts:
                show_status("Connecting to the hosts")
            mark_start("connecting to the hosts" if config.hosts or session.launch else "")
            if session.join(request, config):
                mark_start("")
                result = lead(interrupts)
                session.finish({"result": msgspec.to_builtins(result)})
                return result
    except BaseException as error:
        interrupts.over = True  # the followers exit on this error, and torchrun then signals this process
        session.finish({"error": to_wire(error)})
        raise
    with interrupts:
        interrupts.training = True
        outcome = session.follow(msgspec.to_builtins(config.task), lambda: interrupts.count > 0)
    return msgspec.convert(outcome, kind, strict=False)


def plan_and_supervise(
    config: Config,
    folder: RunFolder,
    session: Session,
    observer: Observer,
    interrupts: Interrupts,
    origin: Origin,
    resumes: bool = False,
    notes: Sequence[str] = (),
    is_restart: bool = False,
    needs_same_data: bool = False,
) -> RunResult:
    """Prepare and supervise a run in a locked folder.

    Args:
        origin: What is known about the run's history. It is updated and stored in the folder.
        resumes: Whether training starts from the latest checkpoint.
        notes: Extra notes for the plan.
        is_restart: Whether a scheduler or torchrun repeated the command. The hyperparameters then stay as they are.
        needs_same_data: Whether a job has only found this run, so that other data raises OtherData.
    """
    # Read the user's code once, so that every process and every restart runs the same version.
    session.sources = read_run_sources(config, origin.surroundings.folder)
    digests = {path: hex_digest(source) for path, source in session.sources.items()}
    notes = [*notes, *_changed_code_notes(origin, digests, is_restart)]
    probes = origin.probes if origin.sources == digests else None
    origin = msgspec.structs.replace(origin, sources=digests)

    with (
        contextlib.ExitStack() as after_trackers,
        exported(config, folder, observer) as observers,
    ):
        after_trackers.callback(session.dismiss)  # in case the run ends before its workers start

        # Find the state to start from: a checkpoint, the weights of --init-from, or nothing.
        if config.copy_folder:
            check_copy(config, folder, resumes)
        checkpoint = find_checkpoint(session.local, folder, config, observers) if resumes else None
        parent = None
        if config.init_from and not checkpoint:
            parent = find_parent(origin.record.parent or config.init_from, session, observers)
        init_from, parent_notes = _retain_initial_weights(config, folder, origin, parent)
        notes = [*notes, *parent_notes]

        # Plan the run, and compare it with its record.
        known = RunRecord(
            code=version_of(config.task, session.sources), parent=parent.path if parent else origin.record.parent
        )
        restarted = origin if is_restart else None
        checks_equivalence = bool(config.check_equivalence) and not resumes
        reports_first = session.is_local or not checks_equivalence  # a host that is lost in that check changes the plan
        replanner = Replanner(config, session)
        guard = DataGuard(session, origin, checkpoint, needs_same_data)

        def plan(config: Config) -> Prepared:
            def review(choices: Choices) -> Changes:
                facts = choices.resolved.facts
                changes = review_changes(folder, config, known, checkpoint, restarted, facts, choices.total_steps)
                return guard.checked(changes, choices.resolved.config, facts)

            prepared = prepare(
                config,
                session,
                observers,
                folder,
                checkpoint,
                notes,
                parent,
                review=review,
                probes=probes,
                host_warnings=replanner.warnings,
                reports_plan=reports_first,
            )
            if not checks_equivalence:
                return prepared
            return dataclasses.replace(prepared, equal=equivalence_check.check(prepared, folder, session, observers))

        prepared = replanner.run(plan)
        if not reports_first:
            observers.on_plan(prepared.plan)
        assert prepared.changes is not None
        origin = prepared.changes.applied_to(origin)
        if not resumes:
            origin = msgspec.structs.replace(origin, content=content_of(prepared.facts, prepared.config, origin))
        previous = folder.config() if resumes else prepared.config
        saved = earlier_pattern(folder) if resumes else None
        prepared.pattern.recovery.prepare_folder(folder.path, prepared.facts, prepared.config, saved)

        # Store the settings. Until here, an error leaves a resumed run as it was.
        reopen(folder, config, checkpoint.step if checkpoint else 0)
        if prepared.changes.protected:
            protect(folder, config, prepared.changes.protected)
        is_chosen = config.auto is not None or "pattern" in prepared.config.fitted
        _store_settings(folder, prepared, origin, prepared.config.pattern if is_chosen else config.pattern)

        if prepared.changes.has_random_data:
            prepared = dataclasses.replace(prepared, facts=as_live(prepared.facts))
        return supervise(
            prepared, folder, session, observers, interrupts, checkpoint, previous, init_from, after_trackers, replanner
        )


def _changed_code_notes(origin: Origin, digests: Mapping[str, str], is_restart: bool) -> list[str]:
    """Return the plan's notes on the source files that were edited since the run last started."""
    changed = sorted(path for path, digest in digests.items() if origin.sources.get(path, digest) != digest)
    if not changed:
        return []
    notes = [f"The run continues with code that has changed since it last started: {', '.join(changed)}"]
    if is_restart:
        notes.append("A restarted job keeps its hyperparameters. To apply edited ones, use `weft resume`.")
    return notes


def _retain_initial_weights(
    config: Config, folder: RunFolder, origin: Origin, parent: ParentCheckpoint | None
) -> tuple[str, list[str]]:
    """Retain the weights of --init-from, or find those retained earlier. Return their path and notes for the plan."""
    if parent is not None:
        return retain(parent, folder), []
    if not config.init_from:
        return "", []
    path = find_retained(folder, origin.record.parent)
    notes = [] if path else [LOST_PARENT]
    return path, notes


def _store_settings(folder: RunFolder, prepared: Prepared, origin: Origin, pattern_name: str) -> None:
    """Write the run's origin, config, plan and data indexes to its folder."""
    samples = [] if prepared.pattern.workload.has_private_data else origin.samples or prepared.facts.data.samples
    origin = msgspec.structs.replace(
        origin,
        samples=samples,
        data=recorded_data(prepared.facts, prepared.config),
        probes=prepared.facts.findings.probes,
        initial_values=prepared.facts.model.initial_values,
        id=origin.id or secrets.token_hex(8),
        stand_in=registry.stand_in_for(registry.build(pattern_name, prepared.config.pattern_options)),
    )
    folder.write(ORIGIN, origin)
    folder.write_config(prepared.config)
    folder.write(PLAN, prepared.plan)
    if prepared.facts.data.indexes and not prepared.pattern.workload.has_private_data:
        folder.write(DATA, prepared.facts.data.indexes)
