"""The `allreduce` pattern for scripts. When backward returns, the gradients are those of the global batch."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.autograd import Variable
from torch.optim import Optimizer

from weft.codecs.spec import NONE
from weft.engine.context import Resume
from weft.engine.gradients.collected_gradients import assign_gradients
from weft.errors import Incompatible
from weft.patterns.allreduce.bucketed_overlap import OverlappedAllReduce
from weft.resilience.state_broadcast import broadcast_state
from weft.scripts.attached.lockstep import Call
from weft.scripts.attached.loop_checks import BufferCheck
from weft.scripts.attached.optimizers import GradientStatus
from weft.scripts.attached.strategy import PatternState, check_equal_models, is_power_of_two
from weft.scripts.attached.synchronous import SynchronousStrategy
from weft.scripts.attached.training_setup import Setup
from weft.scripts.gradient_exchange import average, gradient_exchange
from weft.scripts.script_model import GradientWeight


class Reducer:
    """Averages the gradients after each backward pass.

    This is correct under gradient accumulation, because the gradients accumulated earlier are equal on all workers and
    averaging leaves them unchanged.
    """

    def __init__(self, setup: Setup, gradients: GradientStatus, buffer_check: BufferCheck) -> None:
        self.setup = setup
        self.lockstep = setup.lockstep
        self.gradients = gradients
        self.buffer_check = buffer_check
        self.has_unsynced_gradients = False
        self._in_backward = False
        self._weight = GradientWeight(self._make_headroom)
        self._hooked: set[str] = set()
        setup.cleanup.callback(self._close)
        self._make_exchange()

    def _make_exchange(self) -> None:
        self.replica = self.setup.make_replica()
        params = self.replica.params

        # These hooks must be registered before the exchange's own, which send the buckets.
        for name in params.keys() - self._hooked:
            handle = params[name].register_post_accumulate_grad_hook(self._on_gradient)
            self.setup.track(handle)
            self._hooked.add(name)

        self.exchange = gradient_exchange(self.replica, self.setup.facts)
        if isinstance(self.exchange, OverlappedAllReduce):
            self.lockstep.wait_for_link = self.exchange.sender.release_link

    def set_factor(self, factor: float) -> None:
        self._set_headroom(1.0)
        if self.exchange.compress == NONE and self.replica.thawed():
            self._make_exchange()
        self._weight.set(factor, self.replica.params.values())

    def _make_headroom(self) -> float:
        """Leave a factor above 1 to the exchange, which also divides, so that float16 gradients do not overflow."""
        if self.gradients.syncs and not self.lockstep.skipping and self.replica.link.world > 1:
            self._set_headroom(max(1.0, self._weight.factor))
        return self.replica.float16_headroom

    def _set_headroom(self, headroom: float) -> None:
        replica = self.replica
        if headroom == replica.float16_headroom:
            return
        for p in replica.params.values():
            if p.grad is not None and p.dtype == torch.float16:
                p.grad.detach().mul_(replica.float16_headroom / headroom)
        replica.float16_headroom = headroom

    def before_backward(self) -> None:
        if self.replica.before_last_backward is None:
            self._in_backward = False  # the script may have caught an error in the previous pass, which sent nothing

    def _on_gradient(self, parameter: Tensor) -> None:
        """Schedule the all-reduce for the end of this backward pass. Autograd calls this for each parameter."""
        if self._in_backward:
            return
        self.has_unsynced_gradients = True
        if not self.gradients.syncs or self.lockstep.skipping:
            return
        self.gradients.check_ready()
        self.replica.step = self.lockstep.steps

        # An overlapped exchange sends buckets while the backward pass is running.
        start_sending = self.replica.before_last_backward
        if start_sending is not None:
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
        checksum = self.buffer_check.checksum(self.lockstep.steps)
        checksums = self.lockstep.agree(Call.BACKWARD, checksum)
        self.buffer_check.compare(checksums)
        return not self.lockstep.skipping

    @torch.no_grad()
    def _all_reduce_gradients(self) -> None:
        """All-reduce the gradients at the end of a backward pass."""
        replica = self.replica
        self._in_backward = False
        if replica.before_last_backward is None and not self._agree_on_backward():
            return
        self.has_unsynced_gradients = False
        replica.check_none_thawed()
        mean = average(self.exchange, replica.gradients())
        replica.float16_headroom = 1.0
        if mean is not None:
            assign_gradients(mean, replica.params)

    def broadcast_gradients(self, source: int) -> None:
        """Give all workers the accumulated gradients of rank ``source``."""
        link = self.lockstep.link
        params = self.replica.params
        self._set_headroom(1.0)
        local_gradients = None
        if link.rank == source:  # copied, because a buffer must be in shared memory on all ranks or on none
            local_gradients = dict.fromkeys(params)
            for name, p in params.items():
                if p.grad is not None:
                    local_gradients[name] = p.grad.clone()
        given = broadcast_state(link, source, local_gradients)
        for name, p in params.items():
            gradient = given[name]
            p.grad = None if gradient is None else gradient.to(p.device)
        self.has_unsynced_gradients = False

    def _close(self) -> None:
        self._weight.set(1.0, ())
        self.exchange.close()


class AllReduceState(PatternState):
    """The state of the reducer's codec."""

    def __init__(self, setup: Setup, reducer: Reducer) -> None:
        super().__init__(setup)
        self.reducer = reducer

    def exchange_state(self) -> tuple[dict[str, Any], dict[str, Any]]:
        exchange = self.reducer.exchange
        return exchange.state(), exchange.own_state()

    def load_exchange(self, resume: Resume) -> None:
        self.reducer.exchange.load(resume)
        self.reducer.replica.buffers.begin()


class AllReduceStrategy(SynchronousStrategy):
    """A strategy that averages gradients, and checks that the workers' models stay equal."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.reducer = Reducer(self.setup, self.gradients, self.buffer_check)
        self.state = AllReduceState(self.setup, self.reducer)

    def begin_pass(self) -> None:
        check_equal_models(self.setup, self.optimizers)

    def set_factor(self, factor: float) -> None:
        self.reducer.set_factor(factor)

    def check_not_trained_by_hand(self) -> None:
        check_equal_models(self.setup, self.optimizers)

    def before_backward(self) -> None:
        self.reducer.before_backward()

    def before_step(self, optimizer: Optimizer) -> None:
        super().before_step(optimizer)
        if self.reducer.has_unsynced_gradients and not self.lockstep.skipping:
            raise Incompatible(
                "optimizer.step() was called with unsynchronized gradients. Run the last backward pass outside "
                "run.no_sync()."
            )

    def after_step(self) -> None:
        if is_power_of_two(self.lockstep.steps):
            check_equal_models(self.setup, self.optimizers)

    def take_gradients_of(self, skipper: int) -> None:
        self.reducer.broadcast_gradients(skipper)

    def end_pass(self, steps_before: int) -> None:
        if self.lockstep.steps > steps_before:
            check_equal_models(self.setup, self.optimizers)
