"""Utilities to reset or replace DDP's reducer, which cannot recover from a failed backward pass by itself."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch._compile import _disable_dynamo
from torch.distributed import ProcessGroup
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves

from weft.comm.process_group_backend import done

BROADCASTS_PER_REBUILD = 2  # the order of the parameters, and the sizes of the buckets


class SoloGroup(ProcessGroup):
    """A single-rank process group that prevents the reducer from running its own collectives.

    Workers need not agree on their buckets, because Weft exchanges gradients by name.

    Attributes:
        deferred: The reducer's map of locally used parameters. ``AllReduceHook`` all-reduces it with the gradients.
    """

    def __init__(self) -> None:
        super().__init__(0, 1)  # type: ignore[call-arg, arg-type, unused-ignore]
        self.deferred: list[Tensor] = []
        self._layout: list[Tensor] = []

    def allreduce(self, tensors: Any, *args: Any, **kwargs: Any) -> Any:  # type: ignore[override]
        self.deferred = list(tensors)
        return done(tensors)

    @_disable_dynamo  # it runs in the forward pass, which the script may have compiled
    def broadcast(self, tensors: Any, *args: Any, **kwargs: Any) -> Any:  # type: ignore[override]
        """Record the bucket layout of the first rebuild, and reuse it in later rebuilds.

        A reset causes another rebuild, but ``GradBucket.parameters()`` keeps describing the first layout.
        """
        if len(self._layout) == BROADCASTS_PER_REBUILD:
            tensors[0].copy_(self._layout.pop(0))
        self._layout.append(tensors[0].clone())
        return done(tensors)


def replace_reducer(ddp: DistributedDataParallel, parameter_ids: set[int]) -> None:
    """Give the wrapper a new reducer without a hook. It covers the given parameters, even those now frozen."""
    ddp.reducer._remove_autograd_hooks()
    with contextlib.ExitStack() as stack:
        for parameter in ddp.module.parameters():
            stack.callback(parameter.requires_grad_, parameter.requires_grad)
            parameter.requires_grad_(id(parameter) in parameter_ids)
        parameters, is_sparse = ddp._build_params_for_reducer()
        names = ddp._build_debug_param_to_name_mapping(parameters)
        ddp._ddp_init_helper(parameters, is_sparse, names, ddp.static_graph)
    ddp._has_rebuilt_buckets = False
    if ddp.static_graph:
        ddp.static_graph = False
        ddp._set_static_graph()


class ReducerState:
    """Tracks the state of DDP's reducer, and resets it so that the script can retry a failed backward pass."""

    def __init__(self) -> None:
        self._has_reduced = False
        self._expects_gradients = False
        self._has_failed = False
        self._needs_preparing = False

    def is_recording(self, ddp: DistributedDataParallel) -> bool:
        """Return True during the first pass of a static graph, in which the reducer counts the gradients."""
        return bool(ddp.static_graph) and not self._has_reduced

    def before_forward(self, ddp: DistributedDataParallel) -> None:
        if self._has_failed and not ddp.require_backward_grad_sync:  # the retry accumulates under no_sync()
            ddp.reducer._reset_state()
            self._expects_gradients = False
        self._has_failed = self._needs_preparing = False
        self._expects_gradients |= ddp.require_backward_grad_sync

    def before_backward(self, ddp: DistributedDataParallel, outputs: Any) -> None:
        """Prepare the reducer if the script retries on a retained graph, without a new forward pass."""
        if self._needs_preparing and ddp.require_backward_grad_sync:
            ddp.reducer.prepare_for_backward([each for each in tree_leaves(outputs) if isinstance(each, Tensor)])

    def after_reduction(self) -> None:
        self._has_reduced = True
        self._expects_gradients = self._has_failed = self._needs_preparing = False

    def after_failure(self, ddp: DistributedDataParallel, replace: Callable[[DistributedDataParallel], None]) -> None:
        """Discard the unfinished reduction, and call ``replace`` if a new reducer is required."""
        self._has_failed = self._expects_gradients
        if self.is_recording(ddp):  # a reset would keep the incomplete counts
            replace(ddp)
            self._needs_preparing = self._expects_gradients
            return
        try:
            ddp.reducer._check_reducer_finalized()
        except RuntimeError:
            ddp.reducer._reset_state()
            self._needs_preparing = True
