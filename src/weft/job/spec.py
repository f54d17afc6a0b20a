"""The instructions that the processes of a run receive at startup."""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec

from weft.config import Config
from weft.engine.facts import Facts, SavedModel
from weft.job.saving import Saving
from weft.machine.gpu_table import Gpu
from weft.resilience.scoreboard import Scores
from weft.utils.run_origin import ProbeResults, ProcessEnvironment

WORK = "weft.runtime.main:work"  # the entry point of workers and servers
SNAPSHOT = "snapshot"  # in place of the path of a checkpoint: the newest snapshot
LOST_PARENT = "The weights of --init-from are not available. If optimizer() copies the model, it gets those of model()."


class AttemptStart(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The step and data position at which the attempt started, for workers that join later."""

    step: int = 0
    sampler: dict[str, Any] | None = None
    # The joining machine sets these two.
    is_on_standby: bool = False  # see ElasticContext
    scores: Scores = Scores()  # those of the newest checkpoint in its run folder


class RepeatedSteps(msgspec.Struct, frozen=True):
    """The logged ``losses`` of the steps from ``first`` on. A relative difference above ``limit`` is no rounding."""

    first: int
    losses: list[float]
    limit: float


class Job(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The config and run state that every process receives when it starts."""

    config: Config
    run_dir: str = ""
    facts: Facts | None = None
    total_steps: int = 0
    saving: Saving = Saving()
    mtbf_s: float = 0.0  # the observed mean time between failures, or 0
    is_spread: bool = False  # some processes may not reach the run folder, so every checkpoint is a snapshot first
    hosts: tuple[tuple[int, ...], ...] = ()  # the workers on each host of such a run
    gateway: str = ""  # set by the agent: its socket, through which a process calls the launcher
    key: str = ""  # set by the agent: the path of the run's key file on its host
    per_host: int = 1  # the largest number of workers on one host
    gpu: int = 0  # the GPU that a preflight uses
    host_gpus: list[int] = []  # those of all workers on its host, whose memory it reads
    shares_gpus: bool = True  # False if an outer launcher may have given each process its own GPU
    is_checked: bool = False  # see Session.is_task_checked
    opens_run: bool = False  # the launcher would start again with another folder or other trackers
    needs_processor: bool = False  # the launcher stores the tokenizer or processor of the task
    stands_by: bool = False  # the worker loads its data, and then waits for its real job
    is_timed: bool = True  # False for the check of a host, on which no plan is based
    measures_rounding: bool = False  # see PreflightRequest
    measures_speed: bool = False  # likewise
    takes_faults: bool = False  # see Session.takes_faults
    pause_at: int = 0  # the step at which the run saves, evaluates and stops; 0 for none
    failed_step: int = 0  # the step that ran out of memory, if it is still to be repeated with new micro-batches
    resume_from: str = ""
    resume_step: int = 0  # for the preflight
    init_from: str = ""  # the checkpoint with the initial weights
    task_version: str = ""  # see RunRecord.task_version
    witness: dict[str, Any] | None = None  # see Resume.witness
    repeats: RepeatedSteps | None = None  # set if the attempt must reproduce the losses of its first steps
    revisions: list[list[str]] = []  # see Origin.revisions
    saved: SavedModel | None = None  # for the preflight
    probes: ProbeResults | None = None  # for the preflight
    joins: AttemptStart | None = None  # set for a worker that joins later
    surroundings: ProcessEnvironment = ProcessEnvironment()  # the run's environment, for a worker that joins later

    def pauses(self, step: int) -> bool:
        return 0 < self.pause_at <= step


class TraceJob(NamedTuple):
    """The instructions for a trace of the task's shapes."""

    job: Job
    gpu: Gpu | None  # the planned one, or None for this host's own device
    recompute: list[float]  # the fractions of the blocks to recompute, one after the other
