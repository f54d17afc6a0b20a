"""The passes with which a worker repeats a check of its loss, on examples of the coming step."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

from weft.comm.link import uncounted
from weft.data.partition import Indices
from weft.engine.checks.check_errors import describe_error
from weft.engine.checks.divided_loss import LossComparison
from weft.engine.checks.fetched_examples import Examples
from weft.engine.checks.split_loss import why_not_repeatable
from weft.engine.feed.batches import count_examples
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.model.activation_memory import discarding_activations
from weft.engine.model.precision import full_precision
from weft.engine.step.forward_backward import ForwardBackward
from weft.engine.step.grouped_data import reduced
from weft.engine.step.loss_weigher import LossWeigher
from weft.engine.step.training_data import TrainingData
from weft.engine.tolerances import least_precise
from weft.resilience.task_faults import sparing_check


class RecheckPasses:
    """Loads batches and compares their losses, and leaves no trace in the data or the model."""

    def __init__(self, passes: ForwardBackward, data: TrainingData, datasets: DatasetState) -> None:
        self.passes = passes
        self.data = data
        self.datasets = datasets
        self.worker = passes.worker
        self.ctx = passes.worker.ctx

    @property
    def is_joint(self) -> bool:
        """Whether several ranks run each pass together."""
        return self.ctx.pattern.capabilities.splits_model or self.worker.lockstep_link.world > 1

    def largest(self, value: float) -> float:
        """Return the maximum of ``value`` over those ranks."""
        return reduced(self.worker.lockstep_link, value, "max")

    def why_unfair(self) -> str:
        """Return why no comparison is possible, or ""."""
        if self.ctx.facts.loading.unsaved or self.data.shared.is_sending:
            return "Loading the same examples twice gives different values."
        return why_not_repeatable(self.ctx)

    def load(self, indices: Indices, build: Callable[[Examples], list[Any]]) -> tuple[list[Any], str]:
        """Return the batches that ``build`` makes from the examples at ``indices``, or none and the error."""
        feed = self.data.feed
        try:
            with self.datasets.preserved(self.ctx.facts.loading.counters):
                return build(Examples(feed.batches, indices, feed.examples(indices))), ""
        except Exception as error:
            return [], describe_error(error)

    @contextmanager
    def trying(self, computes_gradients: bool) -> Iterator[None]:
        """Provide the context for ``compare``. It saves no activations unless the loss computes gradients itself."""
        ctx = self.ctx
        links = [ctx.link, *ctx.groups.values()] if ctx.pattern.capabilities.splits_model else []
        with (
            uncounted(self.worker.lockstep_link, *links),
            self.passes.trying(),
            sparing_check(),
            full_precision(),
            nullcontext() if computes_gradients else discarding_activations(),
        ):
            yield

    def compare(self, batches: list[Any], dtype: str) -> LossComparison:
        """Compare the last of ``batches`` with the others. ``dtype`` is the least precise one without autocast."""

        task = self.ctx.task
        weigher = LossWeigher(task, self.ctx.facts.findings.weighting)

        def loss_of(batch: Any, seed: int) -> tuple[float, float]:
            weight = count_examples(task, batch)
            loss, correction = weigher.run(partial(self.passes.trial_forward, batch, seed), batch)
            value = math.nan if loss is None else float(loss.detach())
            return value * correction.loss, weight * float(correction.weight)

        dtype = least_precise(["float32", dtype, self.ctx.pattern.step_options.autocast_dtype])
        return LossComparison(task, batches, loss_of, dtype, self.largest)
