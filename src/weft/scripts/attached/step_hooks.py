"""The hooks on a script's backward passes and optimizer steps."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor, compiler
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from weft.machine.allocator import reuse_memory_between_steps
from weft.scripts.attached.batch_accounting import BatchAccounting
from weft.scripts.attached.hooks import BackwardWatch
from weft.scripts.attached.loop_checks import LossChecks, OtherOptimizers
from weft.scripts.attached.loop_timer import LoopTimer
from weft.scripts.attached.loss_weighting import LossWeighting
from weft.scripts.attached.optimizers import GradientStatus, PreparedOptimizers, unwrap
from weft.scripts.attached.strategy import Strategy
from weft.scripts.attached.training_setup import Setup


@dataclass(eq=False)
class StepHooks:
    """Checks the script's calls of ``backward()`` and ``step()``, and passes them on to the strategy."""

    setup: Setup
    strategy: Strategy
    optimizers: PreparedOptimizers
    gradients: GradientStatus
    timer: LoopTimer
    batches: BatchAccounting
    loss_checks: LossChecks
    other_optimizers: OtherOptimizers
    weighting: LossWeighting

    def __post_init__(self) -> None:
        self._is_distributed = self.setup.link.world > 1
        self._params = self.strategy.state.params.values()
        self._backward_batch: int | None = None  # the local batch of the last backward pass, if it had one

    def install(self) -> None:
        """Hook all backward passes, and the steps of optimizers that were not prepared."""
        setup = self.setup
        if self._is_distributed or setup.trial is not None:
            watch = BackwardWatch(self._before_backward, self._after_backward)
            setup.track(watch)
        if self._is_distributed:
            hook = compiler.disable(self._before_any_step)
            setup.track(register_optimizer_step_pre_hook(hook))

    def add_optimizer(self, optimizer: Optimizer) -> None:
        self.strategy.add_optimizer(optimizer)
        before = compiler.disable(self._before_step)
        after = compiler.disable(self._after_step)
        for each in unwrap(optimizer):
            self.setup.track(
                each.register_step_pre_hook(before),
                each.register_step_post_hook(after),
            )

    def _before_backward(self, losses: Sequence[Tensor]) -> None:
        setup = self.setup
        self._backward_batch = self.batches.batch_number
        if self._is_distributed:
            with setup.outside_replay():
                self.weighting.before_backward(losses)
        if setup.trial is not None:
            setup.trial.before_backward(losses)
        self.strategy.before_backward()

    def _after_backward(self) -> None:
        setup = self.setup
        gradients = self.gradients
        gradients.set_unapplied(True)
        self.weighting.after_backward()

        # A backward pass that does not reach the model needs neither an optimizer nor a batch.
        is_suspect = self._is_distributed and gradients.syncs and not gradients.is_ready
        if is_suspect and any(p.grad is not None for p in self._params):
            gradients.check_ready()

        if setup.trial is not None and not setup.lockstep.skipping:
            setup.trial.after_backward(self.optimizers.in_closure)

    def _before_any_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if optimizer in self.optimizers.stepping or optimizer in self.optimizers:
            return
        if optimizer is not self.strategy.outer_optimizer:
            self.other_optimizers.check(optimizer, self._params, self._backward_batch)

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        """Prepare a step, and return new arguments for it if it has a closure. ``args[0]`` is the optimizer."""
        self.setup.recorder.check_may_train()
        closure = kwargs.get("closure")
        if not closure and len(args) > 1 and callable(args[1]):
            closure = args[1]

        # A closure runs its backward pass later, within the step.
        if closure is None and self._is_distributed:
            self.gradients.check_ready()
        self.strategy.before_step(optimizer)

        if closure is None:
            return None
        wrapped = partial(self._call_closure, closure)
        return args[:1], kwargs | {"closure": wrapped}

    def _call_closure(self, closure: Callable[[], Any]) -> Any:
        self.loss_checks.before_closure()
        loss = self.optimizers.call_closure(closure)
        self.loss_checks.after_closure()
        return self.strategy.loss_of_closure(loss)

    def _after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        setup = self.setup
        if setup.lockstep.skipping:
            return
        if self._is_distributed and not self.optimizers.has_stepped:
            reuse_memory_between_steps(setup.device.type, setup.recorder.config.pattern)

        # Record this optimizer's update.
        self.gradients.set_unapplied(False)
        self.timer.record_rates(self.optimizers.stepping)
        is_complete = self.optimizers.record_step(optimizer)
        if setup.trial is not None:
            setup.trial.after_update(optimizer, is_complete)

        # With several optimizers, only the last update ends the training step.
        if is_complete:
            self.strategy.finish_step()
