"""Makes a task's whole ``loss`` or ``evaluate`` the root of its sharded model.

The parameters outside the blocks are then gathered throughout, and each worker may run any blocks, any number of
times. The workers agree on their gathers during the forward pass, and compare what they have run at its end. If that is
the same, FSDP runs the backward pass without any coordination. Otherwise, they vote on each of its collectives. The
plan thus never affects which gradients are summed together, and the result does not depend on earlier passes.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from typing import Any, cast

from torch import Tensor, nn
from torch.autograd import Variable
from torch.distributed.fsdp import FSDPModule

from weft.comm.link import Link, SoloLink
from weft.engine.model.autograd_graph import is_in_backward_pass, nodes_behind
from weft.patterns.model_parallel.sharding.agreement import BARRIER, Agreement, Request
from weft.patterns.model_parallel.sharding.backward_entries import hook_entries
from weft.patterns.model_parallel.sharding.collective_order import compare
from weft.patterns.model_parallel.sharding.fsdp_hooks import Sharder
from weft.patterns.model_parallel.sharding.fsdp_unit import CurrentPass, Unit, outside_inference_mode
from weft.patterns.model_parallel.sharding.late_writes import check_same_writes, digest_of_names
from weft.patterns.model_parallel.sharding.outside_uses import OutsideUses
from weft.patterns.model_parallel.sharding.pass_signature import PassSignature


class FSDPRoot:
    """Runs the passes of a ``model`` that ``sharder`` has sharded.

    Args:
        link: Connects all workers that share collectives, which under HSDP are those of all replicas.
        blocks: All blocks, in the order in which they usually run.
        calls: The blocks that a forward pass is expected to call, or None if that is unknown.
        has_services: Whether ``add_service`` will be called.
    """

    def __init__(
        self,
        model: nn.Module,
        sharder: Sharder,
        link: Link,
        blocks: Sequence[nn.Module],
        calls: Sequence[nn.Module] | None,
        has_services: bool = False,
    ) -> None:
        self.model = model
        self.sharder = sharder
        self._needs_agreement = bool(blocks) or has_services
        self.link = link if self._needs_agreement else SoloLink()
        self.state = cast(FSDPModule, model)._get_fsdp_state()
        self.units: list[Unit] = []
        self._current = CurrentPass()
        by_module = {module: self._add_units(module) for module in (model, *blocks)}
        self._root_units = by_module[model]
        self._services: dict[Request, Callable[[], None]] = {}
        self._owners = {param: unit for unit in self.units for param in unit.group.fsdp_params}
        self._uses_in_loss = OutsideUses(list(self._owners), self._kept_gathered)
        self._uses_in_evaluation = OutsideUses(list(self._owners), self._copied)

        # The worker that is behind wins a vote, so that it catches up with the others.
        self._forward_order = [unit.gather_request for unit in self.units]
        self._backward_order: list[Request] = []
        for units in reversed(by_module.values()):
            self._backward_order += [unit.gather_request for unit in units]
            self._backward_order += [unit.reduction_request for unit in reversed(units)]

        self._first_plan: list[Request] = []
        for module in () if calls is None else (model, *calls):
            for unit in by_module[module]:
                unit.add_gather_to(self._first_plan)
        self.reset_plan()
        self._hook_model()

    # Passes

    def loss(self, compute: Callable[[], Tensor], is_training: bool) -> Tensor:
        """Return ``compute()``. In training, the backward pass of the result must follow."""
        signature = self._current.signature = PassSignature()
        self._current.calls = []
        with self._forward(self._plan if is_training else self._first_plan) as agreement:
            with self._uses_in_loss.watching():
                loss = compute()
            is_compared = is_training and self._needs_agreement
            is_uniform = self._finish(agreement, self._prepare_backward(loss, signature) if is_compared else 0)

        if not is_training:
            self._skip_backward()
            return loss
        self._update_plan(is_uniform)
        if loss.requires_grad:
            loss.register_hook(lambda _: self._begin_backward(is_uniform))
        return loss

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        with self._forward(plan=[unit.gather_request for unit in self._root_units]) as agreement:
            with self._uses_in_evaluation.watching():
                yield
            self._current.copies.end_pass()
            self._finish(agreement)
        self._skip_backward()

    @contextmanager
    def _forward(self, plan: Sequence[Request]) -> Iterator[Agreement]:
        current = self._current
        current.agreement = Agreement(self.link, self._forward_order, self._serve, plan)
        current.requests = []
        current.changed.clear()
        current.is_forward = True
        try:
            self.state._pre_forward(self.model, (), {})
            yield current.agreement
        finally:
            self.state._post_forward(self.model, (), None)
            current.agreement = current.signature = None
            current.is_forward = False

    def _finish(self, agreement: Agreement, signature: int = 0) -> bool:
        """End a forward pass. Return True if all workers have passed the same ``signature``."""
        for unit in self.units:
            unit.end_forward(is_root=unit in self._root_units)
        changed = self._current.changed
        is_uniform = agreement.finish(signature + digest_of_names(changed))
        if not is_uniform:
            check_same_writes(self.link, changed)
        return is_uniform

    def _prepare_backward(self, loss: Tensor, signature: PassSignature) -> int:
        """Return a hash that is equal on the workers whose backward passes will need the same collectives."""
        reached = {node._sequence_nr(): node for node in nodes_behind([loss.grad_fn])}
        is_entered = hook_entries(self._current.calls, reached)
        return hash((tuple(self._current.requests), is_entered, signature.digest(reached.keys())))

    def reset_plan(self) -> None:
        """Forget the passes so far, which say nothing about those of training."""
        self._plan = self._previous_requests = self._first_plan

    def _update_plan(self, is_uniform: bool) -> None:
        """Plan the requests that all workers have made in both of the last two passes."""
        requests = self._current.requests if is_uniform else []
        pairs = zip(requests, self._previous_requests, strict=False)
        self._plan = [request for request, _ in takewhile(lambda pair: pair[0] == pair[1], pairs)]
        self._previous_requests = requests

    def _begin_backward(self, is_uniform: bool) -> None:
        # Callbacks run when the backward pass that has queued them ends, which a reentrant checkpoint's does too early.
        Variable._execution_engine.queue_callback(self._end_backward)
        self.state._register_root_post_backward_final_callback()
        if not is_uniform:
            self._current.agreement = Agreement(self.link, self._backward_order, self._serve)
            if self.sharder.overlap is not None:
                self.sharder.overlap.stop_prefetching()
        for unit in self._root_units:
            unit.group.pre_backward(default_prefetch=not self.state._states_to_backward_prefetch)

    def _end_backward(self) -> None:
        """Reduce the root, the blocks that were used from outside, and those whose inputs need no gradient."""
        for unit in reversed(self.units):
            unit.end_backward()
        if self._current.agreement is not None:
            self._current.agreement.finish()
            self._current.agreement = None

        # Under HSDP, a block that only earlier micro-batches have run still has to be summed over the replicas.
        for unit in self.units:
            if unit.group.all_reduce_grads and unit.group._partial_reduce_output is not None:
                unit.serve(unit.reduction_request)

    def _skip_backward(self) -> None:
        for unit in self.units:
            unit.skip_backward()

    def _serve(self, request: Request) -> None:
        if request in self._services:
            self._services[request]()
        else:
            self.units[request.group].serve(request)

    # Collectives that are not FSDP's

    def barrier(self) -> None:
        """Prepare for a collective that needs all workers, by serving the others until all have reached one."""
        if self._current.agreement is not None:
            self._current.requests.append(BARRIER)
            self._current.agreement.barrier()

    def meet_at(self, place: int) -> None:
        """Like ``barrier``, but raise Mismatch unless all workers have passed the same ``place``."""
        if self._current.agreement is not None:
            self.barrier()
            compare(self.link, place)

    def add_service(self, serve: Callable[[], None]) -> Request:
        """Add a collective that a worker joins with ``serve`` if only others need it, and return its request."""
        request = Request(len(self.units) + len(self._services))
        self._services[request] = serve
        self._forward_order.append(request)
        self._backward_order.append(request)  # for a recomputation
        return request

    def request(self, service: Request) -> None:
        """Serve the other workers until ``service`` is next. The caller must then issue that collective."""
        if self._current.agreement is not None:
            self._current.requests.append(service)
            self._current.agreement.request(service)

    def note(self, service: Request, output: Tensor) -> None:
        """Record the result of a collective, whose backward pass runs only if a gradient reaches ``output``."""
        self._current.note((service.group,), output)

    # Parameters that are used outside their block

    def _kept_gathered(self, param: Any) -> Tensor:
        self._owners[param].keep_gathered()
        return cast(Tensor, param.unsharded_param)

    def _copied(self, param: Any) -> Tensor:
        unit = self._owners[param]
        if unit.group.is_unsharded:
            return cast(Tensor, param.unsharded_param)
        unit.gather()
        with outside_inference_mode():
            copy: Tensor = param.unsharded_param.clone()
        self._current.copies.add(param, copy)
        unit.release()
        return copy

    # Set-up

    def _add_units(self, module: nn.Module) -> list[Unit]:
        state = cast(FSDPModule, module)._get_fsdp_state()
        first = len(self.units)
        for group in state._fsdp_param_groups:
            self.units.append(Unit(len(self.units), state, group, self._current, self.sharder.log))
        return self.units[first:]

    def _hook_model(self) -> None:
        """Keep the model's own forward pass as the root only for other callers, such as the task's hooks."""
        state = self.state

        def is_in_pass() -> bool:
            return self._current.is_forward or is_in_backward_pass()

        def before(*args: Any) -> Any:
            return None if is_in_pass() else state._pre_forward(*args)

        def after(*args: Any) -> Any:
            return None if is_in_pass() else state._post_forward(*args)

        state._pre_forward_hook_handle.remove()
        state._post_forward_hook_handle.remove()
        self.model.register_forward_pre_hook(before, prepend=True, with_kwargs=True)
        self.model.register_forward_hook(after)

        warnings.filterwarnings("ignore", "FSDP2-wrapped module .* returned a view")  # see backward_entries

        # With this flag, transformers adds collectives that need the same calls of generate on every worker.
        for module in self.model.modules():
            vars(module)["_is_fsdp_managed_module"] = False
