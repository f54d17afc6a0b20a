"""The entry points that a cluster starts in each process of a run. Unlike the driver, this module imports torch."""

from __future__ import annotations

import base64
import contextlib
import os
import platform
import re
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import torch

from weft.clusters.base import MemberSpec, ProcessHandle, resolve
from weft.comm.link import WORLD, Link, SoloLink
from weft.config import COMMON_PART, Config
from weft.data.shards import Index
from weft.engine.context import Context, ElasticContext, Resume
from weft.engine.facts import DataCost, Facts
from weft.engine.inspection.rng_state import seed_cpu
from weft.engine.machines import HostMemory, WorkerResources
from weft.engine.model.devices import joiner_device, worker_device
from weft.engine.model.grouped_products import autocasting_grouped_products
from weft.engine.model.task_device import explaining_device_errors
from weft.engine.pattern import Pattern
from weft.engine.preflight.data_samples import require_same_data
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.sampling import adopt_sampling
from weft.engine.preflight.trial import preflight
from weft.engine.step.global_batch.group import checking_gathers
from weft.errors import ConfigError, RunFolderError, WeftError
from weft.job import validation
from weft.job.spec import Job
from weft.job.task_defaults import apply_task_defaults, early_choices, recorded_defaults, task_for
from weft.job.task_digest import instance_version
from weft.job.task_loading import mark_private, task_options
from weft.job.trained_model import check_model_complete, pick_checkpoint
from weft.machine.gpu_memory import GpuMemory, reporting_gpu_memory
from weft.machine.out_of_memory import phases_to
from weft.machine.resource_limits import memory_left, memory_limits
from weft.machine.resource_usage import Usage
from weft.patterns import registry
from weft.resilience import checkpoint
from weft.resilience.resumable import resumable_manifest
from weft.resilience.scoreboard import Scoreboard, Scores, criteria_of
from weft.resilience.signaled_faults import install_fault_handlers
from weft.resilience.task_faults import inject_task_faults
from weft.runtime.checkpointing import Saver
from weft.runtime.connections import Connections
from weft.runtime.cuda_start import check_gpu, when_cuda_starts
from weft.runtime.early_data import EarlyTask
from weft.runtime.heartbeat import Heartbeat
from weft.runtime.repeated_losses import RepeatedLosses
from weft.runtime.reporter import Reporter
from weft.runtime.resuming import check_records_pattern, initial_weights, joiner_resume, load_checkpoint
from weft.runtime.safe_points import drive
from weft.storage.bounded_json import decode_json
from weft.storage.run_folder import CHECKPOINTS, DATA, RunFolder
from weft.task import Task
from weft.task_support.members import guarding_after_update
from weft.trainer.task import follow_run, processor_archive
from weft.utils.dtype_names import dtype_name
from weft.utils.library_versions import LIBRARIES, is_upgraded, library_versions
from weft.utils.redaction import recorded_settings
from weft.utils.run_record import plain_value
from weft.utils.start_timeline import mark_start, sending_start
from weft.utils.status import status_to


def learn_facts(handle: ProcessHandle) -> None:
    """Run the preflight in a temporary process, so that errors in the task show up before any worker starts."""
    job = msgspec.convert(handle.spec.payload, Job, strict=False)
    torch.set_num_threads(job.config.threads)
    begun = time.monotonic()
    environ = dict(os.environ)
    use_gpu_of(job)
    if not job.is_timed:  # the plan needs this host's memory most if its check runs out of it
        handle.send({"host_memory": msgspec.to_builtins(HostMemory(memory_left(), memory_limits()))})
    with (
        handle.sharing_imports(),
        status_to(lambda text: handle.send({"status": text})),
        phases_to(handle.send),
        reporting_gpu_memory(handle.send),
        sending_start(handle.send),
    ):
        mark_start("importing the task")
        task = task_of(job.config)
        config, why = apply_task_defaults(job.config, task)
        validation.check(config)
        if job.opens_run and (choices := early_choices(job.config, config)):
            handle.send({"early_choices": choices})
            return
        config, facts = inspect_task(job, task, config, lambda cost: handle.send({"built": msgspec.to_builtins(cost)}))
        if why:
            facts = facts.with_findings(about_data=[why, *facts.findings.about_data])
        if job.needs_processor and (archive := processor_archive(task)):
            handle.send({"processor": base64.b64encode(archive).decode()})
    handle.send(
        {
            "facts": msgspec.to_builtins(facts),
            "config": msgspec.to_builtins(config),
            "seconds": time.monotonic() - begun,
            "variables": [name for name, _ in os.environ.items() - environ.items()],
        }
    )


