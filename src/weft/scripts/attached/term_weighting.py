"""Weights the terms of a script's loss that are not means over examples, such as a mean over tokens or a sum.

``LossWeighting`` scales all gradients by the size of the local batch. For one backward pass, a hook on each such term
replaces that weight by the term's own. A penalty on the parameters therefore still counts once.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from weft.engine.model.label_means import MEAN, is_label_mean, kind_of, label_mean_nodes, label_mean_of
from weft.errors import Incompatible
from weft.scripts.attached.local_batches import LocalBatch
from weft.scripts.attached.loss_terms import SUM, Origin, Term, compares_examples, is_among, origin_of
from weft.scripts.attached.training_setup import Setup

#: A divisor up to this size that equals the local batch size may just as well be a number of accumulation steps.
MAX_ACCUMULATION = 8
SUMMED = (
    "The loss is a sum over the batch, but run.weigh declares a mean, so the gradients would be too small. Write "
    "run.prepare(..., reduction='sum'). To average the workers' sums instead, write reduction='mean'."
)
AVERAGED = (
    "The loss has a term that is a mean over the batch, but run.prepare was given reduction='sum', so its gradients "
    "would be too large. Remove that argument."
)
WAS_AVERAGED = (
    "The loss is a sum over the batch, which the release that saved this checkpoint averaged over the workers. Weft "
    "now adds up their gradients, as in a single process. To continue with the smaller gradients, write "
    "run.prepare(..., reduction='mean'). To accept the larger ones, write reduction='sum'."
)
COMPARES = (
    "The loss compares the examples of a batch, but each worker has only its own part, so it would train with fewer "
    "negatives than a single process. Write features = weft.gather(features) for both sides before you compare them. "
    "To keep each worker's own negatives, call run.weigh(len(batch)) before backward."
)
UNCLEAR_SUM = (
    "The loss has a sum that Weft treats as a mean, because it cannot tell what the sum runs over or is divided by. "
    "If it adds up the examples, apart from a constant factor, write run.prepare(..., reduction='sum'). Otherwise, "
    "confirm the mean with reduction='mean'."
)
UNCLEAR_MEAN = (
    "The loss has a mean over labels that Weft weights by the number of examples, because it cannot match the mean "
    "with one on the other workers. If the mean runs over the whole batch, call run.weigh((y != ignore_index).sum()), "
    "or run.weigh(weights[y].sum()), before backward. Otherwise, call run.weigh(len(y))."
)

Count = float | Tensor


class TermWeighting:
    """Finds the weight of each term, and applies it to one backward pass.

    Args:
        shares_counts: Whether the workers communicate in every step. Otherwise, each keeps its own means.
    """

    def __init__(self, setup: Setup, shares_counts: bool) -> None:
        self.setup = setup
        self.shares_counts = shares_counts
        self.ratios: dict[Any, Count] = {}  # by node, each term's weight relative to that of the local batch
        self.has_averaged_sums = False  # before a resume, the run has treated any undeclared loss as a mean
        self._constants: set[tuple[int, float]] = set()  # the sums' divisors that have proved to be no counts
        self._have_divisors_differed = False
        self._hooks: list[RemovableHandle] = []

    def weigh(self, terms: Sequence[Term], share: LocalBatch) -> None:
        """Hook ``terms``. The workers exchange the denominators of their means."""
        world = self.setup.link.world
        examples = share.stop - share.start
        factor = share.examples / share.total * world
        sum_ratio = world / share.copies / factor

        # Sort the terms.
        is_only_mean = sum(is_label_mean(term.node) for term in terms) == 1
        counted: list[tuple[Term, Count]] = []
        for term in terms:
            count: Count | None = None
            if term.reduction == MEAN:
                count = count_of_mean(term, examples, is_only_mean)
            elif is_sum_over(term, examples):
                count = self._count_of_sum(term, examples)
                if count is None and self.setup.reduction is None:
                    self._add_up(term, sum_ratio)
            if count is not None:
                counted.append((term, count))
        if not counted:
            return

        # Compare the denominators with those of the other workers.
        own = [count for _, count in counted]
        if not self.shares_counts:
            columns: Sequence[Tensor] = [torch.as_tensor(count, dtype=torch.float64)[None] for count in own]
        elif not (columns := self.setup.lockstep.share_counts(own)):
            self.setup.recorder.warn(UNCLEAR_MEAN, on_any_rank=True)
            return
        for (term, count), counts in zip(counted, columns, strict=True):
            if term.reduction == SUM and not isinstance(count, Tensor) and self._is_constant(term, counts.tolist()):
                self._add_up(term, sum_ratio)
            elif self.shares_counts:
                self._set_ratio(term, fraction_of(counts, self.setup.link.rank) * (world / factor))
            else:
                self._set_ratio(term, fraction_of(counts, 0))

    def _count_of_sum(self, term: Term, examples: int) -> Count | None:
        """Return what a sum is divided by, or None. A number is negated if it counts nothing in the local batch."""
        if any(isinstance(each, Tensor) for each in term.divisors):
            return math.prod(each.double() if isinstance(each, Tensor) else each for each in term.divisors)
        if not (numbers := term.numbers()):
            return None
        return math.prod(numbers) * (1 if term.may_be_mean(examples) else -1)

    def _is_constant(self, term: Term, counts: Sequence[float]) -> bool:
        """Return True if the workers divide by the same number, and it was no count on some worker at some time."""
        divisors = {(len(term.divisors), abs(each)) for each in counts if each}
        self._have_divisors_differed |= len(divisors) > 1
        if len(divisors) != 1 or self.setup.reduction is not None:
            return False
        if min(counts) < 0:
            self._constants |= divisors
        return divisors <= self._constants

    def _add_up(self, term: Term, ratio: float) -> None:
        if self.has_averaged_sums:
            raise Incompatible(WAS_AVERAGED)
        self._set_ratio(term, ratio)

    def _set_ratio(self, term: Term, ratio: Count) -> None:
        node = term.node
        self.ratios[node] = ratio
        self.scale(node, ratio)
        if is_label_mean(node) and node._saved_weight is not None:  # this node itself may divide by zero
            self._hooks.append(node.register_hook(lambda gradients, _: zeroed(ratio, gradients)))

    def scale(self, node: Any, ratio: Count) -> None:
        """Multiply the gradient that reaches ``node`` in the next backward pass."""
        if isinstance(ratio, Tensor) or ratio != 1:
            self._hooks.append(node.register_prehook(partial(scaled, ratio)))

    def clear(self) -> None:
        """Remove the hooks, because the script may run another backward pass through the same graph."""
        self.ratios = {}
        while self._hooks:
            self._hooks.pop().remove()

    def check(
        self, losses: Sequence[Tensor], terms: Sequence[Term], examples: int, is_weighed: bool, has_one_model: bool
    ) -> None:
        """Raise Incompatible if the gradient differs from that of a single process. Warn if Weft cannot tell."""
        reduction = self.setup.reduction
        warn = partial(self.setup.recorder.warn, on_any_rank=True)
        for term in terms:
            if has_one_model and not is_weighed and compares_examples(term, examples):
                raise Incompatible(COMPARES)
            if term.reduction == MEAN and reduction == "sum":
                if is_mean_over(term, examples) and term.is_unconverted(examples, self.setup.link.world):
                    raise Incompatible(AVERAGED)
            elif term.reduction == SUM and reduction is None:
                if is_weighed and is_sum_over(term, examples) and term.is_unconverted(examples, 1):
                    raise Incompatible(SUMMED)
                if not is_weighed and self._is_unclear(term, examples):
                    warn(UNCLEAR_SUM)

        # Look for means that the loss uses in a way that has no weight.
        if not is_weighed and reduction != "sum" and self.shares_counts:
            means = [label_mean_of(node) for loss in losses for node in label_mean_nodes(loss)]
            is_missed = len(means) > sum(map(is_label_mean, self.ratios))
            if is_missed and any(mean.denominator() != mean.target.numel() for mean in means):
                warn(UNCLEAR_MEAN)

    def _is_unclear(self, term: Term, examples: int) -> bool:
        if not is_sum_over(term, examples):
            return not term.divisors and Origin.UNKNOWN in origin_of(term.node, examples)
        if self._have_divisors_differed or any(isinstance(each, Tensor) for each in term.divisors):
            return False
        numbers = term.numbers()
        if not numbers or (len(term.divisors), math.prod(numbers)) in self._constants:
            return False
        # A plain sum that is divided by its number of rows is how torch computes some means, such as "batchmean".
        least = 0 if kind_of(term.node) == "Sum" else MAX_ACCUMULATION
        return not any(each > least and is_among(each, term.counts(examples)) for each in numbers)


def fraction_of(counts: Tensor, rank: int) -> Count:
    """Return the share of ``rank`` in the total. On a CPU, numbers are much faster than tensors."""
    if not counts.is_cpu:
        return counts[rank].abs() / counts.abs().sum()
    numbers: list[float] = [abs(each) for each in counts.tolist()]
    return numbers[rank] / (sum(numbers) or 1.0)


def count_of_mean(term: Term, examples: int, is_only_mean: bool) -> Count | None:
    """Return the denominator of a mean, or None if the size of the local batch is its weight."""
    if not is_label_mean(term.node):
        return float(term.size) if Origin.SELECTED in origin_of(term.node, examples) else None
    # Of several means, each may belong to one example.
    if is_only_mean or Origin.EXAMPLES in origin_of(term.node, examples):
        return label_mean_of(term.node).denominator()
    return None


def is_mean_over(term: Term, examples: int) -> bool:
    return is_label_mean(term.node) or Origin.EXAMPLES in origin_of(term.node, examples)


def is_sum_over(term: Term, examples: int) -> bool:
    """Return True if ``term`` adds up values of the local batch."""
    if term.reduction != SUM:
        return False
    return kind_of(term.node).startswith("NllLoss") or Origin.EXAMPLES in origin_of(term.node, examples)


def scaled(ratio: Count, gradients: Sequence[Tensor | None]) -> tuple[Tensor | None, ...]:
    return zeroed(ratio, [each if each is None else (each * ratio).to(each.dtype) for each in gradients])


def zeroed(ratio: Count, gradients: Sequence[Tensor | None]) -> tuple[Tensor | None, ...]:
    """Replace the gradients of a mean over nothing, which may be NaN, with zeros. Its ``ratio`` is 0 or NaN."""
    if isinstance(ratio, Tensor):
        return tuple(each if each is None else torch.where(ratio > 0, each, 0) for each in gradients)
    return tuple(each if each is None or ratio else torch.zeros_like(each) for each in gradients)
