"""The forward and backward passes of one local batch."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor

from weft.data.partition import Indices
from weft.engine.feed.batches import check_loss, differentiable_loss
from weft.engine.gradients.flat_buffers import largest_magnitude
from weft.engine.inspection.rng_state import random_state, seed_everything
from weft.engine.model.precision import initial_gradient, without_compilation
from weft.engine.model.running_buffers import discard_writes
from weft.engine.side_effects import undoing_side_effects
from weft.engine.step.exchange import WorkerModel, needs_exact_weights
from weft.engine.step.global_batch.batch_norm import GlobalBatchNorm
from weft.engine.step.global_batch.group import zero_nan_gradients
from weft.engine.step.loss_weigher import Correction, LossWeigher
from weft.engine.step.training_data import TrainingData
from weft.errors import DataError
from weft.task_support.logged_values import TaskLog

T = TypeVar("T")
Precision = Callable[[], AbstractContextManager[Any]]


class PendingLoss(NamedTuple):
    """The loss of a forward pass, which may still be on its way from a GPU."""

    loss: Tensor
    weight: float  # according to ``Task.num_examples``
    correction: Correction
    logged: range  # its entries in the step's log

    def read(self, log: TaskLog) -> tuple[float, float]:
        """Return the corrected loss and weight, and give the logged values that weight. Call this once."""
        factor = float(self.correction.weight)
        log.reweigh(self.logged, factor)
        if not factor:  # the loss of a pass without labels is 0 / 0
            return 0.0, 0.0
        return self.loss.item() * self.correction.loss, self.weight * factor


class LocalLoss(NamedTuple):
    """The loss summed over a local batch, and the batch's weight."""

    total: float
    weight: float


class TrialLoss(NamedTuple):
    """The outcome of a forward pass for a check."""

    loss: float
    may_be_random: bool  # False if it has left the global generators untouched