def learn_facts_reseeded(handle: ProcessHandle) -> None:
    """Run the preflight with other global generators than those of the fork server, as a new launch would."""
    seed_cpu(secrets.randbits(32))
    learn_facts(handle)


def use_gpu_of(job: Job) -> None:
    if job.gpu:
        when_cuda_starts(lambda: torch.cuda.set_device(job.gpu % torch.cuda.device_count()))


def with_gpu_memory(facts: Facts, job: Job) -> Facts:
    """Add the free memory of this host's GPUs. What this process has reserved is free before the workers start."""
    if facts.machines.device != "cuda":
        return facts
    workers = [WorkerResources(job.gpu, gpu_bytes=GpuMemory.read().room)]
    for gpu in job.host_gpus:
        if gpu != job.gpu and max(job.host_gpus) < torch.cuda.device_count():
            with contextlib.suppress(RuntimeError):  # its worker reports a GPU that cannot start
                workers.append(WorkerResources(gpu, gpu_bytes=GpuMemory.read(gpu).room))
    return msgspec.structs.replace(facts, machines=msgspec.structs.replace(facts.machines, workers=workers))


def inspect_task(job: Job, task: Task, config: Config, on_built: Callable[[DataCost], None]) -> tuple[Config, Facts]:
    """Run the preflight for ``config``, which has the task's defaults. Return it with the findings, and the facts."""
    pattern = pattern_of(config)
    known = job.facts.data.indexes if job.facts else known_indexes(job.run_dir)
    options = unpinned = {}
    if config.task.target or not pattern.workload.has_private_data:  # an instance's attributes may hold examples
        options = recorded_settings(task_options(task, config.task, config.pinned_options))
        unpinned = recorded_settings(task_options(task, config.task, {}))
    instance = "" if config.task.target or pattern.workload.has_private_data else instance_version(task)
    request = PreflightRequest(
        task,
        pattern,
        config,
        known_indexes=known,
        per_host=job.per_host,
        saved_model=job.saved,
        shares_gpus=job.shares_gpus,
        is_checked=job.is_checked,
        is_timed=job.is_timed,
        measures_rounding=job.measures_rounding,
        measures_speed=job.measures_speed,
        resume_step=job.resume_step,
        recorded=job.probes,
        on_built=on_built,
    )
    try:
        facts = preflight(request)
    except torch.OutOfMemoryError as error:
        raise ConfigError(f"The task does not fit on the GPU. {type(error).__name__}: {error}") from error
    adds_sampler = job.resume_step and config.sampling is None  # ``check_resumable`` then has the better error
    config = adopt_sampling(config, facts.data, 0 if adds_sampler else job.config.batch)
    facts = with_gpu_memory(facts, job)
    record = msgspec.structs.replace(facts.task.record, task_options=options, task_defaults=recorded_defaults(task))
    versions = library_versions() | ({"the task": instance} if instance else {})
    facts = facts.with_task(record=record, unpinned_options=unpinned, libraries=versions)
    return config, facts


def pattern_of(config: Config) -> Pattern:
    """Build the run's pattern. Raise Incompatible if this process's torch lacks a name that the pattern needs."""
    pattern = registry.pattern_of(config)
    for feature in pattern.torch_features(config.workers):
        feature.require()
    return pattern


