"""Follows the gradients of a ``DistributedDataParallel`` wrapper through the backward pass.

torch's reducer does this as long as every parameter gets exactly one gradient. It cannot follow a reentrant backward
pass, a pass that leaves out parameters, an unexpected sparse gradient, or a retry after an error. When one of these
happens, Weft bypasses the reducer for the rest of the run, and uses an autograd hook on each parameter instead.

The reducer never communicates, so each worker can make this switch on its own and in the middle of a pass.
"""

from __future__ import annotations

import contextlib
import sys
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch._C._distributed_c10d import GradBucket, _register_comm_hook
from torch._compile import _disable_dynamo
from torch.autograd import Variable
from torch.autograd.graph import get_gradient_edge
from torch.distributed import ProcessGroup
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from weft.comm.process_group_backend import done


def reduced_parameters(ddp: DistributedDataParallel) -> list[Tensor]:
    """Return the parameters that a new wrapper synchronizes."""
    parameters: list[Tensor] = ddp._build_params_for_reducer()[0]
    return parameters


class SoloGroup(ProcessGroup):
    """A single-rank process group that prevents the reducer from running its own collectives.

    Workers need not agree on their buckets or their unused parameters, because Weft exchanges gradients by name.
    """

    def __init__(self) -> None:
        super().__init__(0, 1)  # type: ignore[call-arg, arg-type, unused-ignore]

    def allreduce(self, tensors: Any, *args: Any, **kwargs: Any) -> Any:  # type: ignore[override]
        return done(tensors)

    @_disable_dynamo  # it runs in the forward pass, which the script may have compiled
    def broadcast(self, tensors: Any, *args: Any, **kwargs: Any) -> Any:  # type: ignore[override]
        return done(tensors)


