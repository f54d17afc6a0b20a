"""Follows a script's training loop, from ``run.prepare`` until the run ends or the model is replaced.

The script owns the loop, so Weft learns of its progress from three sources:

- Prepared loaders, ``run.split`` and ``run.weigh`` report batches to ``Training``.
- ``LossWeighting`` hooks the forward pass.
- ``StepHooks`` hooks the backward pass and the optimizer step.

All three pass these events on to the pattern's ``Strategy``, which communicates.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from torch.optim import Optimizer

from weft.comm.link import Link
from weft.errors import Incompatible
from weft.scripts.attached.batch_accounting import BatchAccounting, is_evaluating
from weft.scripts.attached.global_batch import synchronize_batch_norms
from weft.scripts.attached.local_batches import LocalBatch, mark, moved
from weft.scripts.attached.lockstep import Call
from weft.scripts.attached.loop_checks import LossChecks, OtherOptimizers
from weft.scripts.attached.loop_timer import LoopTimer
from weft.scripts.attached.loss_weighting import LossWeighting
from weft.scripts.attached.optimizers import GradientStatus, PreparedOptimizers
from weft.scripts.attached.random_numbers import WorkerRng
from weft.scripts.attached.script_objects import ScriptObjects
from weft.scripts.attached.step_hooks import StepHooks
from weft.scripts.attached.strategy import Strategy, is_power_of_two
from weft.scripts.attached.training_setup import Setup


class Training:
    """Connects the objects that track a script's loop, and tells them when a pass or a batch begins and ends."""

    def __init__(self, setup: Setup, strategy_class: type[Strategy]) -> None:
        self.setup = setup
        self.lockstep = setup.lockstep
        self.recorder = setup.recorder
        self.config = setup.recorder.config
        self.model = setup.model
        self.device = setup.device

        # Create the bookkeeping, which is the same for all patterns.
        self.batches = BatchAccounting(setup)
        self.optimizers = PreparedOptimizers(setup.model)
        self.gradients = GradientStatus(self.optimizers)
        self.rng = WorkerRng(self.link.rank, setup.device)
        self.objects = ScriptObjects(setup)
        self._timer = LoopTimer(self.link, setup.recorder)
        self._other_optimizers = OtherOptimizers(setup.lockstep)
        self._loss_checks = LossChecks(self.link.world, setup.reduction == "sum", setup.recorder.warn)

        # Start the pattern, which may replace the parameters with shards.
        self._convert_batch_norms = partial(synchronize_batch_norms, setup, strategy_class.has_one_model)
        self._convert_batch_norms()
        self._strategy = strategy_class(setup, self.optimizers, self.gradients, self._timer)
        self.state = self._strategy.state
        self.params = self.state.params
        self.lockstep.reconcile = self._strategy.reconcile

        # Hook the script's calls.
        self.weighting = LossWeighting(
            setup,
            self._strategy,
            self.gradients,
            self.batches,
            self.rng,
            self._loss_checks,
        )
        self.step_hooks = StepHooks(
            setup,
            self._strategy,
            self.optimizers,
            self.gradients,
            self._timer,
            self.batches,
            self._loss_checks,
            self._other_optimizers,
            self.weighting,
        )
        self.step_hooks.install()
        self.weighting.install()

    @property
    def link(self) -> Link:
        return self.lockstep.link

    def begin_pass(self) -> int:
        """Start a pass over a loader, and return the number of steps so far."""
        self.lockstep.skipping = False  # a loop needs all workers, so a skipped batch must raise an error
        self.lockstep.agree(Call.EPOCH)
        steps = self.lockstep.steps
        self.objects.begin_pass()
        self.batches.begin_pass()
        if self.batches.share is None:
            self._loss_checks.forget_batches()
        self._timer.request_batch()
        self._strategy.begin_pass()
        return steps

    def begin_batch(self, batch: Any, share: LocalBatch, source: int = 0) -> Any:
        """Record the start of a local batch, and return it on the model's device. ``source`` identifies the loader."""
        batch = moved(batch, self.device)
        self.lockstep.batches += 1
        self.batches.begin_batch(share)
        self._timer.receive_batch()

        # Only training batches count toward a step.
        if not is_evaluating():
            self._timer.add_examples(share.total)
            self.weighting.weigh_by_size(share)
            self._loss_checks.on_batch(share, source)
            self._on_training_batch()

        if self.link.world > 1:
            mark(batch, share)
        return batch

    def weigh(self, count: float) -> None:
        counts = self.lockstep.agree(Call.WEIGH, count)
        self.batches.weigh(count)
        if self.batches.share is None:  # the script loads its own data, so this call is the only sign of a batch
            self._on_training_batch()
        self.weighting.weigh_by_count(count, counts)

    def _on_training_batch(self) -> None:
        number = self.batches.count_training_batch()
        if number == 1:
            self._convert_batch_norms()  # the script may have converted its model after run.prepare
        self.objects.on_training_batch(number)
        if self.link.world == 1:
            return

        self._strategy.buffer_check.on_batch()

        # Look for training that bypasses the prepared optimizers.
        self._other_optimizers.on_batch()
        uses_optimizer = self.optimizers.has_stepped or self.optimizers.in_closure
        if not uses_optimizer and is_power_of_two(number):
            self._strategy.check_not_trained_by_hand()

    def end_batch(self) -> None:
        self._strategy.end_batch()
        self._timer.request_batch()

    def leave_pass(self, steps_before: int) -> None:
        """Clean up after a pass over a loader. This must not communicate, because it also runs after an exception."""
        self.batches.leave_pass()
        self._strategy.leave_pass(steps_before)

    def end_pass(self, steps_before: int) -> None:
        """Finish a complete pass over a loader, and give all workers the torch random state of worker 0.

        A random split of the data between epochs is then the same on all workers.
        """
        self.lockstep.agree(Call.SYNC)
        self.rng.broadcast(self.link)
        self._strategy.end_pass(steps_before)

    def close(self) -> None:
        self.setup.cleanup.close()

    def replace(self) -> None:
        """Stop tracking these models and optimizers, because a later ``run.prepare`` call has replaced them."""
        self.state.sync()
        self.close()
        if self.link.world > 1:
            for optimizer in self.optimizers.stepping:
                optimizer.register_step_pre_hook(reject_replaced_optimizer)


def reject_replaced_optimizer(optimizer: Optimizer, args: Any, kwargs: Any) -> None:
    raise Incompatible(
        "The script trains a model that a later run.prepare call has replaced. Pass all models that train together "
        "to one call, as in run.prepare(generator, critic, ...)."
    )
