"""Evaluation of a split model."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from weft.engine.evaluation.metrics import MetricSums
from weft.engine.evaluation.validation import Part, Validation, ValidationSet
from weft.engine.inspection.rng_state import preserve_host_rng
from weft.engine.step.exchange import WorkerModel
from weft.engine.step.forward_backward import Precision
from weft.errors import Incompatible, WeftError
from weft.machine.out_of_memory import in_phase, is_out_of_memory
from weft.patterns.model_parallel.axis import Axis, nested
from weft.patterns.model_parallel.dtensors import full_tensor
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.pipeline.axis import PipelineAxis
from weft.utils.tracebacks import one_line


class SplitValidation(Validation):
    needs_filler = True

    def __init__(
        self,
        worker: WorkerModel,
        dataset: Any,
        precision: Precision,
        num_microbatches: int,
        position: MeshPosition,
        axes: Sequence[Axis],
        pipeline: PipelineAxis | None,
    ) -> None:
        super().__init__(worker, dataset, precision, num_microbatches)
        self.position = position
        self.axes = axes
        #: The pipeline, if the batches pass through its stages.
        self.stages = pipeline if pipeline is not None and not pipeline.facts.why_not_staged else None

    def run(self) -> dict[str, float]:
        with nested(axis.computing() for axis in self.axes):
            return super().run()

    def draw(self) -> None:
        """Do nothing, because no worker holds the model that a picture needs."""

    @preserve_host_rng()
    def check(self) -> None:
        """Evaluate one batch of each set on the split model, so that a failure does not wait for the last step."""
        if self.ctx.facts.task.evaluates_with_state:  # the batch would remain in a running metric
            return
        for data in self.sets:
            self._check_set(data)

    @in_phase("validation")
    def _check_set(self, data: ValidationSet) -> None:
        with nested(axis.computing() for axis in self.axes), self.evaluation_mode():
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
        if self.stages is None or self.worker.batch_group.gathers:
            yield from super().evaluate_batches(batches, part)
            return
        with nested(axis.evaluating() for axis in self.axes):
            yield from map(self._reported, self.stages.evaluate_in_stages(batches, part.num_batches, self.precision))
        next(batches, None)  # lets the loaders finish

    def evaluate_batch(self, batch: Any) -> MetricSums:
        with nested(axis.evaluating() for axis in self.axes):
            if self.stages is None:
                parts = super().evaluate_batch(batch)
            else:
                (parts,) = list(self.stages.evaluate_in_stages(iter([batch]), 1, self.precision)) or [{}]
        return self._reported(parts)

    def _reported(self, parts: MetricSums) -> MetricSums:
        gathered = {
            name: (full_tensor(part[0]), part[1]) if isinstance(part, tuple) else part for name, part in parts.items()
        }
        return gathered if self.position.reports else {}  # count each local batch only once