def task_of(config: Config) -> Task:
    """Load the run's task, and tell it if its examples must stay private."""
    config.remember_secrets()
    task = task_for(config)
    if pattern_of(config).workload.has_private_data:
        mark_private(task)
    return task


def known_indexes(run_dir: str) -> dict[str, Index]:
    """Return the dataset shard indexes saved in the run folder, or an empty dict if there are no saved indexes."""
    path = Path(run_dir) / DATA
    if not run_dir or not path.is_file():
        return {}
    try:
        return decode_json(path.read_bytes(), dict[str, Index])
    except (msgspec.MsgspecError, OSError) as error:
        raise RunFolderError(
            f"{path} cannot be read: {error}. Remove it, and the data will be indexed again."
        ) from error


def find_checkpoint(handle: ProcessHandle) -> None:
    """Report the newest valid checkpoint, and why newer ones were skipped."""
    newest = None
    skipped = []
    for root in handle.spec.payload["roots"]:
        other, problems = checkpoint.newest_good(Path(root), (COMMON_PART,), checkpoint.LARGE_STATE, resumable_manifest)
        skipped += problems
        if newest is None or (other is not None and other.step > newest.step):
            newest = other
    handle.send({"skipped": skipped})
    if newest is not None:
        check_records_pattern(newest.path, newest.meta)
        report: dict[str, Any] = {
            "pattern": newest.meta["pattern"],
            "pattern_options": newest.meta["pattern_options"],
            "stand_in": newest.meta.get("stand_in", {}),
        }
        report["model"] = shapes_of(newest)
        model = newest.parts[COMMON_PART].get("model", {})
        report["dtypes"] = {name: dtype_name(value.dtype) for name, value in model.items() if hasattr(value, "dtype")}
        groups = newest.parts[COMMON_PART].get("optimizer", {}).get("param_groups")
        if groups:
            report["lr"] = plain_value(checkpoint.materialize(groups[0].get("lr")))
            report["trained_tensors"] = sum(len(group["params"]) for group in groups)
        report |= {
            "sampler": newest.meta.get("sampler"),
            "task_version": newest.meta.get("task_version", ""),
            "libraries": newest.meta.get(LIBRARIES, {}),
            "world": newest.world,
            "revision": newest.meta.get("revision", 0),
        }
        handle.send({"path": str(newest.path), "step": newest.step, **report})


def find_parent(handle: ProcessHandle) -> None:
    """Report the checkpoint that ``--init-from`` names, and why newer ones of its run were skipped."""
    location = handle.spec.payload["location"]
    run, _, name = location.rpartition(f"/{CHECKPOINTS}/")
    step = re.fullmatch(r"step-(\d+)(-\d+)?", name)
    folder = RunFolder.open(run if step else location)
    check_model_complete(folder)
    parent, skipped = pick_checkpoint(folder, int(step[1]) if step else None)
    handle.send({"path": str(parent.path), "model": shapes_of(parent), "skipped": skipped})


def shapes_of(found: checkpoint.Checkpoint) -> dict[str, tuple[int, ...]]:
    model = found.parts[COMMON_PART].get("model", {})
    return {name: tuple(getattr(value, "shape", ())) for name, value in model.items()}


