"""Makes a task's whole ``loss`` or ``evaluate`` the root of its sharded model.

The parameters outside the blocks are then gathered throughout, and each worker may run any blocks, any number of
times. The workers agree on their gathers during the forward pass, and compare what they have run at its end. If that is
the same, FSDP runs the backward pass without any coordination. Otherwise, they vote on each of its collectives. The
plan thus never affects which gradients are summed together, and the result does not depend on earlier passes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.autograd import Variable
from torch.distributed.fsdp import FSDPModule

from weft.comm.link import Link, SoloLink
from weft.patterns.model_parallel.sharding.agreement import MEETING, Agreement, Request
from weft.patterns.model_parallel.sharding.fsdp_hooks import Sharder, gathered_gradients, is_reduced
from weft.patterns.model_parallel.sharding.outside_uses import OutsideUses
from weft.patterns.model_parallel.sharding.pass_signature import PassSignature
from weft.patterns.model_parallel.sharding.stand_ins import reduce_zeros, send_shards


@contextmanager
def outside_inference_mode() -> Iterator[None]:
    """Provide the context for a gather. FSDP keeps its buffers, and training cannot use inference tensors."""
    if not torch.is_inference_mode_enabled():
        yield
        return
    with torch.inference_mode(False), torch.no_grad():
        yield


@dataclass
class Unit:
    """One of FSDP's parameter groups. A block, or the root, has one for each dtype of its trained parameters."""

    index: int
    state: Any  # FSDP's state of the block
    group: Any
    post_backward: Callable[[], None]  # without the hook of ``FSDPRoot``
    needs_reduction: bool = False
    is_pinned: bool = False  # it stays gathered until the backward pass ends

    @property
    def stays(self) -> bool:
        """Whether it stays gathered after its forward pass. All workers gather and keep such a unit together."""
        return not self.group._reshard_after_forward

    @property
    def is_gathered(self) -> bool:
        return self.group.is_unsharded or self.group._all_gather_result is not None

    def gather(self) -> None:
        with outside_inference_mode():
            self.group.unshard()
            self.group.wait_for_unshard()


