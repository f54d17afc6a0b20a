"""Defers the exchange after a backward pass that has left out parameters, because another pass may follow.

torch's reducer lets a script divide one backward pass into several calls for disjoint parameters, and their number may
differ between ranks. A script may also leave parameters unused. The two look alike until the script's next action.

While an exchange is deferred, ``nn.Parameter.grad`` is replaced in the whole process. Released scripts depend on this,
so it is frozen: intercept nothing further.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge
from torch.distributed import ProcessGroup
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves

from weft.engine.model.autograd_graph import leaves_behind
from weft.scripts.ddp.interception import eager
from weft.user_code.patching import Patches

#: The prefixes of the methods of ``ProcessGroup`` that may wait for other ranks.
COLLECTIVES = ("all", "barrier", "broadcast", "gather", "monitored_barrier", "reduce", "scatter")
POINT_TO_POINT = ("send", "recv", "shutdown")


def blocking_methods() -> list[str]:
    """Return the names of the methods of ``ProcessGroup`` that may wait for other ranks."""
    return [name for name in dir(ProcessGroup) if name.lstrip("_").startswith((*COLLECTIVES, *POINT_TO_POINT))]


def leaves_of_backward(tensors: Any, *args: Any, inputs: Any = None, **kwargs: Any) -> set[int]:
    """Return the IDs of the tensors in which ``torch.autograd.backward`` accumulates, given its arguments.

    Parameters inside a reentrant checkpoint are not in the graph, so they are missing.
    """
    roots = [root.node if isinstance(root, GradientEdge) else root.grad_fn for root in _flatten(tensors)]
    leaves = set(map(id, leaves_behind(*roots)))
    if inputs is None:
        return leaves
    return leaves & set(map(id, _flatten(inputs)))


def _flatten(tensors: Any) -> list[Any]:
    return tree_leaves(tensors, is_leaf=lambda each: isinstance(each, GradientEdge))


class Deferral:
    """Calls ``exchange`` before the script uses a gradient or waits for another rank, unless it is canceled first."""

    def __init__(self, exchange: Callable[[], None]) -> None:
        self._exchange = exchange
        self._patches = Patches()
        finish = eager(lambda *args, **kwargs: self.finish())
        for name in blocking_methods():
            self._patches.before(ProcessGroup, name, finish)
        for name in ("__init__", "forward"):  # they communicate from C++
            self._patches.before(DistributedDataParallel, name, finish)

        def get_grad(parameter: Tensor) -> Tensor | None:
            self.finish()
            return parameter.grad

        def set_grad(parameter: Tensor, gradient: Tensor | None = None) -> None:
            self.finish()
            parameter.grad = gradient

        nn.Parameter.grad = property(eager(get_grad), eager(set_grad), eager(set_grad))  # type: ignore[assignment]

    def cancel(self) -> None:
        if self._patches.is_active:
            self._patches.undo()
            del nn.Parameter.grad  # it is inherited from Tensor again

    def finish(self) -> None:
        if self._patches.is_active:
            self.cancel()
            with torch.inference_mode(False):
                self._exchange()
