"""Evaluation of a split model."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch

from weft.engine.evaluation.metrics import MetricSums, validate_sums
from weft.engine.evaluation.validation import Part, Validation, ValidationSet
from weft.engine.inspection.rng_state import preserve_host_rng
from weft.errors import Incompatible, WeftError
from weft.machine.out_of_memory import in_phase, is_out_of_memory
from weft.patterns.model_parallel.dtensors import full_tensor
from weft.patterns.model_parallel.layout import SHARDED
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.passes import tensor_parallel
from weft.patterns.model_parallel.pipeline.borrowed_parameters import BorrowedParameters
from weft.patterns.model_parallel.pipeline.executor import PipelineExecutor, SeededCall
from weft.patterns.model_parallel.sharding.fsdp_evaluation import GatherOnDemand
from weft.utils.tracebacks import one_line

#: The validation batches that are in a pipeline at once, per worker. More would shrink the bubble, but need memory.
BATCHES_PER_WORKER = 4


class SplitValidation(Validation):
    needs_filler = True

    def __init__(self, position: MeshPosition, pipeline: PipelineExecutor | None, *args: Any) -> None:
        super().__init__(*args)
        self.position = position
        self.pipeline = pipeline
        facts = self.ctx.facts.pipeline
        self.is_staged = pipeline is not None and facts is not None and not facts.why_not_staged

    def run(self) -> dict[str, float]:
        with tensor_parallel(self.position, self.ctx):
            return super().run()

    def draw(self) -> None:
        """Do nothing, because no worker holds the model that a picture needs."""

    @preserve_host_rng()
    def check(self) -> None:
        """Evaluate one batch of each set on the split model, so that a failure does not wait for the last step."""
        if self.ctx.facts.evaluates_with_state:  # the batch would remain in a running metric
            return
        for data in self.sets:
            self._check_set(data)

    @in_phase("validation")
    def _check_set(self, data: ValidationSet) -> None:
        with tensor_parallel(self.position, self.ctx), self.evaluation_mode():
            batch = data.batches(data.filler_indices())
            try:
                with self.precision():
                    self.evaluate_batch(batch)
            except Exception as error:
                if isinstance(error, WeftError) or is_out_of_memory(error):
                    raise
                task_name = type(self.ctx.task).__name__
                raise Incompatible(
                    f"{task_name}.evaluate works on the full model, but fails when the model is split "
                    f"({type(error).__name__}: {one_line(error)}). Compute the metrics from one call of model(...), "
                    "or use another pattern."
                ) from error

    def evaluate_batches(self, batches: Iterator[Any], part: Part) -> Iterator[MetricSums]:
        if not self.is_staged or self.worker.batch_group.gathers:
            yield from super().evaluate_batches(batches, part)
            return
        window = BATCHES_PER_WORKER * self.position.layout.pipeline
        for first in range(0, part.num_batches, window):
            yield from map(self._reported, self._evaluate_in_stages(batches, min(window, part.num_batches - first)))
        next(batches, None)  # lets the loaders finish

    def evaluate_batch(self, batch: Any) -> MetricSums:
        if self.position.layout.sharded > 1:
            gathers = GatherOnDemand(self.worker.model, self.position.link_on(SHARDED))
            with gathers.serving(self.ctx.facts.sharding.evaluates_outside_blocks):
                parts = super().evaluate_batch(batch)
        elif self.pipeline is None:
            parts = super().evaluate_batch(batch)
        elif self.is_staged:
            (parts,) = list(self._evaluate_in_stages(iter([batch]), 1)) or [{}]
        else:
            with BorrowedParameters(self.worker.model, self.position):
                parts = super().evaluate_batch(batch)
        return self._reported(parts)

    def _reported(self, parts: MetricSums) -> MetricSums:
        gathered = {
            name: (full_tensor(part[0]), part[1]) if isinstance(part, tuple) else part for name, part in parts.items()
        }
        return gathered if self.position.reports else {}  # count each local batch only once

    def _evaluate_in_stages(self, batches: Iterator[Any], count: int) -> Iterator[MetricSums]:
        """Evaluate the next ``count`` batches through the pipeline. Only the last stage yields their results."""
        task = self.ctx.task
        facts = self.ctx.facts.pipeline
        assert facts is not None
        assert self.pipeline is not None

        def call(method: Callable[..., Any], batch: Any) -> Any:
            with self.precision():
                return method(self.worker.model, batch)

        methods = [task.evaluate, task.loss] if facts.loss_aside else [task.evaluate]
        loaded = []

        def calls() -> Iterator[SeededCall]:
            for batch in batches:
                loaded.append(batch)
                seed = int(torch.randint(1 << 62, ()))
                yield from (SeededCall(partial(call, method, batch), seed) for method in methods)

        results = self.pipeline.evaluate(calls(), count * len(methods))
        for number, parts in enumerate(results):
            loss = next(results) if facts.loss_aside else None
            yield validate_sums(task, loaded[number], parts, lambda: loss)  # noqa: B023