class FSDPRoot:
    """Runs the passes of a ``model`` that ``sharder`` has sharded.

    Args:
        link: Connects all workers that share collectives, which under HSDP are those of all replicas.
        blocks: All blocks, in the order in which they usually run.
        calls: The blocks that a forward pass is expected to call, or None if that is unknown.
    """

    def __init__(
        self,
        model: nn.Module,
        sharder: Sharder,
        link: Link,
        blocks: Sequence[nn.Module],
        calls: Sequence[nn.Module] | None,
    ) -> None:
        self.model = model
        self.sharder = sharder
        self.link = link if blocks else SoloLink()  # without blocks, there is nothing to agree on
        self.state = cast(FSDPModule, model)._get_fsdp_state()
        self.units: list[Unit] = []
        by_module = {module: self._add_units(module) for module in (model, *blocks)}
        self._root_units = by_module[model]
        self._owners = {param: unit for unit in self.units for param in unit.group.fsdp_params}
        self._uses_in_loss = OutsideUses(list(self._owners), self._pinned)
        self._uses_in_evaluation = OutsideUses(list(self._owners), self._copied)

        # The worker that is behind wins a vote, so that it catches up with the others.
        self._forward_order = [Request(unit.index) for unit in self.units]
        self._backward_order: list[Request] = []
        for units in reversed(by_module.values()):
            self._backward_order += [Request(unit.index) for unit in units]
            self._backward_order += [Request(unit.index, is_reduction=True) for unit in reversed(units)]

        self._first_plan: list[Request] = []
        for module in () if calls is None else (model, *calls):
            for unit in by_module[module]:
                append_gather(self._first_plan, unit)
        self._plan = self._previous_requests = self._first_plan

        self._agreement: Agreement | None = None  # None while the workers need the same collectives
        self._requests: list[Request] = []
        self._signature: PassSignature | None = None  # set during the forward pass of a loss
        self._is_forward = False
        self._hook_model()

    # Passes

    def loss(self, compute: Callable[[], Tensor], is_training: bool) -> Tensor:
        """Return ``compute()``. In training, the backward pass of the result must follow."""
        signature = self._signature = PassSignature()
        with self._forward(self._plan if is_training else self._first_plan) as agreement:
            with self._uses_in_loss.watching():
                loss = compute()
            signature.note((hash(tuple(self._requests)),))
            is_uniform = agreement.finish(signature.digest(loss))

        if not is_training:
            self._end_pass()
            return loss
        self._update_plan(is_uniform)
        if loss.requires_grad:
            loss.register_hook(lambda _: self._begin_backward(is_uniform))
        return loss

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        with self._forward(plan=[Request(unit.index) for unit in self._root_units]) as agreement:
            with self._uses_in_evaluation.watching():
                yield
            agreement.finish()
        self._end_pass()

    def meet(self) -> None:
        """Prepare for a collective that is not FSDP's, by serving the other workers until all have reached it."""
        if self._agreement is not None:
            self._requests.append(MEETING)
            self._agreement.meet()

    @contextmanager
    def _forward(self, plan: Sequence[Request]) -> Iterator[Agreement]:
        self._agreement = Agreement(self.link, self._forward_order, self._serve, plan)
        self._requests = []
        self._is_forward = True
        try:
            self.state._pre_forward(self.model, (), {})
            yield self._agreement
        finally:
            self.state._post_forward(self.model, (), None)
            self._agreement = self._signature = None
            self._is_forward = False

    def _update_plan(self, is_uniform: bool) -> None:
        """Plan the requests that all workers have made in both of the last two passes."""
        requests = self._requests if is_uniform else []
        pairs = zip(requests, self._previous_requests, strict=False)
        self._plan = [request for request, _ in takewhile(lambda pair: pair[0] == pair[1], pairs)]
        self._previous_requests = requests

    def _begin_backward(self, is_uniform: bool) -> None:
        # Callbacks run when the backward pass that has queued them ends, which a reentrant checkpoint's does too early.
        Variable._execution_engine.queue_callback(self._end_backward)
        self.state._register_root_post_backward_final_callback()
        if not is_uniform:
            self._agreement = Agreement(self.link, self._backward_order, self._serve)
            if self.sharder.overlap is not None:
                self.sharder.overlap.stop_prefetching()
        for unit in self._root_units:
            unit.group.pre_backward(default_prefetch=not self.state._states_to_backward_prefetch)

    def _end_backward(self) -> None:
        """Reduce the root, and the blocks that are pinned or whose inputs need no gradient."""
        for unit in reversed(self.units):
            unit.is_pinned = False
            self._post_backward(unit)
        if self._agreement is not None:
            self._agreement.finish()
            self._agreement = None

        # Under HSDP, a block that only earlier micro-batches have run still has to be summed over the replicas.
        for unit in self.units:
            if unit.group.all_reduce_grads and unit.group._partial_reduce_output is not None:
                self._serve(Request(unit.index, is_reduction=True))

    def _end_pass(self) -> None:
        """Clean up after a forward pass that no backward pass follows."""
        for unit in self.units:
            unit.needs_reduction = False
            if unit.is_pinned:
                unit.is_pinned = False
                release(unit)

    @outside_inference_mode()
    def _serve(self, request: Request) -> None:
        unit = self.units[request.group]
        group = unit.group
        if request.is_reduction:
            training_state = unit.state._training_state
            self.sharder.log.note(len(self.units) + unit.index)
            reduce_zeros(group, unit.post_backward)
            unit.state._training_state = training_state
        elif not (self._is_forward and unit.stays):
            send_shards(group)
        elif not unit.is_gathered:
            type(group).unshard(group)
            type(group).wait_for_unshard(group)

    # Parameters that are used outside their block

    def _pinned(self, param: Any) -> Tensor:
        unit = self._owners[param]
        if not unit.is_pinned:
            assert self._signature is not None
            self._signature.note((unit.index,))
            unit.is_pinned = True
            unit.gather()
        unit.needs_reduction = True
        return cast(Tensor, param.unsharded_param)

    def _copied(self, param: Any) -> Tensor:
        unit = self._owners[param]
        if unit.group.is_unsharded:
            return cast(Tensor, param.unsharded_param)
        unit.gather()
        copy: Tensor = param.unsharded_param.clone()
        release(unit)
        return copy

    # Hooks

    def _hook_model(self) -> None:
        """Keep the model's own forward pass as the root only for other callers, such as the task's hooks."""
        state = self.state

        def before(*args: Any) -> Any:
            return None if self._is_forward or in_backward() else state._pre_forward(*args)

        def after(*args: Any) -> Any:
            return None if self._is_forward or in_backward() else state._post_forward(*args)

        state._pre_forward_hook_handle.remove()
        state._post_forward_hook_handle.remove()
        self.model.register_forward_pre_hook(before, prepend=True, with_kwargs=True)
        self.model.register_forward_hook(after)

        # With this flag, transformers adds collectives that need the same calls of generate on every worker.
        for module in self.model.modules():
            vars(module)["_is_fsdp_managed_module"] = False

    def _add_units(self, module: nn.Module) -> list[Unit]:
        state = cast(FSDPModule, module)._get_fsdp_state()
        first = len(self.units)
        for group in state._fsdp_param_groups:
            unit = Unit(len(self.units), state, group, group.post_backward)
            self.units.append(unit)
            vars(group)["post_backward"] = partial(self._post_backward, unit)
            for name in ("unshard", "reshard", "pre_forward", "post_forward", "pre_backward"):
                vars(group)[name] = partial(getattr(self, f"_{name}"), unit, getattr(group, name))
        return self.units[first:]

    def _unshard(self, unit: Unit, unshard: Callable[..., None], *args: Any) -> None:
        if self._is_forward and (unit.stays or not unit.is_gathered):
            append_gather(self._requests, unit)
        if self._agreement is not None and not unit.is_gathered:
            self._agreement.request(Request(unit.index))
        unshard(*args)

    def _reshard(self, unit: Unit, reshard: Callable[[], None]) -> None:
        if not unit.is_pinned:
            reshard()

    def _pre_forward(self, unit: Unit, pre_forward: Callable[..., Any], *args: Any) -> Any:
        with outside_inference_mode():
            inputs = pre_forward(*args)
        unit.needs_reduction |= torch.is_grad_enabled()
        if self._signature is not None:
            self._signature.note((unit.index, torch.is_grad_enabled()), inputs)
        return inputs

    def _post_forward(self, unit: Unit, post_forward: Callable[..., Any], *args: Any) -> Any:
        output = post_forward(*args)
        if self._signature is not None:
            self._signature.note((unit.index,), output)
        return output

    def _pre_backward(self, unit: Unit, pre_backward: Callable[[bool], None], default_prefetch: bool) -> None:
        unit.needs_reduction = True
        pre_backward(default_prefetch and self._agreement is None)  # a prefetch would win the vote too early

    def _post_backward(self, unit: Unit, *unused: Any) -> None:
        if unit.is_pinned:
            return
        # FSDP would reduce any block that this worker has ever gathered, which differs between workers.
        if not (unit.needs_reduction or gathered_gradients(unit.group.fsdp_params)):
            unit.group.reshard()
            return
        unit.needs_reduction = False
        if any(map(is_reduced, unit.group.fsdp_params)):
            if self._agreement is not None:
                self._agreement.request(Request(unit.index, is_reduction=True))
            self.sharder.log.note(len(self.units) + unit.index)
        unit.post_backward()


def append_gather(requests: list[Request], unit: Unit) -> None:
    request = Request(unit.index)
    if not (unit.stays and request in requests):
        requests.append(request)


def release(unit: Unit) -> None:
    if not unit.stays:
        unit.group.reshard()


def in_backward() -> bool:
    return torch._C._current_graph_task_id() != -1
