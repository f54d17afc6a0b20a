"""Reads from the autograd graph of a loss how each of its terms reduces the batch."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from enum import Flag, auto
from typing import Any, NamedTuple

import torch
from torch import Tensor

from weft.engine.model.label_means import ARITHMETIC, MEAN, is_label_mean, kind_of, label_mean_of

SUM = 2  # torch's code for this reduction
MIN_LOSS_SCALE = 256

# The kinds of autograd nodes, which are their names without "Backward".
LINEAR = (*ARITHMETIC, "Rsub", "Clone", "Stack")
LAYERS = ("Addmm", "Convolution", "Embedding", "CheckpointFunction", "CompiledFunction")
REDUCTIONS = ("Sum", "Mean", "Var", "Std", "Max", "Min", "Amax", "Logsumexp", "LinalgVectorNorm", "Dot", "AllGather")


class Origin(Flag):
    """What the graph shows about the values that a term reduces."""

    EXAMPLES = auto()  # they are computed for each example of the local batch
    UNKNOWN = auto()  # they come from the model, but may belong to other data
    SELECTED = auto()  # a mask or an index has selected them
    PAIRS = auto()  # they are products of one example with another


class Term(NamedTuple):
    """A scalar that the loss multiplies by ``factors``, divides by ``divisors``, and adds to its other terms."""

    node: Any
    factors: tuple[float | Tensor, ...] = ()
    divisors: tuple[float | Tensor, ...] = ()

    @property
    def reduction(self) -> int | None:
        # Several of torch's losses end in a plain sum or mean, such as l1_loss and kl_div.
        return getattr(self.node, "_saved_reduction", {"Sum": SUM, "Mean": MEAN}.get(kind_of(self.node)))

    @property
    def size(self) -> int:
        """The number of values that the term reduces."""
        if kind_of(self.node).startswith("NllLoss"):
            return int(self.node._saved_target.numel())
        return math.prod(input_shape(self.node))

    def numbers(self) -> list[float]:
        """Return each number that the term is divided by, also through a factor below 1."""
        factors = [abs(float(each)) for each in self.factors]
        return [abs(float(each)) for each in self.divisors] + [1 / each for each in factors if 0 < each < 1]

    def counts(self, examples: int) -> list[float]:
        """Return what a script would divide this sum by to make it a mean."""
        nodes = (self.node, self.node.next_functions[0][0])
        entropies = [node for node in nodes if node is not None and kind_of(node).startswith("NllLoss")]
        return [examples, self.size, *(float(label_mean_of(node).denominator()) for node in entropies)]

    def may_be_mean(self, examples: int) -> bool:
        """Return True if one of the numbers that this sum is divided by may count the items of the local batch."""
        if any(is_among(each, [2 * examples, *self.counts(examples)]) for each in self.numbers()):
            return True
        source = self.node.next_functions[0][0]
        is_masked = source is not None and kind_of(source) in ("Mul", "Where", "MaskedFill")
        return any(is_masked or each % examples == 0 for each in self.divisors)

    def is_unconverted(self, examples: int, workers: int) -> bool:
        """Return True if the script cannot have scaled this term by a count, or divided it by ``workers``."""
        counts = self.counts(examples)
        return (
            examples > 1
            and all(is_loss_scale(each) and not is_among(float(each), counts) for each in self.factors)
            and all(not isinstance(each, Tensor) and each.is_integer() and each % workers for each in self.divisors)
        )


def is_loss_scale(factor: float | Tensor) -> bool:
    return isinstance(factor, Tensor) and float(factor) >= MIN_LOSS_SCALE and math.log2(factor).is_integer()


def is_among(number: float, others: Sequence[float]) -> bool:
    return any(math.isclose(number, each, rel_tol=1e-6) for each in others)


def input_shape(node: Any, position: int = 0) -> Sequence[int]:
    """Return the shape of an input of the operation behind ``node``, or () if that input needs no gradient."""
    source, number = node.next_functions[position]
    return () if source is None else tuple(source._input_metadata[number].shape)


def scaled_terms(losses: Sequence[Tensor]) -> Iterator[Term]:
    """Yield the terms of ``losses``, in an order that depends only on the graph. This never waits for a GPU."""
    left = [Term(loss.grad_fn) for loss in losses if loss.numel() == 1]
    seen = set()
    while left:
        node, factors, divisors = term = left.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        kind = kind_of(node)
        sources = [source for source, _ in node.next_functions]
        if kind in ("Mul", "Div"):
            if len(sources) > 1 and sources[1] is not None and (kind == "Div" or sources[0] is not None):
                yield term  # the loss is not linear in these sources
                continue
            operand = as_number(node._saved_self if sources[0] is None else node._saved_other)
            if kind == "Div":
                divisors = (*divisors, operand)
            elif len(sources) > 1:  # a product with one source is torch's own, for label smoothing
                factors = (*factors, operand)
        elif kind not in LINEAR and not (kind in ("Sum", "Mean") and combines_losses(node)):
            yield term
            continue
        left += [Term(source, factors, divisors) for source in sources]


def combines_losses(node: Any) -> bool:
    """Return True if ``node`` reduces a scalar or a stack of scalars, as in ``loss.mean()``."""
    shape = input_shape(node)
    return not shape or (len(shape) == 1 and kind_of(node.next_functions[0][0]) == "Stack")


def as_number(operand: float | Tensor) -> float | Tensor:
    """Return a float if the script has written a Python number, which torch saves as a tensor without a fixed dtype."""
    if not isinstance(operand, Tensor):
        return float(operand)
    narrow = torch.float16 if operand.is_floating_point() else torch.int8
    is_number = torch.result_type(operand, torch.empty((), dtype=narrow)) == narrow != operand.dtype
    return float(operand) if is_number else operand.detach().reshape(())


def origin_of(root: Any, examples: int) -> Origin:
    """Follow the inputs of ``root`` toward the model, and stop wherever an operation merges or separates examples."""
    origin = Origin(0)
    left = [(source, number, False) for source, number in root.next_functions]
    seen = set()
    while left:
        node, number, has_rows = left.pop()
        if node is None or (node, has_rows) in seen:
            continue
        seen.add((node, has_rows))
        kind = kind_of(node)
        shape = tuple(node._input_metadata[number].shape)
        sources = node.next_functions

        # A penalty also reaches a parameter, but all its sizes are those of that parameter.
        if not sources:
            if has_rows and examples not in shape:
                return origin | Origin.EXAMPLES
            continue
        has_rows |= examples in shape[: 2 if len(shape) > 2 else 1]  # sequences may be time-major

        if kind in LAYERS or (kind in ("Mm", "Mv") and sources[0][0] is None):
            if has_rows:
                return origin | Origin.EXAMPLES
            origin |= Origin.UNKNOWN
        elif kind in REDUCTIONS and not keeps_rows(node, shape, examples):
            continue
        elif kind in ("Select", "Unbind") and node._saved_dim == 0 and input_shape(node)[0] == examples:
            origin |= Origin.UNKNOWN
            continue
        elif kind in ("Index", "MaskedSelect"):
            origin |= Origin.SELECTED
        elif kind == "Mm":
            (first, _), (second, _) = sources
            if kind_of(first) in ("T", "Permute", "Transpose"):  # the product adds up the examples
                continue
            if shape == (examples, examples) and second is not None and Origin.EXAMPLES in origin_of(second, examples):
                origin |= Origin.PAIRS
            sources = sources[:1]
        left += [(source, position, has_rows) for source, position in sources]
    return origin


def keeps_rows(reduction: Any, shape: Sequence[int], examples: int) -> bool:
    dims = getattr(reduction, "_saved_dim", None) or 0
    return bool(shape) and shape[0] % examples == 0 and 0 not in (dims if isinstance(dims, tuple) else (dims,))


def compares_examples(term: Term, examples: int) -> bool:
    """Return True for a cross-entropy whose classes are the examples of the local batch."""
    if examples < 2 or not is_label_mean(term.node) or input_shape(term.node) != (examples, examples):
        return False
    return Origin.PAIRS in origin_of(term.node, examples) and term.node._saved_target.tolist() == [*range(examples)]
