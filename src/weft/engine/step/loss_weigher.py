"""Finds how much the loss of one pass counts toward the loss of its global batch.

Weft averages the losses of a batch's parts, weighted by ``Task.num_examples``. By default, that is the number of
examples, and two common kinds of loss need a correction that depends on the pass:

- A cross-entropy divides by its labels, so a part's weight is that denominator.
- A sum over examples is a mean that has been multiplied by their number.

The preflight chooses the kind (preflight/division/weighting.py), and verifies it with the check of a divided batch.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor, nn

from weft.codecs.spec import NONE
from weft.engine.facts import Facts
from weft.engine.model.label_means import LabelMean, LabelMeanCalls, label_mean_nodes, label_mean_of
from weft.engine.pattern import Pattern
from weft.task import Task
from weft.task_support.loss_sums import plain_loss_sums
from weft.utils.run_origin import LossWeighting

T = TypeVar("T")

#: The weight of an example without labels, if the task guards against 0 / 0. It changes no other weight, but lets a
#: step that has no label at all train as in one process.
NEGLIGIBLE = 2.0**-40


class Correction(NamedTuple):
    """The factors for the weight of a pass and for its loss. The first is a tensor while a GPU is computing it."""

    weight: Tensor | float = 1.0
    loss: float = 1.0

    def fetched(self) -> Correction:
        """Return a copy on the host, which is valid once a loss that is fetched later has arrived."""
        if isinstance(self.weight, Tensor):
            return self._replace(weight=self.weight.to("cpu", non_blocking=True))
        return self


class LossWeigher:
    """A wrapper of forward passes that returns the ``Correction`` of each, without waiting for a GPU.

    Args:
        unit: The number of labels that count as one example.
        least: The weight of an example in a pass that has no labels, but a finite loss.
        reads_graph: Whether the passes save their activations, so that their graphs can show the labels.
    """

    def __init__(
        self,
        task: Task,
        weighting: LossWeighting,
        unit: float = 1.0,
        least: float = NEGLIGIBLE,
        reads_graph: bool = False,
    ) -> None:
        self.task = task
        self.weighting = weighting
        self.unit = unit
        self.least = least
        self._may_read_graph = reads_graph
        self._reads_graph = False

    @classmethod
    def for_training(cls, task: Task, pattern: Pattern, facts: Facts) -> LossWeigher:
        weighting = facts.findings.weighting
        compress = pattern.common_options.compress
        has_float16 = any(p.trainable and p.dtype == "float16" for p in facts.model.params)
        is_narrow = has_float16 or pattern.step_options.scales_loss or compress == "fp16"

        if not weighting.is_uneven:
            # Each label's gradient then has the scale that it has in a single process, and is rounded alike.
            unit = weighting.labels_per_example
        elif is_narrow:
            # The gradients are divided by the total weight only after the exchange, and must not overflow until then.
            # A power of two adds no rounding error.
            unit = 2.0 ** round(math.log2(weighting.labels_per_example))
        else:
            unit = 1.0
        # Dividing by a negligible total would magnify a codec's residual.
        least = 1.0 if is_narrow or compress != NONE else NEGLIGIBLE
        return cls(task, weighting, unit, least, reads_graph=True)

    def run(self, forward: Callable[[], T], batch: Any, total_examples: float = 1.0) -> tuple[T, Correction]:
        """Call ``forward``, which returns the loss of ``batch``, or something else on a rank that has no loss.

        Args:
            total_examples: The size of the batch whose loss a summed loss should estimate.
        """
        kind = self.weighting.kind
        if kind == "examples":
            return forward(), Correction()
        examples = self.task.num_examples(batch)  # first, because the loss may modify its batch
        if kind == "sum":
            return forward(), Correction(loss=total_examples / examples)

        loss, mean = self._find_mean(forward)
        if not isinstance(loss, Tensor) or loss.dim():
            return loss, Correction()
        if mean is None:  # the task has skipped the cross-entropy, or has another objective in this step
            weight = torch.where(loss.detach() == 0, self.least, 1.0)
        else:
            weight = mean.denominator() / (examples * self.unit)
            if weight.is_cpu and (factor := weight.item()):  # the usual case, in which the rest changes nothing
                return loss, Correction(weight=factor)
            is_guarded = (weight == 0) & ~loss.detach().isnan()
            weight = weight.masked_fill(is_guarded, self.least)
            if mean.class_weights is not None:
                zero_unweighted_gradients(loss, weight)
        return loss, Correction(weight=weight.item() if weight.is_cpu else weight)

    def _find_mean(self, forward: Callable[[], T]) -> tuple[T, LabelMean | None]:
        """Watch the calls of ``forward``, until one pass has shown that reading its graph finds the same mean."""
        if self._reads_graph:
            loss = forward()
            nodes = nodes_in(loss)
            self._reads_graph = len(nodes) == 1  # otherwise the loss has changed its form
            return loss, label_mean_of(nodes[0]) if nodes else None

        with LabelMeanCalls() as calls:
            loss = forward()
        if self._may_read_graph:
            self._reads_graph = len(calls.found) == len(nodes_in(loss)) == 1
        index = self.weighting.index
        return loss, calls.found[index] if index < len(calls.found) else None

    def loss_sums(self, total_examples: float, task: Task, model: nn.Module, batch: Any) -> tuple[Any, float]:
        """Return the (sum, count) pair of a validation batch's loss."""
        if self.weighting.kind == "examples":
            return plain_loss_sums(task, model, batch)
        examples = task.num_examples(batch)
        loss, correction = self.run(lambda: task.loss(model, batch), batch, total_examples)
        count = examples * float(correction.weight)
        return loss.double() * (correction.loss * count), count


def nodes_in(output: Any) -> list[Any]:
    return list(label_mean_nodes(output)) if isinstance(output, Tensor) else []


def zero_unweighted_gradients(loss: Tensor, weight: Tensor) -> None:
    """Keep a pass whose classes all have a weight of zero from adding 0 / 0 to the gradients."""
    for node in label_mean_nodes(loss):
        node.register_hook(lambda gradients, _: (gradients[0].masked_fill(weight == 0, 0.0),))
