"""Finds the cross-entropies that a loss averages over its labels, and computes what torch divides each of them by."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from weft.engine.model.function_mode import FunctionMode

MEAN = 1  # torch's code for this reduction
IGNORE_INDEX = -100
#: The autograd nodes that combine or convert the scalar terms of a loss.
ARITHMETIC = ("Add", "Sub", "Mul", "Div", "Neg", "ToCopy")
#: The position of the target in each function that may compute such a mean. The last one is new in torch 2.13.
TARGET_POSITIONS = {F.cross_entropy: 1, F.nll_loss: 1, getattr(F, "linear_cross_entropy", None): 2}


class LabelMean(NamedTuple):
    """The arguments of a cross-entropy with ``reduction="mean"`` that determine its denominator."""

    target: Tensor  # class indices
    class_weights: Tensor | None
    ignore_index: int

    def denominator(self) -> Tensor:
        """Return the number of labels, or the sum of their class weights, as a float64 scalar on their device."""
        is_labeled = self.target != self.ignore_index
        if self.class_weights is None:
            return is_labeled.sum(dtype=torch.float64)
        classes = self.target.long() * is_labeled
        return (self.class_weights.detach().take(classes) * is_labeled).sum(dtype=torch.float64)


class LabelMeanCalls(FunctionMode):
    """A mode that collects the means over labels in ``found``, and their values in ``results``.

    It works without an autograd graph, but slows down every operation a little.
    """

    def __init__(self) -> None:
        super().__init__()
        self.found: list[LabelMean] = []
        self.results: list[Tensor] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        if func in TARGET_POSITIONS and kwargs["reduction"] == "mean":
            target = args[TARGET_POSITIONS[func]]
            ignore_index = IGNORE_INDEX if kwargs["ignore_index"] is None else kwargs["ignore_index"]
            is_vectorized = torch._C._are_functorch_transforms_active()  # under vmap, each example has its own mean
            if not (is_vectorized or target.is_floating_point()):  # probabilities have no ignored labels
                self.found.append(LabelMean(target, kwargs["weight"], ignore_index))
                self.results.append(result)
        return result


def label_mean_nodes(loss: Tensor) -> Iterator[Any]:
    """Yield the autograd nodes of the means that ``loss`` combines through arithmetic. This never waits for a GPU."""
    left = [loss.grad_fn]
    seen = set()
    while left:
        node = left.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if is_label_mean(node):
            yield node
        elif kind_of(node) in ARITHMETIC:
            left += [source for source, _ in node.next_functions]


def kind_of(node: Any) -> str:
    return str(node.name().partition("Backward")[0])


def is_label_mean(node: Any) -> bool:
    return bool(node.name().startswith("NllLoss") and node._saved_reduction == MEAN)


def label_mean_of(node: Any) -> LabelMean:
    ignore_index = (int(node._saved_ignore_index) + 2**63) % 2**64 - 2**63  # torch exposes it as an unsigned integer
    return LabelMean(node._saved_target, node._saved_weight, ignore_index)