def work(handle: ProcessHandle) -> None:
    """Run one worker or server: load any checkpoint, connect to the other processes, and train until the run ends."""
    job = msgspec.convert(handle.spec.payload, Job, strict=False)
    reporter = None

    # Start the heartbeat first, because loading the task may be slow.
    if job.config.cluster != "inprocess" and job.joins is None:
        Heartbeat(handle, job.config.deadline_s, lambda: reporter.step if reporter else 0).start()

    with phases_to(handle.send), contextlib.ExitStack() as cleanup, reporting_gpu_memory(handle.send):
        if handle.spec.member == 0:
            cleanup.enter_context(sending_start(handle.send))
        early = None
        if job.stands_by:
            early = stand_by(handle, job)
            job = msgspec.convert(handle.spec.payload, Job, strict=False)
        process = RoleProcess(handle, job, early)
        reporter = process.reporter
        process.load_state()
        cleanup.enter_context(guarding_after_update(process.task))
        mark_start("connecting")
        connections = process.connect(cleanup)
        ctx = process.make_context(connections)
        cleanup.enter_context(autocasting_grouped_products(process.facts.model.casts_grouped_products))

        # Run the role, which yields at every safe point. For most workers, it is ``train`` in engine/training/loop.py.
        try:
            with explaining_device_errors(), checking_gathers(process.facts.global_batch):
                train = resolve(process.role.entry)
                repeats = RepeatedLosses(job.repeats if ctx.guards_restore else None, process.reporter)
                drive(train(ctx), process.saver, repeats, process.world_link, ctx.scoreboard, connections.spans)
        except WeftError as error:
            if error.bad_step and process.pattern.recovery.replays_bad_steps and job.joins is None:
                process.reporter.send("bad_step", **error.bad_step)
            raise


def stand_by(handle: ProcessHandle, job: Job) -> EarlyTask:
    """Load the task and its data, and wait until the launcher starts the run."""
    wait_for_start = handle.awaiting_start()
    torch.set_num_threads(job.config.threads)
    use_gpu_of(job)
    task = task_of(job.config)
    device = torch.device("cpu")
    if job.config.device == "cuda":  # a context would take memory that the preflight may need
        device = torch.device("cuda", job.gpu % torch.cuda.device_count())
    early = EarlyTask.load(task, job.config, device)
    wait_for_start()
    return early


