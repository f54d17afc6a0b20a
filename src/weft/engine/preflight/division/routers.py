"""Finds the routers of a mixture of experts by their behavior: the model selects the largest of their outputs."""

from __future__ import annotations

from collections import deque
from typing import Any

from torch import Tensor, nn

from weft.engine.model.function_mode import FunctionMode

SELECTIONS = ("topk", "argmax", "max", "sort", "argsort")
PRODUCTS = ("MmBackward0", "AddmmBackward0", "BmmBackward0")


class RouterFinder(FunctionMode):
    """A mode that collects, in ``names``, the trainable matrices from whose outputs the largest are selected.

    A selection counts only if other parameters are used after it, which rules out a classifier's prediction. The
    results are still only candidates, because max pooling looks the same.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.names: set[str] = set()
        self._selected: set[str] = set()
        self._matrices = {id(p): name for name, p in model.named_parameters() if p.dim() == 2}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        tensors = [arg for arg in args if isinstance(arg, Tensor)]
        if getattr(func, "__name__", "") in SELECTIONS and len(tensors) == 1:  # the maximum of two is elementwise
            self._add_weight(last_product(tensors[0]))
        elif any(isinstance(tensor, nn.Parameter) for tensor in tensors):
            self.names |= self._selected
        return func(*args, **(kwargs or {}))

    def _add_weight(self, product: Any) -> None:
        if product is None:
            return
        node = product.next_functions[-1][0]
        while node is not None and len(node.next_functions) == 1:  # transposes and casts
            node = node.next_functions[0][0]
        key = id(getattr(node, "variable", None))
        if key in self._matrices:
            self._selected.add(self._matrices[key])


def last_product(scores: Tensor) -> Any:
    """Return the autograd node of the matrix product that is closest to ``scores``, or None."""
    queue = deque([scores.grad_fn])
    seen = set()
    while queue:
        node = queue.popleft()
        if node is None or node in seen:
            continue
        if node.name() in PRODUCTS:
            return node
        seen.add(node)
        queue.extend(source for source, _ in node.next_functions)
    return None
