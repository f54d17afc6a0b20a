"""Validation metrics between sites. Sites send (sum, count) pairs, and the server runs ``summarise`` on their total."""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Mapping

import numpy as np
import torch
from cryptography.hazmat.primitives.asymmetric import ec

from weft.engine.evaluation.metrics import MetricTotals
from weft.engine.metric_goals import by_set
from weft.engine.preflight.probes.metrics import is_same
from weft.errors import TaskError
from weft.privacy.secure_sum.primitives import RingLayout, RingVector, Terms
from weft.sites.messages import Evaluate, encode
from weft.task import Task
from weft.utils.digests import hex_digest

Shapes = Mapping[str, tuple[int, ...]]

#: Factors for a sum and its count. The extreme ones find the inputs of a maximum or a minimum.
PERTURBATIONS = ((1, 1.1), (1e4, 1), (1e-4, 1))
MAX_VALUES = 1 << 19  # in one answer
LIMB = 2.0**48  # a masked value has an integer part and a fraction of this size, which leaves room for the sum


class SharedMetrics:
    """A converter between a task's totals and the values that are sent for each shared metric.

    Args:
        task: An instance whose ``data`` was never called, as on the server.
        shapes: The shape of every sum that ``evaluate`` returns.
        inputs: The sums from which each shared metric is computed. Only these leave a site. A metric without inputs
            cannot be computed on the server, and is sent as the pair (value * weight, weight).
    """

    def __init__(self, task: Task, shapes: Shapes, inputs: Mapping[str, list[str]]) -> None:
        self.task = task
        self.shapes = shapes
        self.inputs = dict(inputs)

    @classmethod
    def probe(cls, task: Task, task_with_data: Task, shapes: Shapes, metrics: Collection[str]) -> SharedMetrics:
        """Find the inputs of each metric by changing one sum at a time, in random totals that reveal no data.

        Args:
            task: An instance of the task that has not loaded its data.
            task_with_data: An instance that has, which reveals the metrics whose summary depends on the data.
            shapes: The shapes of the sums that ``Task.evaluate`` returns, by name.
            metrics: The names of the metrics to share.
        """
        if not metrics or type(task).summarise is Task.summarise:
            loss = next((f"{name}/loss" for name in by_set(shapes) if name), "loss")
            sums = {metric: loss if metric == "loss" else metric for metric in metrics}
            return cls(task, dict.fromkeys([loss, *sums.values()], ()), {metric: [sums[metric]] for metric in metrics})
        totals = _random_totals(task, shapes)
        before = _try_summary(totals)
        with_data = _try_summary(_random_totals(task_with_data, shapes))
        needs_data = _changed(before, with_data, metrics) | ({*metrics} - before.keys())

        inputs = {metric: {metric} & shapes.keys() for metric in metrics}
        original = totals.flat.clone()
        other = _random_totals(task, shapes, seed=1)
        for name, (of_sum, of_count) in itertools.product(shapes, PERTURBATIONS):
            totals.sums[name].copy_(other.sums[name] * of_sum)
            totals.counts[name].mul_(of_count)
            after = _try_summary(totals)
            totals.flat.copy_(original)
            for metric in _changed(before, after, after.keys() & inputs.keys()):
                inputs[metric].add(name)

        shared = cls(task, shapes, {metric: sorted(names) for metric, names in inputs.items()})
        for metric in metrics:
            if metric in needs_data or shared.size(metric) * len(metrics) > MAX_VALUES:
                shared.inputs[metric] = []
        return shared

    def drop_unused_sums(self) -> None:
        """Keep only the sums that the server needs to run ``summarise``. The others may be named after records."""
        totals = _random_totals(self.task, self.shapes)
        packed = {
            metric: torch.cat(self._views(metric, totals)).tolist() for metric, sums in self.inputs.items() if sums
        }
        if not packed:
            return
        expected = {metric: self.compute(metric, values) for metric, values in packed.items()}
        unsent = self.shapes.keys() - {name for sums in self.inputs.values() for name in sums}
        # A validation set needs its loss for as long as it has any other sum.
        for name in sorted(unsent, key=lambda name: (name.rpartition("/")[2] == "loss", name)):
            shapes = {other: shape for other, shape in self.shapes.items() if other != name}
            fewer = SharedMetrics(self.task, shapes, self.inputs)
            results = {metric: fewer.compute(metric, values) for metric, values in packed.items()}
            if all(math.isfinite(expected[metric]) and is_same(results[metric], expected[metric]) for metric in packed):
                self.shapes = shapes

    def size(self, metric: str) -> int:
        return sum(math.prod(self.shapes[name]) + 1 for name in self.inputs[metric]) or 2

    def pack(self, metric: str, totals: MetricTotals, examples: int) -> list[float]:
        """Return what a site with these totals over this many validation ``examples`` sends for ``metric``."""
        expected = totals.summary()[metric]
        if not self.inputs[metric]:
            weight = float(totals.counts.get(metric, examples))
            return [0.0, 0.0] if math.isnan(expected) else [expected * weight, weight]
        values = torch.cat(self._views(metric, totals)).tolist()
        if not is_same(self.compute(metric, values), expected):
            raise TaskError(
                f"The server cannot compute the metric {metric!r} from the sums {self.inputs[metric]}. Return all of "
                "its inputs from evaluate as one tensor with that name, or remove it from share_metrics."
            )
        return values

    def compute(self, metric: str, values: list[float]) -> float:
        """Return the metric, given the sum of the sites' results of ``pack``."""
        if not self.inputs[metric] or type(self.task).summarise is Task.summarise:
            return values[0] / values[1] if values[1] else math.nan
        # Random numbers stand in for the sums that stay at the sites, or else NaN, which math.sqrt accepts.
        totals = _random_totals(self.task, self.shapes)
        views = self._views(metric, totals)
        for _ in range(2):
            torch._foreach_copy_(views, totals.flat.new_tensor(values).split([len(view) for view in views]))
            if summary := _try_summary(totals):
                break
            totals.flat.fill_(math.nan)
        return summary.get(metric, math.nan)

    def _views(self, metric: str, totals: MetricTotals) -> list[torch.Tensor]:
        return [part[name].view(-1) for name in self.inputs[metric] for part in (totals.sums, totals.counts)]

    def terms(self, request: Evaluate, roster: Mapping[str, ec.EllipticCurvePublicKey], threshold: int) -> Terms:
        """Return the terms of a secure evaluation, which bind the masks to the model and the metrics."""
        context = bytes.fromhex(hex_digest(encode((request.tensors, request.sites, request.metrics))))
        layout = RingLayout(2 * sum(map(self.size, request.metrics)), 0)
        return Terms(roster, max(threshold, len(roster) // 2 + 1), layout, context)


def to_ring(values: list[float]) -> RingVector | None:
    """Encode values for a secure sum. Return None if one is too large or not finite."""
    if not (np.abs(values) < LIMB).all():
        return None
    fractions, integers = np.modf(values)
    limbs = np.concatenate([integers, np.rint(fractions * LIMB)]).astype("<i8")
    return RingVector(RingLayout(len(limbs), 0), limbs.tobytes())


def from_ring(vector: RingVector) -> list[float]:
    integers, fractions = vector.wide.view("<i8").reshape(2, -1)
    return list(map(float, integers + fractions / LIMB))


def _random_totals(task: Task, shapes: Shapes, seed: int = 0) -> MetricTotals:
    """Return totals with means from 0.1 to 0.3. They are valid as rates, and as moments they have a variance."""
    totals = MetricTotals(task, shapes)
    totals.flat.random_(100_000, 300_000, generator=torch.Generator().manual_seed(seed))
    totals.flat[-len(shapes) :] = 1_000_000  # the counts
    return totals


def _try_summary(totals: MetricTotals) -> dict[str, float]:
    try:
        return totals.summary()
    except Exception:  # summarise may reject made-up totals, or need an attribute that data() sets
        return {}


def _changed(before: Mapping[str, float], after: Mapping[str, float], metrics: Collection[str]) -> set[str]:
    return {name for name in metrics if not is_same(before.get(name, math.nan), after.get(name, math.nan))}