class RoleProcess:
    """The setup of a worker or server process before it runs its role. The constructor loads the task."""

    def __init__(self, handle: ProcessHandle, job: Job, early: EarlyTask | None = None) -> None:
        assert job.facts is not None
        config = job.config
        self.handle = handle
        self.job = job
        self.facts = job.facts
        self.rank = handle.spec.member
        torch.set_num_threads(config.threads)
        self.pattern = pattern_of(config).resolver.resolved(job.facts, config)
        reporter = Reporter(handle, Usage(), config.workers, self.pattern.leader(config.workers))
        self.reporter = reporter

        # Load the task, and choose the device.
        mark_start("importing the task")
        if handle.spec.device == "cuda":
            when_cuda_starts(lambda: device_of(handle.spec, job))
        is_loaded = early is not None and early.suits(config, device_of(handle.spec, job))
        self.task = early.task if early is not None and is_loaded else task_of(config)
        follow_run(self.task, config)  # an early task has seen an incomplete one
        self.device = device_of(handle.spec, job)
        reporter.usage = Usage(self.device)
        self.unread: dict[int, Any] = {}
        if self.rank and self.facts.data.samples:
            self._check_data()

        self.role = next(role for role in self.pattern.roles(config.workers) if role.name == handle.spec.role)
        self.saver = Saver(job, self.pattern, reporter, self.rank)
        self.resume: Resume | None = None

    def _check_data(self) -> None:
        """Raise an error if this process's data differs from the preflight's."""
        pattern = self.pattern
        workers = self.job.config.workers
        is_shared = pattern.capabilities.splits_model and pattern.workload.local_batch_of(self.rank, workers) == 0
        require_same_data(self.task, self.facts, self.rank, is_shared, unread=self.unread)

    def load_state(self) -> None:
        """Load the checkpoint or snapshot to resume from, or the data position of a worker that joins the run."""
        if self.job.resume_from:
            mark_start("reading the checkpoint")
            self.resume = load_checkpoint(self.job, self.pattern, self.rank)
            self.reporter.step = self.resume.step
        elif self.job.joins:
            self.resume = joiner_resume(self.job.joins)

    def connect(self, cleanup: contextlib.ExitStack) -> Connections:
        """Connect to the other processes, and install any simulated faults. ``cleanup`` closes the connections."""
        connections = Connections(self.handle, self.job, self.pattern, self.reporter, self.device, cleanup)
        cleanup.callback(self.reporter.close)  # report all completed steps, even after an error
        if self.job.config.faults:
            own_faults = [fault for fault in connections.faults if fault.rank == self.rank]
            inject_task_faults(self.task, own_faults, step=connections.current_step)
        if self.job.takes_faults:
            install_fault_handlers()
        self.saver.links = list(connections.links.values())
        world = connections.links.pop(WORLD, None)
        self.world_link: Link = world or SoloLink()
        if self.device.type == "cuda" and not connections.is_late:
            host = f" on {platform.node()}" if self.job.is_spread else ""
            check_gpu(self.world_link, host, lambda text: self.reporter.send("warning", text=text, once=True))
        return connections

    def _is_snapshot_due(self) -> bool:
        """Take no snapshot of steps whose micro-batches may still be rejected."""
        return self.reporter.step + 1 >= self.job.failed_step and self.saver.is_snapshot_due()

    def _guards_restore(self) -> bool:
        """Return True if the restored run must equal the saved one. Another task or library may differ on purpose."""
        resume = self.resume
        if self.job.config.accept_lost_state:
            return False
        if resume is None:  # a gossip peer also restores itself when its group changes
            return True
        return not (resume.is_task_changed or is_upgraded(resume.meta.get(LIBRARIES, {}), self.facts.task.libraries))

    def make_context(self, connections: Connections) -> Context:
        """Return the argument of the role's entry point."""
        job = self.job
        handle = self.handle
        return Context(
            task=self.task,
            pattern=self.pattern,
            config=job.config,
            facts=self.facts,
            rank=self.rank,
            world=job.config.workers,
            total_steps=job.total_steps,
            device=self.device,
            link=self.world_link,
            groups=connections.links,
            run_dir=job.run_dir,
            save_every=job.saving.every,
            snapshot_due=self._is_snapshot_due,
            write_slices=self.saver.write_slices,
            pause_at=job.pause_at,
            failed_step=job.failed_step,
            emit=self.reporter.send,
            stop_requested=handle.stop_requested,
            switch_requested=lambda: handle.is_switch_requested,
            resume=self.resume,
            guards_restore=self._guards_restore(),
            initial_weights=initial_weights(job, self.rank, self.reporter.send),
            scoreboard=scoreboard_of(job, self.pattern, self.resume),
            unread=self.unread,
            spans=connections.spans,
            elastic=ElasticContext(
                endpoint=connections.endpoint,
                is_joiner=job.joins is not None,
                is_late=connections.is_late,
                is_on_standby=job.joins is not None and job.joins.is_on_standby,
                stops_alone=lambda: job.joins is not None or handle.is_leaving,
                form_link=connections.regroup if connections.can_regroup else None,
                remember=handle.remember,
                remembered=handle.remembered,
            ),
        )


def device_of(spec: MemberSpec, job: Job) -> torch.device:
    assert job.facts is not None
    if job.joins is None:
        return worker_device(job.facts.machines, spec.member) if spec.uses_gpu else torch.device("cpu")
    servers = sum(role.count for role in pattern_of(job.config).roles(job.config.workers) if not role.uses_gpu)
    return joiner_device(job.facts.machines, job.config, spec.member - servers)


def scoreboard_of(job: Job, pattern: Pattern, resume: Resume | None) -> Scoreboard:
    assert job.facts is not None
    best, stop = criteria_of(job.config, pattern.metric_goals(job.facts))
    if not (best or stop or job.facts.task.schedule_metric):
        return Scoreboard()
    board = Scoreboard(best, stop, job.config.eval_every, job.total_steps)
    if job.joins is not None:
        board.restore(job.joins.scores)
    elif resume is not None:
        board.restore(Scores.saved_in(resume.meta).after_changes(resume.changed))
    return board
