"""The interface between a script's training loop and a pattern.

A single process uses these base classes directly. Each pattern has subclasses that add the communication.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from weft.engine.context import Resume
from weft.engine.model.memory_layout import in_layout_of
from weft.errors import Mismatch
from weft.scripts.attached.lockstep import Call, Position
from weft.scripts.attached.loop_checks import BufferCheck
from weft.scripts.attached.loop_timer import LoopTimer
from weft.scripts.attached.optimizers import GradientStatus, PreparedOptimizers
from weft.scripts.attached.training_setup import Setup
from weft.scripts.checksums import are_close, checksum_of_samples

LOAD_TOGETHER = (
    "If the script loads weights, load them on all workers, and call run.barrier() first if worker 0 has just saved "
    "them."
)


class PatternState:
    """The state that a pattern keeps between steps, and that a checkpoint must therefore include."""

    #: Whether the optimizer state differs between workers.
    optimizers_differ = False

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.params = dict(setup.model.named_parameters())

    def sync(self) -> None:
        """Make the model equal on all workers."""

    def gradients(self) -> dict[str, Tensor]:
        """Return the accumulated gradients by parameter name. With a sharded model, all workers must call this."""
        return {name: p.grad.to_dense() for name, p in self.params.items() if p.grad is not None}

    def load_gradients(self, gradients: Mapping[str, Tensor]) -> None:
        sparse = {each.name for each in self.setup.facts.model.params if each.sparse}
        for name, gradient in gradients.items():
            p = self.params[name]
            if name in sparse:
                p.grad = gradient.to_sparse(1).to(p.device)
            else:
                p.grad = in_layout_of(gradient.clone(), p).to(p.device)

    def exchange_state(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the pattern's checkpoint state as (state common to all workers, state of this worker).

        All workers must call this together. The model may hold the workers' average until ``after_checkpoint`` is
        called.
        """
        return {}, {}

    def load_exchange(self, resume: Resume) -> None:
        """Restore the result of ``exchange_state``, after the model has been loaded."""

    def after_checkpoint(self) -> None:
        """Return to training after a checkpoint was saved or loaded."""


@dataclass(eq=False)
class Strategy:
    """What a pattern does at each point of the script's loop. The methods are in the order in which they are called."""

    setup: Setup
    optimizers: PreparedOptimizers
    gradients: GradientStatus
    timer: LoopTimer

    #: Whether all workers compute each step on the same model, and whether they communicate in each step.
    has_one_model = True
    meets_every_step = True

    def __post_init__(self) -> None:
        self.lockstep = self.setup.lockstep
        self.recorder = self.setup.recorder
        self.buffer_check = BufferCheck(self.setup.model, self.lockstep, self.recorder.warn)
        self.state = PatternState(self.setup)
        self.outer_optimizer: Optimizer | None = None  # the pattern's optimizer, if any

    def add_optimizer(self, optimizer: Optimizer) -> None:
        """Register ``optimizer``. Raises Incompatible if the pattern cannot use it."""
        self.optimizers.add(optimizer)

    def begin_pass(self) -> None:
        """Start a pass over a loader."""

    def set_factor(self, factor: float) -> None:
        """Scale the gradients of the following backward passes by ``factor``."""

    def leaves(self) -> Iterable[Tensor]:
        """Return the tensors that stand for the model's parameters in the graph of a loss."""
        return self.state.params.values()

    def check_not_trained_by_hand(self) -> None:
        """Raise an error if the script updates parameters manually in a way that makes the workers diverge.

        This is called at batches 1, 2, 4, ... until a prepared optimizer takes its first step.
        """

    def before_forward(self, module: nn.Module) -> None:
        """Prepare for a call of one of the prepared modules."""

    def before_backward(self) -> None:
        """Prepare for a backward pass."""

    def before_step(self, optimizer: Optimizer) -> None:
        """Prepare for a ``step()`` call. A training step has one such call per optimizer."""

    def loss_of_closure(self, loss: Any) -> Any:
        """Return the loss that the optimizer gets from its closure, given this worker's ``loss``."""
        return loss

    def finish_step(self) -> None:
        """Count a training step, run ``after_step`` and report the step. Subclasses do not override this."""
        self.lockstep.steps += 1
        self.after_step()
        self.timer.end_step(self.lockstep.steps)

    def after_step(self) -> None:
        """Complete a training step, which ``lockstep.steps`` already counts."""

    def end_batch(self) -> None:
        """Finish a batch, because the script asks for the next one."""

    def leave_pass(self, steps_before: int) -> None:
        """Clean up after a pass over a loader. This must not communicate, because it also runs after an exception."""

    def end_pass(self, steps_before: int) -> None:
        """Finish a pass that has reached the end of its loader."""

    def reconcile(self, positions: Sequence[Position]) -> bool:
        """Decide whether this worker's call may proceed, given what all workers are doing.

        This can be called at any point of the loop. See ``Lockstep.reconcile``.
        """
        return self.lockstep.require_same_call(positions)


def is_power_of_two(number: int) -> bool:
    """Return True for 1, 2, 4, ..., which is the schedule of checks that are too slow for every step."""
    return number.bit_count() == 1


def check_equal_models(setup: Setup, optimizers: PreparedOptimizers) -> None:
    """Raise Mismatch if the workers' parameters differ. Nothing is checked within an optimizer's closure."""
    if optimizers.in_closure:
        return
    checksum = checksum_of_samples(setup.model.parameters())
    checksums = setup.lockstep.agree(Call.SYNC, checksum)
    if not are_close(checksums):
        raise Mismatch(
            f"The workers' models differ after step {setup.lockstep.steps}. The script probably changes the "
            "parameters in a way that Weft does not synchronize, for example by using torch.autograd.grad or "
            f"random numbers, adding a layer, or loading a file. {LOAD_TOGETHER}"
        )