class ForwardBackward:
    """Accumulates the gradients of a local batch in ``grad``, one micro-batch at a time.

    Args:
        precision: Returns the context for a forward pass, such as autocast.
    """

    #: Whether a pass restores the global generators after it has used them.
    hides_draws = False
    #: Whether gradients stay on this worker until they are accumulated, so that hooks on the parameters can scale them.
    has_local_gradients = True
    #: The names of the parameters that the loss has written to, if these passes hide that from a ``WriteWatcher``.
    written_parameters: Collection[str] = ()

    def __init__(self, worker: WorkerModel, precision: Precision) -> None:
        self.worker = worker
        self.task = worker.ctx.task
        self.precision = precision
        self.needs_exact_weights = needs_exact_weights(worker.ctx)
        self.weigher = LossWeigher.for_training(self.task, worker.ctx.pattern, worker.ctx.facts)
        self.is_divided = True  # whether the current step's global batch has several parts

    def run(self, data: TrainingData, indices: Indices) -> LocalLoss:
        """Run forward and backward on each micro-batch, and accumulate the gradients.

        They are scaled so that summing them over the ranks gives a mean.

        Args:
            data: Divides the local batch into micro-batches, and loads them.
            indices: The dataset indices of this rank's local batch.
        """
        worker = self.worker
        timer = worker.timer
        group = worker.batch_group
        microbatches = data.microbatches(indices)
        loaded = self.load_all(data, microbatches) if self.needs_exact_weights else []
        last, fraction = self._plan_last_backward(microbatches, loaded)

        self.is_divided = data.num_local_batches > 1 or len(microbatches) > 1
        losses: list[tuple[PendingLoss, Indices]] = []
        batch = None
        for number, microbatch in enumerate(microbatches):
            with timer.phase("data"):
                batch, weight = loaded[number] if loaded else data.load(microbatch)
            if not weight and not data.needs_filler:
                continue
            has_rows = bool(len(microbatch) if group.communicates else weight)

            with timer.phase("forward"), group.computing(has_rows):
                first_logged = len(worker.report.logged.entries)
                loss, correction = self.weighed(partial(self._forward, batch, weight, has_rows), batch)
                if weight or not group.communicates:
                    losses.append((self.fetch(loss, weight, correction, first_logged), microbatch))
                else:  # the pass runs only to take part in the other workers' collectives
                    zero_nan_gradients(loss)

            with timer.phase("backward"), group.computing(has_rows):
                scaling = self._begin_last_backward(fraction) if number == last else nullcontext()
                with scaling:
                    scale = correction.weight * (correction.loss * weight / (worker.divisor * fraction))
                    self.backward(loss, scale, is_final=number + 1 == len(microbatches))

        # A filler's zeros would make the optimizer step the parameters that no example has used.
        if self.has_local_gradients and not len(indices):
            worker.model.zero_grad()
        self.check_overflow()
        return self._read_losses(data, losses, microbatches, latest_batch=batch)

    def _plan_last_backward(
        self, microbatches: Sequence[Indices], loaded: Sequence[tuple[Any, float]]
    ) -> tuple[int, float]:
        """Return the number of the last micro-batch with examples, and the factor that it applies to all gradients.

        The factor is 1 except in float16, where small values would underflow if a pass started from a fraction of the
        global batch. As under DDP, the passes then compute the mean of the local batch, which the last one scales down.
        """
        if len(microbatches) == 1 and not loaded:
            return 0, 1.0
        worker = self.worker
        weights = [weight for _, weight in loaded]
        is_local = self.has_local_gradients and not worker.batch_group.communicates
        if any(weights) and is_local and any(p.dtype == torch.float16 for p in worker.params.values()):
            last = max(number for number, weight in enumerate(weights) if weight)
            return last, sum(weights) / worker.divisor
        num_filled = sum(len(each) > 0 for each in microbatches)  # the empty ones come last
        return max(0, num_filled - 1), 1.0

    def _begin_last_backward(self, fraction: float) -> AbstractContextManager[None]:
        """Announce the last backward pass with examples to the exchange, and return the context for that pass."""
        if self.worker.before_last_backward is not None:
            self.worker.before_last_backward()
        if fraction == 1.0:
            return nullcontext()
        return scaling_gradients(self.worker.params.values(), fraction)

    def weighed(self, forward: Callable[[], T], batch: Any) -> tuple[T, Correction]:
        """Run a forward pass. It needs no correction if it is the only one of its step."""
        if not self.is_divided:
            return forward(), Correction()
        return self.weigher.run(forward, batch, self.worker.global_examples)

    def fetch(self, loss: Tensor, weight: float, correction: Correction, first_logged: int) -> PendingLoss:
        """End a forward pass, which began when the step's log had ``first_logged`` entries."""
        logged = range(first_logged, len(self.worker.report.logged.entries))
        correction = correction.fetched()  # first, because the timer waits only until the loss has arrived
        return PendingLoss(self.worker.timer.fetch(loss), weight, correction, logged)

    def _read_losses(
        self,
        data: TrainingData,
        losses: list[tuple[PendingLoss, Indices]],
        microbatches: Sequence[Indices],
        latest_batch: Any,
    ) -> LocalLoss:
        """Sum the losses, and check the inputs of any that is not finite. This waits for a GPU, so it comes last."""
        self.worker.timer.wait()
        total = 0.0
        total_weight = 0.0
        for pending, microbatch in losses:
            value, weight = pending.read(self.worker.report.logged)
            total += value * weight
            total_weight += weight
            if math.isfinite(value):
                continue
            if microbatch is microbatches[-1]:
                self.check_inputs(data, value, latest_batch)
            else:
                reloaded, _ = data.load(microbatch)
                self.check_inputs(data, value, reloaded)
        return LocalLoss(total, total_weight)

    def backward(self, loss: Tensor, scale: Tensor | float, is_final: bool) -> None:
        """Add the gradients of ``scale * loss``. ``is_final`` marks a step's last micro-batch, counting fillers."""
        scale = scale * self.worker.scaler.scale
        is_one = isinstance(scale, float) and scale == 1.0
        loss.backward(gradient=None if is_one else initial_gradient(loss, scale))

    def check_overflow(self) -> None:
        """With loss scaling, wait for the backward passes, and agree with the other workers whether to skip the step.

        NCCL may already be summing some gradients in place, but that never makes a non-finite value finite.
        """
        worker = self.worker
        if not worker.scaler.enabled:
            return
        gradients = [p.grad for p in worker.params.values() if p.grad is not None]
        largest = worker.timer.fetch(largest_magnitude(g._values() if g.is_sparse else g for g in gradients))
        if worker.before_overflow_check is not None:
            worker.before_overflow_check()
        worker.timer.wait()
        worker.scaler.agree(largest.item())

    def load_all(self, data: TrainingData, microbatches: Sequence[Indices]) -> list[tuple[Any, float]]:
        """Return each micro-batch with its weight, and agree on the step's total weight if that is needed."""
        with self.worker.timer.phase("data"):
            loaded = [data.load(microbatch) for microbatch in microbatches]
        if self.needs_exact_weights:
            self.worker.agree_on_weight(sum(weight for _, weight in loaded))
        return loaded

    def trial_loss(self, batch: Any, seed: int, compiles: bool = False) -> TrialLoss | None:
        """Run the forward pass of a training step for a check, and undo its side effects.

        The workers of a split model call this together. It returns None on those that do not report their loss.
        """
        worker = self.worker
        with self.trying(compiles):
            seed_everything(seed)
            generators = random_state(worker.params.values())
            with self.step_context():
                loss = self.trial_forward(batch, seed)
            has_drawn = generators != random_state(worker.params.values())
        if loss is None:
            return None
        return TrialLoss(float(loss.detach()), has_drawn or self.hides_draws)

    @contextmanager
    def trying(self, compiles: bool = False) -> Iterator[None]:
        """Provide the context for calls of ``trial_forward``, and undo their side effects."""
        worker = self.worker
        has_written_parameters = bool(worker.ctx.facts.side_effects.writes_parameter)
        with (
            undoing_side_effects(self.task, worker.model, has_written_parameters=has_written_parameters),
            discard_writes(worker.buffers.running_places),
            nullcontext() if compiles else without_compilation(),
            self.precision(),
        ):
            yield

    def step_context(self) -> AbstractContextManager[Any]:
        """Return the context that all passes of this model need."""
        return nullcontext()

    def trial_forward(self, batch: Any, seed: int) -> Tensor | None:
        return self.loss(batch)

    def _forward(self, batch: Any, weight: float, has_rows: bool) -> Tensor:
        with self.precision(), self.worker.report.logged.recording(weight):
            loss = self.loss(batch) if has_rows else self.filler_loss(batch)
        check_loss(loss, self.task)
        return loss

    def loss(self, batch: Any) -> Tensor:
        model = self.worker.model
        return differentiable_loss(self.task.loss(model, batch), model)

    def filler_loss(self, batch: Any) -> Tensor:
        """Compute the loss of a filler batch without changing running buffers such as BatchNorm statistics."""
        worker = self.worker
        synchronized = {id(each._buffers) for each in worker.model.modules() if isinstance(each, GlobalBatchNorm)}
        with discard_writes([slot for slot in worker.buffers.running_places if id(slot[0]) not in synchronized]):
            return self.loss(batch)

    def check_inputs(self, data: TrainingData, loss: float, batch: Any) -> None:
        """Raise DataError if a non-finite loss comes from NaN in the latest batch and not from the parameters."""
        if self.worker.non_finite_parameters():
            return
        problem = data.feed.missing(batch)
        if not problem:
            return
        ctx = self.worker.ctx
        step = self.worker.step + 1
        if ctx.pattern.recovery.skips_bad_steps:
            problem += f"\nRank {ctx.rank} had the training examples {data.indices.tolist()}."
        raise DataError(f"The loss is {loss} at step {step}: {problem}").at_bad_step(step, ctx.rank)


@contextmanager
def scaling_gradients(params: Iterable[Tensor], factor: float) -> Iterator[None]:
    """Multiply the accumulated gradients by ``factor``, and also those that are computed within this context."""
    hooks = []
    for p in params:
        if p.grad is not None:
            p.grad.mul_(factor)
        if p.requires_grad:
            hooks.append(p.register_hook(lambda gradient: None if gradient is None else gradient * factor))
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()