class GradientWatcher:
    """Reports the gradients that a wrapper should synchronize, and leaves this worker's values in ``grad``.

    Args:
        on_gradients: Called with parameters whose gradients are ready. A parameter may be reported several times in
            one pass, or not at all, and the list may be empty.
        is_intercepted: Returns whether the current pass runs inside Weft's wrapper of ``torch.autograd.backward``.

    Attributes:
        is_bypassing: Whether autograd hooks have taken the place of the reducer.
        is_continued: Whether an earlier backward pass has been synchronized since the latest forward pass.
        leaves_unused: Whether the script has ever continued while gradients were missing.
        may_be_cast: Whether the script may have changed a parameter's dtype or device since the latest forward pass.
    """

    def __init__(
        self,
        ddp: DistributedDataParallel,
        on_gradients: Callable[[list[Tensor]], None],
        is_intercepted: Callable[[], bool],
    ) -> None:
        self.wrapper = weakref.ref(ddp)
        self.is_bypassing = False
        self.is_continued = False
        self.leaves_unused = False
        self.may_be_cast = False
        self._on_gradients = on_gradients
        self._is_intercepted = is_intercepted
        self._parameters, is_sparse = ddp._build_params_for_reducer()
        self._finds_unused = ddp.find_unused_parameters
        # These nodes cannot be looked up later if the script freezes a parameter.
        self._accumulators = [get_gradient_edge(p).node for p in self._parameters]
        self._handles: list[RemovableHandle] = []
        self._first_gradient_hooks = [
            node.register_prehook(partial(self._before_first_gradient, index, is_sparse[index]))
            for index, node in enumerate(self._accumulators)
        ]
        self._is_armed = False  # whether the next gradients are to be synchronized
        self.arrived: set[int] = set()  # the IDs of the parameters that have been reported since it was armed
        self._has_begun = False  # whether a backward pass has reached the wrapper since then
        self._has_failed = False
        self._needs_reset = False
        self._set_aside: list[tuple[Tensor, Tensor | None]] = []

        self._group = SoloGroup()  # the reducer does not keep the Python object alive
        ddp.reducer._update_process_group(self._group)
        # Unlike the wrapper's method, this keeps the hook out of the wrapper's pickles and logs.
        _register_comm_hook(ddp.reducer, self, type(self)._on_bucket)
        if self._finds_unused and any(is_sparse):  # the reducer rejects an unused sparse parameter
            self.bypass_reducer()

    def before_forward(self, ddp: DistributedDataParallel) -> None:
        self.stop_waiting()
        if self.may_be_cast:
            self._follow_new_accumulators()
        if ddp.static_graph:
            # The reducer would count the gradients of the first pass, and reject later passes that differ.
            self.bypass_reducer()
            ddp._static_graph_delay_allreduce_enqueued = True
        self._reset_reducer()

    def arm(self) -> None:
        """Expect gradients to synchronize. The wrapper or a framework is about to prepare the reducer for them."""
        self.is_continued = False
        self._is_armed = True
        self._has_begun = False
        self._has_failed = False
        self.arrived.clear()

    def stop_waiting(self) -> None:
        """Stop expecting the gradients that an incomplete or failed backward pass has left out."""
        if self._has_begun or self._has_failed:
            self._is_armed = False
        self._has_begun = False

    def after_backward(self) -> None:
        """End a backward pass of any model."""
        if self._is_reducer_unfinished():
            self.bypass_reducer()
        elif self._finds_unused and not (self._is_armed or self._has_begun):
            # The reducer remembers the parameters that a local pass has used, and raises an error if the script
            # discards their gradients. That error is kept for a pass between the synchronized one and the step.
            self._needs_reset = True
        self._reset_reducer()

    @property
    def is_incomplete(self) -> bool:
        """Whether gradients are missing, which the script may still compute in another backward pass."""
        return not self._finds_unused and len(self.arrived) < len(self._parameters)

    @property
    def has_aliased_gradients(self) -> bool:
        """Whether the script can use gradients without reading ``grad``, through a buffer or its own references."""
        ddp = self.wrapper()
        may_be_views = ddp is None or ddp.gradient_as_bucket_view
        untouched = torch.zeros(1, requires_grad=True)
        untouched.grad = torch.zeros(1)
        num_references = sys.getrefcount(untouched.grad)  # it depends on the versions of Python and torch
        for parameter in self._parameters:
            if parameter.grad is None:
                continue
            if sys.getrefcount(parameter.grad) > num_references:
                return True
            if parameter.grad._base is not None and not may_be_views:
                return True
        return False

    def add_arrived(self, leaves: set[int]) -> None:
        """Record the gradients that a pass has computed. The reducer reports none from a bucket that is not full."""
        self.arrived |= leaves.intersection(map(id, self._parameters))

    def after_synchronizing(self, continues: bool) -> None:
        """Decide whether another backward pass is reported too, if it comes before the next forward pass or step."""
        self._is_armed = continues
        self.is_continued = continues
        if continues:
            self.bypass_reducer()

    def after_failed_backward(self) -> None:
        """Discard the unfinished pass, so that the script can retry it with or without a new forward pass."""
        self.bypass_reducer()
        self._reset_reducer()
        self._has_begun = False
        self._has_failed = True
        self.arrived.clear()

    # -- following the reducer

    def _before_first_gradient(self, index: int, expects_sparse: bool, gradients: tuple[Tensor | None, ...]) -> None:
        """Bypass the reducer if it cannot follow this kind of pass. Each parameter is checked once, to save time."""
        self._first_gradient_hooks[index].remove()
        is_sparse = gradients[0] is not None and gradients[0].is_sparse
        creates_graph = torch.is_grad_enabled()
        # In a pass that is not intercepted, Weft would never learn that the reducer waits for an unused parameter.
        if (is_sparse and not expects_sparse) or creates_graph or not self._is_intercepted():
            self.bypass_reducer()

    def _on_bucket(self, bucket: GradBucket) -> Future[Tensor]:
        if not self.is_bypassing:  # Lightning flushes the buckets of a static graph even if the reducer is bypassed
            self._report(bucket.parameters())
            if bucket.is_last():
                Variable._execution_engine.queue_callback(self._before_copy_back)
        result = Future[Tensor]()
        result.set_result(bucket.buffer())
        return result

    def _report(self, parameters: list[Tensor]) -> None:
        self._has_begun = True
        self.arrived.update(map(id, parameters))
        self._on_gradients(parameters)

    def _is_reducer_unfinished(self) -> bool:
        """Return True if the reducer has received gradients, and has not copied its buckets back into ``grad``."""
        if self.is_bypassing or (ddp := self.wrapper()) is None:
            return False
        try:
            ddp.reducer._check_reducer_finalized()
        except RuntimeError:
            return True
        return False

    # -- bypassing the reducer

    def bypass_reducer(self) -> None:
        """Follow the gradients with autograd hooks from now on. This may be called during a backward pass."""
        if self.is_bypassing or (ddp := self.wrapper()) is None:
            return
        if self._is_reducer_unfinished():  # it may hold gradients in a bucket that is not full
            self._report([])
            self._needs_reset = True
        self.is_bypassing = True
        ddp.reducer._remove_autograd_hooks()
        self._hook_accumulators()

    def _hook_accumulators(self) -> None:
        while self._handles:
            self._handles.pop().remove()
        for parameter, node in zip(self._parameters, self._accumulators, strict=True):
            self._handles.append(node.register_hook(partial(self._on_gradient, parameter)))

    def _follow_new_accumulators(self) -> None:
        """Handle a round trip such as ``model.half().float()``, which replaces the nodes that the reducer watches."""
        self.may_be_cast = False
        nodes = [
            get_gradient_edge(parameter).node if parameter.requires_grad else node
            for parameter, node in zip(self._parameters, self._accumulators, strict=True)
        ]
        if nodes != self._accumulators:
            self._accumulators = nodes
            self.bypass_reducer()
            self._hook_accumulators()

    def _on_gradient(self, parameter: Tensor, *_: Any) -> None:
        if self._is_armed:
            self._report([parameter])

    def _before_copy_back(self) -> None:
        """Keep a reducer that was bypassed after its last bucket from overwriting ``grad`` with outdated values."""
        if self.is_bypassing:
            self._set_aside = [(p, p.grad) for p in self._parameters]
            for parameter in self._parameters:
                parameter.grad = None

    def _reset_reducer(self) -> None:
        """Clean up after a pass that would make the reducer reject the next one."""
        for parameter, gradient in self._set_aside:
            parameter.grad = gradient
        self._set_aside = []
        if self._needs_reset and (ddp := self.wrapper()) is not None:
            ddp.reducer._reset_state()
        self._needs_reset = False

    def remove(self) -> None:
        """Give the wrapper a new reducer for the same parameters, because torch cannot unregister a hook."""
        for handle in self._handles + self._first_gradient_hooks:
            handle.remove()
        if (ddp := self.wrapper()) is None:
            return
        ddp.reducer._remove_autograd_hooks()
        reduced = set(map(id, self._parameters))
        with contextlib.ExitStack() as stack:
            for parameter in ddp.module.parameters():
                stack.callback(parameter.requires_grad_, parameter.requires_grad)
                parameter.requires_grad_(id(parameter) in reduced)
            parameters, is_sparse = ddp._build_params_for_reducer()
            names = ddp._build_debug_param_to_name_mapping(parameters)
            ddp._ddp_init_helper(parameters, is_sparse, names, ddp.static_graph)
        ddp._has_rebuilt_buckets = False
        if ddp.static_graph:
            ddp.static_graph = False
            ddp._set_static_graph()
