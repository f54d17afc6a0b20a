"""The forward and backward passes of a model whose stages are on different workers."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from weft.data.partition import Indices
from weft.data.seeding import key_int
from weft.engine.step.exchange import WorkerModel
from weft.engine.step.forward_backward import LocalLoss, Precision
from weft.engine.step.training_data import TrainingData
from weft.patterns.model_parallel.axis import Axis, nested
from weft.patterns.model_parallel.dtensors import full_tensor
from weft.patterns.model_parallel.passes import SplitPasses
from weft.patterns.model_parallel.pipeline.axis import PipelineAxis
from weft.patterns.model_parallel.pipeline.executor import SeededCall
from weft.patterns.model_parallel.pipeline.step_start import StepStart


class PipelinePasses(SplitPasses):
    """The passes in the order of the pipeline's schedule, with the hooks of all ``axes`` around each stage."""

    hides_draws = True

    def __init__(self, worker: WorkerModel, precision: Precision, pipeline: PipelineAxis, axes: Sequence[Axis]) -> None:
        super().__init__(worker, precision, pipeline.position, axes)
        self.pipeline = pipeline
        self.written_parameters = pipeline.executor.writes.written

    def run(self, data: TrainingData, indices: Indices) -> LocalLoss:
        worker = self.worker

        # Load all micro-batches first, because the schedule interleaves them.
        loaded = self.load_all(data, data.microbatches(indices))
        batches = [batch for batch, _ in loaded]
        weights = [weight for _, weight in loaded]

        # If a stage lacks something for one of them, start over. The result then does not depend on earlier steps.
        seed = key_int(worker.seed, "step", data.local_batch, worker.step) >> 1
        self.is_divided = data.num_local_batches > 1 or len(batches) > 1
        with nested(axis.training() for axis in self.axes):
            start = StepStart(worker)
            while (losses := self._run_schedule(batches, weights, seed)) is None:
                start.restore()
                self.pipeline.meet_needs()
            self.pipeline.check_frozen()
            for (loss, _), batch in zip(losses, batches, strict=True):
                if not math.isfinite(loss):
                    self.check_inputs(data, loss, batch)

        self.pipeline.shared.sum_gradients()
        if self.pipeline.shared.has_loans:
            start.return_buffers(self.position)
        self.check_overflow()
        return LocalLoss(sum(loss * weight for loss, weight in losses), sum(weight for _, weight in losses))

    def _run_schedule(
        self, batches: Sequence[Any], weights: Sequence[float], seed: int
    ) -> list[tuple[float, float]] | None:
        """Return the loss and the weight of each micro-batch, or None after a surprise."""
        executor = self.pipeline.executor
        size = self.pipeline.facts.microbatches
        losses = []
        with self.worker.timer.phase("pipeline"), self.pipeline.shared.borrowing():
            for start in range(0, len(batches), size):  # micro_tokens may make more than the schedule has
                some = executor.step(
                    self,
                    batches[start : start + size],
                    weights=weights[start : start + size],
                    seed=seed + start * executor.program.chunks * executor.num_items,
                    is_last=start + size >= len(batches),
                )
                if some is None:
                    return None
                losses += some
        return losses

    def _trial_forward(self, batch: Any, seed: int) -> Tensor | None:
        @torch.enable_grad()
        def loss() -> Tensor:
            return self.task_loss(batch)

        results = self.pipeline.run_calls(iter([SeededCall(loss, seed)]), 1)
        return full_tensor(results[0]) if results else None
