"""Evaluation of a split model."""

from __future__ import annotations

from typing import Any

import torch

from weft.engine.evaluation.metrics import MetricSums, validate_sums
from weft.engine.evaluation.validation import Validation, ValidationSet
from weft.engine.inspection.rng_state import preserve_host_rng
from weft.errors import Incompatible, WeftError
from weft.machine.out_of_memory import in_phase, is_out_of_memory
from weft.patterns.model_parallel.device_mesh import SHARDED
from weft.patterns.model_parallel.dtensors import full_tensor
from weft.patterns.model_parallel.pipeline.executor import PipelineExecutor
from weft.patterns.model_parallel.replica.borrowed_parameters import BorrowedParameters
from weft.patterns.model_parallel.replica.fsdp_evaluation import GatherOnDemand
from weft.patterns.model_parallel.replica.mesh_position import MeshPosition
from weft.patterns.model_parallel.replica.passes import tensor_parallel
from weft.utils.tracebacks import one_line


class SplitValidation(Validation):
    needs_filler = True

    def __init__(self, position: MeshPosition, pipeline: PipelineExecutor | None, *args: Any) -> None:
        super().__init__(*args)
        self.position = position
        self.pipeline = pipeline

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

    def evaluate_batch(self, batch: Any) -> MetricSums:
        if self.position.layout.sharded > 1:
            gathers = GatherOnDemand(self.worker.model, self.position.link_on(SHARDED))
            with gathers.serving(self.ctx.facts.sharding.evaluates_outside_blocks):
                parts = super().evaluate_batch(batch)
        elif self.pipeline is None:
            parts = super().evaluate_batch(batch)
        else:
            parts = self._evaluate_in_stages(self.pipeline, batch)
        gathered = {
            name: (full_tensor(part[0]), part[1]) if isinstance(part, tuple) else part for name, part in parts.items()
        }
        return gathered if self.position.reports else {}  # count each local batch only once

    def _evaluate_in_stages(self, pipeline: PipelineExecutor, batch: Any) -> MetricSums:
        """Evaluate ``batch`` through the pipeline.

        The worker with the last stage returns each metric's sum and count. The other workers return an empty dict.
        """
        task = self.ctx.task
        model = self.worker.model
        facts = self.ctx.facts.pipeline
        assert facts is not None
        if facts.why_not_staged:
            with BorrowedParameters(model, self.position):
                return super().evaluate_batch(batch)
        seed = int(torch.randint(1 << 62, ()))  # one seed per batch, the same on all stages
        parts = pipeline.evaluate(lambda: task.evaluate(model, batch), seed)
        loss = None
        if facts.loss_aside:
            loss = pipeline.evaluate(lambda: task.loss(model, batch), seed)
        if parts is None:
            return {}
        return validate_sums(task, batch, parts, lambda: loss)
