"""Looks at the losses of a script's first steps: only a mean over examples adds up over workers without the script's help."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

WATCHED = 8  # calls of backward
MEAN, SUM = 1, 2  # torch's numbers for reductions
ARITHMETIC = ("Add", "Sub", "Mul", "Div", "Neg", "ToCopy")  # by which losses are put together


class BackwardWatch:
    """Shows ``see`` each loss before its backward. torch has no hook that is given the loss, so this stands in for torch.autograd.backward meanwhile."""

    def __init__(self, see: Callable[[Tensor], None]) -> None:
        self.see, self.left, self.backward = see, WATCHED, torch.autograd.backward
        torch.autograd.backward = self

    def __call__(self, tensors: Any, *args: Any, **kwargs: Any) -> None:
        if isinstance(tensors, Tensor):
            self.see(tensors)
        self.left -= 1
        if not self.left:
            self.remove()
        self.backward(tensors, *args, **kwargs)

    def remove(self) -> None:
        if torch.autograd.backward is self:
            torch.autograd.backward = self.backward


def about_loss(loss: Tensor, sums: bool, is_weighed: bool) -> str:
    """Why the result will differ from that of one process; empty: nothing shows. ``sums``, ``is_weighed``: as the script has said."""
    for node, is_scaled in terms(loss.grad_fn):
        reduction = getattr(node, "_saved_reduction", None)
        if reduction == SUM and not (sums or is_scaled):
            return "the loss is a sum over the batch, and is taken for a mean, so gradients are too small: write run.prepare(..., reduction='sum')."
        if reduction == MEAN and node.name().startswith("NllLoss") and not is_weighed:
            if node._saved_weight is not None:
                return "the loss is a mean by class weights, of which workers have different sums: for the result of one process call run.weigh(weights[y].sum()) before backward."
            if (node._saved_target == ignored_by(node)).any():
                return "the loss leaves out some targets. If workers have different numbers of them, call run.weigh((y != ignore_index).sum()) before backward, for the result of one process."
    return ""


def ignored_by(node: Any) -> int:
    """torch tells -100 as a number without a sign."""
    return (int(node._saved_ignore_index) + 2**63) % 2**64 - 2**63


def terms(root: Any) -> Iterator[tuple[Any, bool]]:
    """The nodes that a loss is put together of; and whether each is multiplied or divided, which may make a mean of it."""
    left, seen = [(root, False)], set()
    while left:
        node, is_scaled = left.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if (kind := node.name().partition("Backward")[0]) in ARITHMETIC:
            left += [(each, is_scaled or kind in ("Mul", "Div")) for each, _ in node.next_functions]
        else:
            yield node, is_scaled
