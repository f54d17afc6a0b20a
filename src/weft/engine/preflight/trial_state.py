"""The state that the phases of the preflight share."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from weft.engine.facts import Casting, DatasetFact, LoadingFacts
from weft.engine.feed.batches import BatchLoader, count_examples
from weft.engine.model.devices import choose_device
from weft.engine.pattern import Pattern
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.data import Data
from weft.engine.preflight.learning_rates import ROUNDS, RunLength
from weft.engine.preflight.model import ModelBuilder
from weft.engine.preflight.probes.grouping import GroupingProbe
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial_optimizer import TrialOptimizer
from weft.engine.preflight.trial_step import StepFindings
from weft.engine.preflight.tried_task import EvaluationFindings
from weft.machine.resource_limits import MemoryLimits, memory_left
from weft.task import Task
from weft.utils.run_origin import Sample

MAX_BATCHES = 100  # local batches


class Trial:
    """One attempt at the preflight. Each phase adds the objects that the later ones work with.

    Closing ``stack`` restores the task's methods and the number of threads.
    """

    # Set by ``prepare_data``.
    hooks: list[str]
    hook_warnings: list[str]
    data: Data
    samples: list[Sample]
    validation_facts: dict[str, DatasetFact]
    total_steps: int
    limits: MemoryLimits  # with the data, but without the model

    carries_data: str  # the result of ``find_carried_data``

    # Set by ``prepare_model``.
    model: nn.Module
    params: dict[str, nn.Parameter]  # the trainable ones
    casting: Casting
    abridgement: Abridgement
    batch_norm: str  # see ``GlobalBatchFacts``

    # Set by ``prepare_optimizer``.
    optimizer: torch.optim.Optimizer
    schedule: LRScheduler | None

    # Set by ``try_training``.
    batches: BatchLoader
    validation: dict[str, BatchLoader]
    min_batch: int  # the smallest batch that the model accepts, or 0 if that has not been probed
    grouping: GroupingProbe
    stepper: TrialOptimizer
    threads: Threads
    microbatch: int  # the batch size for measurements, which ``check_pattern`` may raise
    batch: Any  # of that size
    other_batch: Callable[[], Any] | None  # builds the batch that another worker would get in the trial step
    step: StepFindings
    evaluation: EvaluationFindings
    loss_gathers: bool  # the loss calls ``weft.gather``
    gathers: bool  # the loss or the evaluation does
    written_buffers: set[str]
    loading: LoadingFacts

    def __init__(self, request: PreflightRequest, builder: ModelBuilder, stack: ExitStack) -> None:
        self.request = request
        self.builder = builder
        self.stack = stack
        self.task = request.task
        self.pattern = request.pattern
        self.config = request.config  # ``prepare_data`` adds the sampler's settings
        self.name = type(self.task).__name__
        self.is_private = self.pattern.workload.has_private_data
        self.free_bytes = memory_left()
        self.num_local_batches = self.pattern.workload.num_local_batches(self.config.workers)
        self.worker_device, self.why_device = choose_device(
            self.config, self.pattern, request.per_host, request.shares_gpus
        )
        self.device = torch.device("cpu") if builder.uses_cpu else self.worker_device
        self.hooks_called_by_task = set[str]()
        # The packages that ask whether torch.distributed is initialized.
        self.asking_at_build = set[str]()
        self.asking_in_training = set[str]()

    @property
    def local_batch(self) -> int:
        return -(-self.config.batch // self.num_local_batches)

    @property
    def total_updates(self) -> int:
        return self.pattern.workload.fixed_updates or self.total_steps

    @property
    def length(self) -> RunLength:
        has_rounds = self.pattern.workload.is_federated
        return RunLength(self.total_updates, ROUNDS if has_rounds else self.config.epoch_lengths(self.data.num_train))

    def progress_of(self, step: int) -> dict[str, int]:
        """Return the fields of ``Task.progress`` after ``step`` updates."""
        epoch = step // self.config.steps_per_epoch(self.data.num_train) if self.data.num_train else 0
        if self.pattern.workload.is_federated:
            epoch = step
        return {"step": step, "epoch": epoch, "total_steps": self.total_updates}

    @property
    def is_single(self) -> bool:
        """Whether a step has a single local batch, and its optimizer may read whatever the loss has stored."""
        return self.num_local_batches == 1 and bool(self.pattern.capabilities.step_may_read)

    @property
    def parameter_write(self) -> str:
        """A description of a write to a parameter by the loss or the evaluation, or ""."""
        return self.step.side_effects.writes_parameter or self.evaluation.writes

    @property
    def batch_of(self) -> Callable[..., Any]:
        """``representative_batch`` for this task. It does not refer to the trial, so storing it creates no cycle."""
        return partial(representative_batch, self.task, self.data, self.batches, self.pattern)


class Threads(NamedTuple):
    """The preflight's use of this host's cores."""

    cores: float  # the usable ones, in units of one worker's threads
    other_workers: int  # that will compute on this host at the same time
    is_slow: bool  # the model is large and runs on the CPU
    timed: int  # the number of threads for measurements
    untimed: int  # for other passes, which may use the other workers' cores


def representative_batch(
    task: Task, data: Data, batches: BatchLoader, pattern: Pattern, examples: int, from_end: bool = False
) -> Any:
    """Return a batch of up to ``examples`` training examples, taken from the end of the dataset if ``from_end`` is set.

    Batches for which ``Task.num_examples`` returns 0 are skipped if possible, because their loss may be NaN.
    """
    available = (data.num_train or examples) if data.first is None else len(data.first)
    num = min(available, examples)
    stride = available // num if pattern.workload.is_federated else 1  # for clients, sample across the dataset
    starts = range(0, available - (num - 1) * stride, num)
    if from_end:
        starts = starts[::-1]
    choices = (start + np.arange(num) * stride for start in starts[: MAX_BATCHES * pattern.step_options.accumulate])
    if data.sampled:
        choices = (each[-examples:] if from_end else each[:examples] for each in data.sampled)
    for indices in choices:
        batch = batches(indices) if data.first is None else batches.of([data.first[k] for k in indices])
        if count_examples(task, batch):
            break
    return batch
