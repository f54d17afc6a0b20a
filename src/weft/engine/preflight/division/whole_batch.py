"""Compares the loss of a real local batch with those of its micro-batches.

A few examples do not show a term that needs a large batch, such as the mean over the 64 hardest examples.
"""

from __future__ import annotations

import math
from functools import cached_property, partial

import numpy as np

from weft.engine.checks.divided_loss import RANDOM, LossComparison, describe_partial, halving_sizes
from weft.engine.checks.fetched_examples import Examples
from weft.engine.preflight.division import causes
from weft.engine.preflight.division.passes import KNOWN_LAYERS, Passes
from weft.engine.preflight.outcome import (
    PASSED,
    RANDOM_COLLATE,
    RANDOM_LOSS,
    Inconclusive,
    Outcome,
    Partial,
    attempt,
    lacks_memory,
)
from weft.engine.preflight.trial_batches import probe_examples
from weft.utils.run_origin import DivisionFacts


class WholeBatchCheck:
    """Runs forward passes without saving their activations, after the comparison of small batches has agreed.

    Args:
        passes: Those of that comparison, which have found the random layers.
        size: The number of examples to compare.
        limit: The size of a micro-batch.

    Attributes:
        examples: The most that have fit in memory.
    """

    def __init__(self, passes: Passes, size: int, limit: int) -> None:
        self.passes = passes
        self.trial = passes.trial
        self.limit = limit
        data = self.trial.batches.data
        available = data.num_train or 0
        if data.first is not None or data.sampled:
            available = self.trial.available
        self.size = min(size, available)
        self.examples = self.size

    def run(self, compared: int) -> Outcome:
        """Compare the largest batch that fits, if it has more than the ``compared`` examples of a small one."""
        outcome: Outcome = PASSED
        for size in halving_sizes(self.examples, smallest=compared + 1):
            outcome = attempt(partial(self._judge, size), is_private=False)
            if not lacks_memory(outcome):
                self.examples = size
                break
        else:
            outcome = PASSED
            self.examples = min(self.size, compared)
        if outcome == PASSED and self.examples < self.size:
            return Partial(describe_partial(self.examples, self.size))
        return outcome

    def facts(self, compared: int) -> DivisionFacts:
        """Describe the largest comparison so far. ``compared`` is the size of a small batch."""
        passes = self.passes
        layers = {type(module).__qualname__ for module in passes.in_eval_mode if not isinstance(module, KNOWN_LAYERS)}
        return DivisionFacts(
            examples=self.examples or compared,
            random_layers=sorted(layers),
            dtype="bfloat16" if passes.operations.has_half_precision else "float32",
            computes_gradients=passes.operations.computes_gradients,
        )

    @cached_property
    def _sample(self) -> Examples:
        """Examples that could form a local batch. The training set may be sorted, and its files are read in order."""
        batches = self.trial.batches
        data = batches.data
        indices = np.arange(self.size)
        if data.first is None and not data.sampled and not data.indexes:
            indices = np.random.default_rng(0).choice(data.num_train or 0, self.size, replace=False)
        examples = probe_examples(data, batches.train, indices)
        return Examples(batches.train, data.sampled[0][indices] if data.sampled else indices, examples)

    def _judge(self, size: int) -> Outcome:
        passes = self.passes
        task = self.trial.task
        num_parts = max(2, math.ceil(size / self.limit))
        batches = self._sample.divided(size, num_parts, is_random=self.trial.loading.is_batch_random)
        if not batches:
            return RANDOM_COLLATE

        dtype = "bfloat16" if passes.operations.has_half_precision and not passes.upcasts else "float32"
        comparison = LossComparison(task, batches, lambda batch, _: passes.run_batch(batch)[:2], dtype)
        error = comparison.confirmed_error()
        if isinstance(error, str):
            return RANDOM_LOSS if error == RANDOM else Inconclusive(error)
        if error <= 1:
            return PASSED
        return causes.in_large_batch(self.trial, comparison.losses.describe(task, size, num_parts))
