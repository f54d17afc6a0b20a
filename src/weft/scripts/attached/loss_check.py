"""Inspects the autograd graph of a loss, and warns if its reduction is not the one that Weft assumes.

Weft treats a loss as a mean over examples, unless the script passes ``reduction="sum"`` or calls ``run.weigh``.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from torch import Tensor

# torch's codes for reductions
MEAN = 1
SUM = 2
ARITHMETIC = ("Add", "Sub", "Mul", "Div", "Neg", "ToCopy")  # the operations that combine the terms of a loss
#: A divisor up to this size that equals the local batch size may just as well be a number of accumulation steps.
MAX_ACCUMULATION = 8
SUMMED = (
    "The loss is a sum over the batch, but Weft treats it as a mean, so the gradients are too small. "
    "Write run.prepare(..., reduction='sum')."
)
SCALED_SUM = (
    "The loss is a sum over the batch times a factor, and Weft treats it as a mean. If the factor is a constant, the "
    "gradients are too small: write run.prepare(..., reduction='sum'). If it divides by this worker's number of "
    "examples or tokens, confirm that with run.weigh(count) before backward."
)
AVERAGED = (
    "The loss is a mean over the batch, but run.prepare was given reduction='sum', so the gradients are too large. "
    "Remove that argument."
)
CLASS_WEIGHTS = (
    "The loss is a mean with class weights, whose sum differs between workers. To match a single process, call "
    "run.weigh(weights[y].sum()) before backward."
)
IGNORED_TARGETS = (
    "The loss leaves out some targets, and their number may differ between workers. To match a single process, call "
    "run.weigh((y != ignore_index).sum()) before backward."
)


def loss_warning(loss: Tensor, sums: bool, is_weighed: bool, examples: int) -> str:
    """Return a warning if the gradient of ``loss`` may differ from that of a single process, and "" otherwise.

    Args:
        loss: The tensor on which the script calls backward.
        sums: Whether the script has declared that its loss is a sum.
        is_weighed: Whether the script has called ``run.weigh`` for this batch.
        examples: The size of this worker's local batch.
    """
    for node, divisors in terms(loss.grad_fn):
        reduction = _reduction_of(node, divisors, examples)
        if reduction == SUM and not sums and not (divisors and is_weighed):
            return SCALED_SUM if divisors else SUMMED
        if reduction == MEAN and sums and not divisors:
            return AVERAGED
        if reduction == MEAN and node.name().startswith("NllLoss") and not is_weighed and not sums:
            if node._saved_weight is not None:
                return CLASS_WEIGHTS
            if (node._saved_target == ignored_by(node)).any():
                return IGNORED_TARGETS
    return ""


def _reduction_of(node: Any, divisors: tuple[float, ...], examples: int) -> int | None:
    """Return the code of a term's reduction over the batch, or None if it has none or averages by hand."""
    reduction = getattr(node, "_saved_reduction", None)
    if node.name() == "SumBackward0":  # several of torch's losses end in a plain sum, such as l1_loss and kl_div
        shape = node._saved_self_sym_sizes
        is_mean = any(math.isclose(each, size) for each in divisors for size in (examples, math.prod(shape)))
        reduction = SUM if shape and shape[0] == examples and not is_mean and not is_penalty(node) else None
    if reduction == SUM and examples > MAX_ACCUMULATION and any(math.isclose(each, examples) for each in divisors):
        return None  # divided by len(x)
    return reduction


def is_penalty(node: Any) -> bool:
    """Return True if ``node`` sums a function of one parameter alone, as in ``p.abs().sum()``."""
    source = node.next_functions[0][0]
    if source is not None and source.name().startswith(("Abs", "Pow", "View", "LinalgVectorNorm")):
        return is_penalty(source)
    return hasattr(source, "variable")


def ignored_by(node: Any) -> int:
    """Return the node's ``ignore_index`` as a signed integer. torch exposes it as an unsigned one."""
    return (int(node._saved_ignore_index) + 2**63) % 2**64 - 2**63


def terms(root: Any) -> Iterator[tuple[Any, tuple[float, ...]]]:
    """Yield ``(node, divisors)`` for each term of a loss, by walking its autograd graph through arithmetic operations.

    ``divisors`` holds the numbers that the term is divided by, with NaN for a divisor that is not a known scalar.
    """
    left: list[tuple[Any, tuple[float, ...]]] = [(root, ())]
    seen = set()
    while left:
        node, divisors = left.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if (kind := node.name().partition("Backward")[0]) not in ARITHMETIC:
            yield node, divisors
            continue
        if kind in ("Mul", "Div"):
            other = node._saved_other
            factor = math.nan if other is None or (isinstance(other, Tensor) and other.numel() != 1) else _item(other)
            divisors = (*divisors, factor if kind == "Div" else 1 / (factor or math.nan))
        left += [(each, divisors) for each, _ in node.next_functions]


def _item(number: Any) -> float:
    return float(abs(number.detach() if isinstance(number, Tensor) else number))
