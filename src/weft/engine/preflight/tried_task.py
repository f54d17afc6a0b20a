"""The result of the trial step, which the preflight passes to its checks and to a pattern's own ones."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from weft.engine.facts import GlobalBatchFacts, LoadingFacts
from weft.engine.preflight.later_steps import Timeline
from weft.engine.preflight.request import RequestedRun
from weft.engine.preflight.trial_batches import LoadBatch, ProbeLoader, TrialBatches
from weft.engine.preflight.trial_step import StepFindings


class Threads(NamedTuple):
    """The preflight's use of this host's cores."""

    cores: float  # the usable ones, in units of one worker's threads
    other_workers: int  # that will compute on this host at the same time
    timed: int  # the number of threads for measurements
    untimed: int  # for other passes, which may use the other workers' cores


class EvaluationFindings(NamedTuple):
    """The findings from a task's first evaluation."""

    shapes: dict[str, tuple[int, ...]]  # the shape of each sum, by name
    with_gradients: bool  # the task computes gradients during evaluation
    writes: str  # describes a write to a parameter, or is empty
    goals: dict[str, str]  # the direction in which each metric improves (see ``goals_of``)
    changed_attributes: list[str]  # the task's attributes that the evaluation changes
    has_state: bool  # it changes attributes of the task or of the model
    batches: list[Any]  # a small one from each validation set
    warning: str  # about an error at the last step's progress, or empty


@dataclass(frozen=True, kw_only=True)
class TriedTask(RequestedRun):
    """A task with its model, optimizer and scheduler, as they are after the trial step and the trial evaluation."""

    model: nn.Module
    params: dict[str, nn.Parameter]  # the trainable ones
    optimizer: torch.optim.Optimizer
    schedule: LRScheduler | None
    timeline: Timeline
    threads: Threads

    batches: TrialBatches
    loader: ProbeLoader  # gives an example the same augmentation in every batch
    load: LoadBatch  # builds the probes' training batches
    available: int  # the number of examples that it can choose from
    is_grouped: bool  # by length
    microbatch: int  # the batch size for measurements, which are then scaled to a local batch
    batch: Any  # of that size
    first_batch: Any  # that of the trial step, which may be smaller
    first_examples: int

    step: StepFindings
    evaluation: EvaluationFindings
    loading: LoadingFacts
    global_batch: GlobalBatchFacts  # its ``gathers`` includes the evaluation
    loss_gathers: bool
    written_buffers: set[str]

    @property
    def declares_comparison(self) -> bool:
        """Whether the task declares that its loss compares examples, and does not gather those of all workers."""
        return self.task.loss_compares_examples and not self.loss_gathers

    @property
    def parameter_write(self) -> str:
        """A description of a write to a parameter by the loss or the evaluation, or ""."""
        return self.step.side_effects.writes_parameter or self.evaluation.writes
