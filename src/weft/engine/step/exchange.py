"""The interface between the training loop and a pattern: ``Exchange``, and the ``WorkerModel`` that it works on."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Literal

import torch
from torch import Tensor, nn

from weft.comm.link import Link, SoloLink
from weft.engine.context import Context, Resume, StepReport
from weft.engine.feed.host_counts import has_own_count
from weft.engine.gradients.collected_gradients import dense
from weft.engine.gradients.flat_buffers import all_finite, largest_magnitude, local_tensors
from weft.engine.gradients.loss_scaler import LossScaler
from weft.engine.model.running_buffers import ModelBuffers
from weft.engine.step.global_batch.group import BatchGroup
from weft.engine.step.step_timer import StepTimer
from weft.engine.update import Update
from weft.task import Task

STOP = 1
SNAPSHOT = 2
SWITCH = 4


def request_flags(ctx: Context) -> float:
    """Return this rank's requests to stop, to take a snapshot or to switch, as one value for an exchange."""
    return float(STOP * ctx.stop_requested() + SNAPSHOT * ctx.snapshot_due() + SWITCH * ctx.switch_requested())


def trainable(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return this worker's parameters that require gradients. A tied parameter appears once, under its first name."""
    return {n: p for n, p in model.named_parameters() if p.requires_grad and not p.is_meta}


def needs_exact_weights(ctx: Context) -> bool:
    """Return True if the terms of a weighted mean must be divided by the true total weight before they are added.

    Otherwise they are divided by the number of examples, and the sum is corrected afterward, which saves a collective.
    If the task counts tokens or pixels, that sum is many times the mean, and overflows in float16.
    """
    if any(p.trainable and p.dtype == "float16" for p in ctx.facts.model.params):
        return True
    counts_items = isinstance(ctx.task, Task) and has_own_count(ctx.task)
    return counts_items and (ctx.pattern.step_options.scales_loss or ctx.pattern.common_options.compress == "fp16")


class WorkerModel:
    """A worker's model and per-step bookkeeping, which an Exchange reads and updates.

    The same interface serves Weft's own training loop (see ``Replica``) and user scripts that run their own loop.
    """

    optimizer: torch.optim.Optimizer
    optimizer_state: Callable[[], dict[str, Any]]
    batch_group: BatchGroup  # only for a task
    #: The groups that communicate in the background. Their time does not count toward the step's exchange time.
    background_groups: Collection[str] = ()
    #: Whether the gradients are means over the local batch, as in a script, and not terms of the global mean.
    has_local_means = False
    #: The factor by which this worker's float16 gradients are too small, because the true values might overflow.
    float16_headroom = 1.0
    #: Why ``after_update`` cannot use the optimizer's state, with a remedy. It is empty if it can.
    why_state_hidden = ""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self.link = ctx.link
        self.seed = ctx.config.seed
        self.step = 0
        self.averaged_over = ctx.pattern.workload.num_local_batches(ctx.world)  # the number of averaged local batches
        self.total_examples = 0.0  # the total number of examples in those batches in this step, as far as it is known
        self.local_weight = 0.0  # the weight of this worker's local batch
        self.global_examples = 0  # the size of this step's global batch
        #: The weight of this worker's buffers in their average, or None if that is the weight of its loss.
        self.example_share: float | None = None
        self.averaging_link: Link = SoloLink()  # connects the workers whose gradients are averaged
        self.exact_weight = 0.0  # their total weight in this step, if they have called ``agree_on_weight``
        self.lockstep_link: Link = SoloLink()  # connects the workers of a split model that run each pass together
        self.scaler = LossScaler(ctx.link, enabled=False)
        self.epoch_ended = False
        self.report = StepReport()
        self.timer = StepTimer(ctx.spans)
        self.before_last_backward: Callable[[], None] | None = None  # called before a step's final backward pass
        self.before_overflow_check: Callable[[], None] | None = None  # called before the loss scaler communicates
        #: Buffers that this worker wrote to for the first time, and has not yet announced to the others.
        self.late_buffers: Sequence[str] = ()

    def set_model(self, model: nn.Module, who: str) -> None:
        """Attach ``model``. ``who`` is the name of the task or script, for use in error messages."""
        self.model = model
        self.params = trainable(model)
        self.sparse = frozenset(p.name for p in self.ctx.facts.model.params if p.sparse)
        running = {b.name for b in self.ctx.facts.model.running}
        self.running = {n: b for n, b in model.named_buffers() if n in running}
        self.buffers = ModelBuffers(model, running, who)

    @property
    def divisor(self) -> float:
        """The number by which this step's weighted gradients are divided before they are added."""
        return self.exact_weight or self.total_examples

    @property
    def needs_finite_loss(self) -> bool:
        """Whether a non-finite loss is an error. A step that the scaler skips can only have harmed running buffers."""
        return not self.scaler.has_overflow or bool(self.running)

    def agree_on_weight(self, own: float) -> None:
        """Make ``divisor`` the sum of all workers' ``own`` weights. This is a collective on ``averaging_link``."""
        total = torch.tensor([own], dtype=torch.float64, device="cpu")
        self.averaging_link.all_reduce([total])
        self.exact_weight = total.item()

    def begin_report(self) -> StepReport:
        """Start the measurements of a new step."""
        self.report = StepReport()
        return self.report

    @property
    def names(self) -> Sequence[str]:
        """The names of all trainable parameters, whichever process holds them."""
        return list(self.params)

    def own_state(self) -> dict[str, Any]:
        """Return the state that differs between workers that step their optimizers independently."""
        return {"optimizer": self.optimizer_state()}

    def evaluating(self) -> AbstractContextManager[Any]:
        """Return the context for an evaluation, whose changes to the model are no part of training."""
        return nullcontext()

    def showing_update(self) -> AbstractContextManager[Any]:
        """Return the context in which ``after_update`` finds gradients and optimizer state as in a plain loop.

        Where a pattern cannot provide them, using them in this context gives a warning or an error.
        """
        return nullcontext()

    def non_finite_parameters(self) -> list[str]:
        """Return the names of this worker's trainable parameters that contain NaN or infinity."""
        if self.ctx.device.type == "cuda" and largest_magnitude(self.params.values()).isfinite():
            return []  # with one wait, instead of one per parameter
        return [n for n, p in self.params.items() if not all_finite(local_tensors([p]))]

    @property
    def seconds(self) -> float:
        """This worker's busy time since the last exchange, for which the other workers may have to wait."""
        return self.timer.optimizer_s + self.report.data_s + self.report.compute_s

    def rebalance(self, seconds: Sequence[float]) -> None:
        """Adjust the local batch sizes, given each rank's busy time in this step. The default does nothing.

        All ranks must pass the same ``seconds``.
        """


class Exchange(ABC):  # noqa: B024  (a pattern overrides what it needs; doing nothing is local training)
    """The hooks through which a pattern synchronizes its workers during training.

    The default hooks do not communicate, so each worker trains on its own.

    Attributes:
        stop: Whether the ranks agreed to stop in the last exchange.
        snapshot: Whether they agreed to take a snapshot after this step. See ``Recovery.takes_snapshots``. A
            snapshot calls ``flush``, which must then change nothing.
        switch: Whether the launcher has asked for a switch. See driver/supervision/switcher.py.
    """

    stop: bool = False
    snapshot: bool = False
    switch: bool = False
    #: The ranks that write local state to a checkpoint, in addition to the common state that rank 0 writes.
    writers: Sequence[int] = ()
    #: The result of ``make_finite_check``, if the pattern replays bad steps. The loop verifies it before each save.
    finite_check: Any = None

    def agree(self, flags: Sequence[float]) -> None:
        """Set ``stop``, ``snapshot`` and ``switch`` from the ``request_flags`` of all ranks."""
        requests = 0
        for flag in flags:
            requests |= int(flag)
        self.stop = bool(requests & STOP)
        self.snapshot = bool(requests & SNAPSHOT)
        self.switch = bool(requests & SWITCH)

    def before_step(self) -> None:
        """Prepare the model for a step, for example by undoing what ``flush`` did to it."""

    def gradients(self, update: Update) -> Update:
        """Return the gradients to apply. This is called between backward and the optimizer step."""
        return update

    def whole(self, update: Update) -> Iterator[tuple[str, Tensor]]:
        """Yield (name, full dense gradient) for each parameter in ``update``, the result of ``gradients``.

        Overrides may gather shards with collectives and yield only on rank 0, so all ranks must exhaust the iterator
        before they apply the update.
        """
        for name, entry in update.entries.items():
            yield name, dense(entry)

    def after_step(self, step: int) -> None:
        """Exchange parameters after the optimizer step, if needed. ``step`` is the number of completed updates."""

    def compare_replicas(self, is_last: bool) -> None:
        """Compare the workers' models after the task's ``after_update``, if they should be equal and a check is due."""

    def check_task(self, method: str) -> None:
        """Raise an error if the task has modified memory that this worker shares with other workers.

        ``method`` is the name of the task method that has just run. The default does nothing.
        """

    def flush(self) -> None:
        """Synchronize the replicas before an evaluation, before a checkpoint, and at the end."""

    def state(self) -> dict[str, Any]:
        """Return the checkpoint state that all ranks have in common. This is called after ``flush``."""
        return {}

    def own_state(self) -> dict[str, Any]:
        """Return this rank's own state for a checkpoint. This is called only on the ranks in ``writers``."""
        return {}

    def close(self) -> None:
        """Stop any communication in progress. This is called at the end, and also after an error within a step."""

    def load(self, resume: Resume) -> None:
        """Load the exchange's state from a checkpoint. The model and optimizer are loaded separately."""


class PeriodicExchange(Exchange):
    """An exchange that averages parameters every few steps, with the extra operations that user scripts need."""

    every: int | Literal["epoch"]
    #: All workers take part in each round, and measure their progress from its result.
    is_global: bool
    #: The name of the rule if it runs before the optimizer's step, which requires a single optimizer.
    rule_before_step = ""

    @property
    def is_averaged(self) -> bool:
        """Whether all workers are known to have the same model."""
        return False

    @abstractmethod
    def is_due(self, step: int) -> bool:
        """Return True if parameters are exchanged in update number ``step``, counting from 1."""

    @abstractmethod
    def average(self) -> None:
        """Average the workers' models now, so that all of them hold the same parameters."""

    @abstractmethod
    def rebase(self) -> None:
        """Make the current parameters the reference point for the next parameter delta.

        Call this after loading parameters, so that the change is not mistaken for training progress.
        """

    def average_anchors(self) -> None:
        """Average the reference points from which the workers measure their parameter deltas.

        These points may differ between workers after one of them has called ``rebase``.
        """

    def announce_model(self) -> None:
        """Refresh any copies that workers keep of each other's models. Call this after all workers load new weights."""
