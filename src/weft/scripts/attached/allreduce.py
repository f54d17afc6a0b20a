"""The `allreduce` pattern for scripts. When backward returns, the gradients are those of the global batch."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.autograd import Variable
from torch.optim import Optimizer

from weft.codecs.spec import NONE
from weft.engine.context import Resume
from weft.engine.training.collected_gradients import assign_gradients
from weft.errors import Incompatible
from weft.patterns.allreduce.bucketed_overlap import OverlappedAllReduce
from weft.resilience.state_broadcast import broadcast_state
from weft.scripts.attached.lockstep import Call
from weft.scripts.attached.synchronous import Synchronous
from weft.scripts.gradient_exchange import average, gradient_exchange
from weft.scripts.script_model import GradientWeight, ScriptModel


class AllReduceTraining(Synchronous):
    """Training that averages the gradients after each backward pass.

    This is correct under gradient accumulation, because the gradients accumulated earlier are equal on all workers and
    averaging leaves them unchanged.
    """

    def start(self) -> None:
        super().start()
        self.weight = GradientWeight()
        self._in_backward = self._has_unsynced_gradients = False
        self._hooked: set[str] = set()
        self._make_exchange()

    def _make_exchange(self) -> None:
        self.replica = replica = ScriptModel(self.model, self.config, self.facts, self.link, self.recorder.emit)
        for name in replica.params.keys() - self._hooked:  # must be registered before the hooks that send buckets
            self.handles.append(replica.params[name].register_post_accumulate_grad_hook(self._on_gradient))
        self._hooked |= replica.params.keys()
        self.exchange = gradient_exchange(replica, self.facts)
        if isinstance(self.exchange, OverlappedAllReduce):
            self.lockstep.wait_for_link = self.exchange.sender.release_link

    def set_factor(self, factor: float) -> None:
        super().set_factor(factor)
        if self.exchange.compress == NONE and self.replica.thawed():
            self._make_exchange()
        self.weight.set(factor, self.replica.params.values())

    def _before_backward(self, loss: Tensor | None) -> None:
        super()._before_backward(loss)
        if self.replica.before_last_backward is None:
            self._in_backward = False  # the script may have caught an error in the previous pass, which sent nothing

    def _on_gradient(self, parameter: Tensor) -> None:
        """Schedule the all-reduce for the end of this backward pass. Autograd calls this for each parameter."""
        if self._in_backward:
            return
        self._has_unsynced_gradients = True
        if not self.syncs or self.lockstep.skipping:
            return
        self.check_ready()
        self.replica.step = self.lockstep.steps
        if (start_sending := self.replica.before_last_backward) is not None:
            if not self._agree_on_backward():
                return
            start_sending()
        self._in_backward = True
        Variable._execution_engine.queue_callback(self._all_reduce_gradients)

    def _agree_on_backward(self) -> bool:
        """Return True if all workers are in a backward pass, and False if one has skipped the batch.

        This must precede the first gradient that is sent. Without overlap, it runs at the end of the pass, so that the
        workers wait for the slowest one once, instead of after both the forward and the backward pass.
        """
        self.buffer_check.compare(self.lockstep.agree(Call.BACKWARD, self.buffer_check.checksum(self.lockstep.steps)))
        return not self.lockstep.skipping

    @torch.no_grad()
    def _all_reduce_gradients(self) -> None:
        """All-reduce the gradients at the end of a backward pass."""
        replica, self._in_backward = self.replica, False
        if replica.before_last_backward is None and not self._agree_on_backward():
            return
        self._has_unsynced_gradients = False
        replica.check_none_thawed()
        if (mean := average(self.exchange, replica.gradients())) is not None:
            assign_gradients(mean, replica.params)

    def before_step(self, optimizer: Optimizer) -> None:
        super().before_step(optimizer)
        if self._has_unsynced_gradients and not self.lockstep.skipping:
            raise Incompatible(
                "optimizer.step() was called with unsynchronized gradients. Run the last backward pass outside "
                "run.no_sync()."
            )

    def after_step(self) -> None:
        if (steps := self.lockstep.steps) & (steps - 1) == 0:
            self.check_equal()

    def check_not_trained_by_hand(self) -> None:
        self.check_equal()

    def begin_pass(self) -> int:
        steps = super().begin_pass()
        self.check_equal()
        return steps

    def end_pass(self, steps_before: int) -> None:
        super().end_pass(steps_before)
        if self.lockstep.steps > steps_before:
            self.check_equal()

    def take_gradients_of(self, skipper: int) -> None:
        params = self.replica.params
        own = None
        if self.link.rank == skipper:  # copied, because a buffer must be in shared memory on all ranks or on none
            own = {name: None if p.grad is None else p.grad.clone() for name, p in params.items()}
        given = broadcast_state(self.link, skipper, own)
        for name, p in params.items():
            p.grad = None if given[name] is None else given[name].to(p.device)
        self._has_unsynced_gradients = False

    def exchange_state(self) -> tuple[dict[str, Any], dict[str, Any]]:
        return self.exchange.state(), self.exchange.own_state()

    def load_exchange(self, resume: Resume) -> None:
        self.exchange.load(resume)
        self.replica.buffers.begin()

    def close(self) -> None:
        super().close()
        self.weight.set(1.0, ())
        self.exchange.close()
