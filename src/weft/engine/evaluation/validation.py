"""Evaluation of a worker's model on its part of the validation sets."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from weft.data.partition import Indices
from weft.data.sampler import part_of
from weft.data.seeding import key_int
from weft.engine.context import Context
from weft.engine.evaluation.metrics import MetricSums, MetricTotals, evaluate_batch, evaluating
from weft.engine.evaluation.pictures import emit_picture
from weft.engine.feed.batches import SPARE_BATCH_SIZE
from weft.engine.feed.data_feed import report_once
from weft.engine.feed.loading.keyed_batches import make_batch_loader
from weft.engine.feed.loading.loaders import Loaders
from weft.engine.feed.validation_sets import (
    index_key,
    open_shards,
    sets_of,
)
from weft.engine.inspection.rng_state import preserve_host_rng, seed_torch
from weft.engine.metric_goals import by_set, qualified
from weft.engine.model.running_buffers import discard_writes
from weft.engine.step.exchange import WorkerModel
from weft.engine.step.forward_backward import Precision
from weft.engine.step.loss_weigher import LossWeigher
from weft.engine.step_options import validation_batch_size
from weft.errors import TaskError
from weft.machine.out_of_memory import in_phase
from weft.task_support.loss_sums import summing_losses_with


class Part(NamedTuple):
    """One rank's batches of a validation set, as functions of their number, because the set may be huge."""

    num_batches: int
    examples: Callable[[int], range]
    filler: Callable[[int], range]  # what to load for a batch without examples

    def to_load(self, number: int) -> Indices:
        indices = self.examples(number) or self.filler(number)
        return np.arange(indices.start, indices.stop, indices.step)


class ValidationSet:
    """One validation set and its loaders. ``name`` is empty if the task returns a single dataset."""

    def __init__(self, ctx: Context, name: str, dataset: Any) -> None:
        self.name = name
        self.size = len(dataset)
        largest = max(ctx.facts.findings.least_examples, ctx.config.eval_batch or SPARE_BATCH_SIZE)
        self.filler_size = min(SPARE_BATCH_SIZE, self.size, largest)
        self.is_in_files = index_key(name) in ctx.facts.data.indexes
        self.batches = make_batch_loader(dataset, ctx, "validation")
        self.loaders = Loaders(ctx, "validation", validation=dataset, collate=ctx.task.collate)

    def filler_indices(self) -> Indices:
        return np.arange(self.filler_size)

    def select(self, count: int, part: int, num_parts: int) -> range:
        """Return one part of ``count`` examples or batches. Files are read in order, so their parts are contiguous."""
        if self.is_in_files:
            return range(count * part // num_parts, count * (part + 1) // num_parts)
        return range(part, count, num_parts)

    def load(self, part: Part) -> Iterator[Any]:
        """Yield the batches, which loader processes prepare if that is faster."""
        batches = self.batches
        numbers = range(part.num_batches)
        if batches.tensors is not None or len(numbers) == 1:
            yield from map(batches, map(part.to_load, numbers))
            return

        def upcoming(is_own: Callable[[int], bool]) -> Iterator[tuple[int, Callable[[], Any]]]:
            return ((later, partial(batches.load, part.to_load(later))) for later in numbers[number:] if is_own(later))

        loaders = self.loaders
        loaders.lanes = len(numbers)
        loaders.begin_measurement()
        for number in numbers:
            indices = part.to_load(number)
            loaders.step()
            loaded = loaders.take(number, number, partial(batches.load, indices), upcoming)
            yield batches(indices, loaded)


class Validation:
    """Computes the validation metrics. The workers divide each validation set as they divide a global batch.

    Args:
        dataset: One dataset, a dict of named ones, or None.
        num_microbatches: The number of micro-batches in a local batch, from which the batch size follows.

    Attributes:
        batches: Loads from the first set, or from an empty one if there is none.
    """

    #: Whether all ranks must evaluate the same number of batches.
    needs_filler = False

    def __init__(self, worker: WorkerModel, dataset: Any, precision: Precision, num_microbatches: int) -> None:
        ctx = worker.ctx
        self.worker = worker
        self.ctx = ctx
        self.precision = precision
        self.dataset = open_shards(dataset, ctx.facts.data.indexes, partial(report_once, ctx))
        datasets = sets_of(self.dataset)
        names = by_set(ctx.facts.task.sums)  # in the same order on all ranks
        if names.keys() != datasets.keys():
            raise TaskError(
                f"{type(ctx.task).__name__}.data returned the validation sets {list(datasets)} on rank {ctx.rank}, but "
                f"{list(names)} before training. Return the same sets in every process."
            )
        self.sets = [ValidationSet(ctx, name, datasets[name]) for name in names]
        self.batches = self.sets[0].batches if self.sets else make_batch_loader((), ctx, "validation")

        self._part, self._num_parts = self.own_part()
        microbatch_size = math.ceil(ctx.config.batch / self._num_parts / num_microbatches)
        batch_size = validation_batch_size(ctx.config.fixed_eval_batch, microbatch_size)
        self._batch_size = max(ctx.facts.findings.least_examples, batch_size)

    def own_part(self) -> tuple[int, int]:
        """Return which part of the validation set this rank evaluates, and the number of parts."""
        ctx = self.ctx
        workload = ctx.pattern.workload
        return workload.local_batch_of(ctx.rank, ctx.world), workload.num_local_batches(ctx.world)

    @preserve_host_rng()
    def run(self) -> dict[str, float]:
        """Return the validation metrics. All ranks call this together and get the same values."""
        link = self.worker.link
        link.barrier()  # let rank 0 finish saving before the task's evaluation can raise
        metrics: dict[str, float] = {}
        shapes = by_set(self.ctx.facts.task.sums)
        if not self.sets:
            self.draw()
        for data in self.sets:
            totals = MetricTotals(self.ctx.task, qualified(data.name, shapes[data.name]))
            self._evaluate_set(data, self._part, self._num_parts, totals)
            totals.join(link, self.ctx.device)
            if data is self.sets[-1]:
                self.draw()  # a picture may show state that summarise clears
            for name, value in totals.summary().items():
                metrics.setdefault(name, value)  # "loss" is the first set's
        return metrics

    def check(self) -> None:
        """Check early that evaluation works. All ranks call this after their first step."""

    @property
    def _switched_optimizer(self) -> Any:
        return self.worker.optimizer if self.ctx.pattern.capabilities.supports_optimizer_modes else None

    def draw(self) -> None:
        """Emit the task's picture for the report."""
        if self.ctx.rank == 0:
            emit_picture(self.ctx, self.ctx.task, self.worker.model, self._switched_optimizer)

    @in_phase("validation")
    def evaluate_part(self, part: int, num_parts: int) -> MetricTotals:
        """Split each validation set into ``num_parts`` parts, and return the metric totals of one of them."""
        totals = MetricTotals(self.ctx.task, self.ctx.facts.task.sums)
        for data in self.sets:
            self._evaluate_set(data, part, num_parts, totals)
        return totals

    def _evaluate_set(self, data: ValidationSet, part: int, num_parts: int, totals: MetricTotals) -> None:
        if self.ctx.facts.global_batch.gathers:
            local_part = self._divide_global_batches(data, part, num_parts)
        elif self.ctx.config.fixes_validation_batches:
            local_part = self._assign_whole_batches(data, part, num_parts)
        else:
            local_part = self._divide(data, part, num_parts)
        with self.evaluation_mode(), contextlib.closing(data.loaders):
            for number, sums in enumerate(self.evaluate_batches(data.load(local_part), local_part)):
                if local_part.examples(number) and sums:  # only one rank of a split model has results
                    totals.add(sums, data.name, local_part.to_load(number))

    def evaluate_batches(self, batches: Iterator[Any], part: Part) -> Iterator[MetricSums]:
        """Yield the results of the ``batches`` of ``part``, in order."""
        group = self.worker.batch_group
        for number, batch in enumerate(batches):
            has_examples = bool(part.examples(number))
            with self.precision(), group.computing(has_examples) if group.gathers else contextlib.nullcontext():
                sums = self.evaluate_batch(batch)
            yield sums

    def evaluate_batch(self, batch: Any) -> MetricSums:
        return evaluate_batch(self.ctx.task, self.worker.model, batch)

    @contextlib.contextmanager
    def evaluation_mode(self) -> Iterator[None]:
        """Switch to eval mode with the same seed on all ranks, and discard any writes to running buffers."""
        ctx = self.ctx
        worker = self.worker
        seed_torch(key_int(worker.seed, "evaluate"))
        weigher = LossWeigher(ctx.task, ctx.facts.findings.weighting)
        with (
            worker.evaluating(),
            summing_losses_with(partial(weigher.loss_sums, ctx.config.batch)),
            discard_writes(worker.buffers.running_places),
            evaluating(worker.model, ctx.facts.task.evaluates_with_gradients, self._switched_optimizer),
        ):
            yield

    def _divide_global_batches(self, data: ValidationSet, part: int, num_parts: int) -> Part:
        """Return one part of each global batch.

        With ``weft.gather``, the metrics depend on these batches, so they are the same for any number of workers.
        """
        size = self.ctx.config.batch

        def global_batch(number: int) -> range:
            return range(data.size)[number * size : (number + 1) * size]

        def examples(number: int) -> range:
            batch = global_batch(number)
            begin, end = part_of(len(batch), range(num_parts + 1), part)
            return batch[begin:end]

        return Part(math.ceil(data.size / size), examples, lambda number: global_batch(number)[:SPARE_BATCH_SIZE])

    def _assign_whole_batches(self, data: ValidationSet, part: int, num_parts: int) -> Part:
        """Return some of the batches that a single worker would evaluate, followed by fillers if they are needed.

        A loss that compares examples depends on these batches, so they are the same for any number of workers.
        """
        count, examples_of = self._in_batches(range(data.size))
        numbers = data.select(count, part, num_parts)

        def examples(number: int) -> range:
            return examples_of(numbers[number]) if number < len(numbers) else range(0)

        num_batches = math.ceil(count / num_parts) if self.needs_filler else len(numbers)
        return Part(num_batches, examples, lambda _: range(data.filler_size))

    def _divide(self, data: ValidationSet, part: int, num_parts: int) -> Part:
        """Return the batches of one part, followed by fillers if all ranks need the same number."""
        # BatchNorm without running statistics needs them in eval mode too.
        min_batch = self.ctx.facts.findings.least_examples
        num_parts = min(num_parts, max(1, data.size // min_batch))
        indices = data.select(data.size, part, num_parts) if part < num_parts else range(0)
        num_batches, examples = self._in_batches(indices)
        if self.needs_filler:
            longest_part = math.ceil(data.size / num_parts)
            num_batches = math.ceil(longest_part / self._batch_size)
        return Part(num_batches, examples, lambda _: range(data.filler_size))

    def _in_batches(self, indices: range) -> tuple[int, Callable[[int], range]]:
        """Return the number of batches in ``indices``, and a function that returns the examples of each."""
        # A remainder that is too small stays in the last batch.
        end = len(indices) - self.ctx.facts.findings.least_examples + 1
        starts = range(0, end, self._batch_size) or range(min(1, len(indices)))

        def examples(number: int) -> range:
            if number >= len(starts):
                return range(0)
            rest = indices[starts[number] :]
            return rest if number == len(starts) - 1 else rest[: self._batch_size]

        return len(starts), examples
