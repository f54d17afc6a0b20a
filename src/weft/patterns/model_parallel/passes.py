"""The forward and backward passes of a split model."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, cast

from torch import Tensor

from weft.data.partition import Indices
from weft.engine.step.exchange import WorkerModel
from weft.engine.step.forward_backward import ForwardBackward, LocalLoss, Precision
from weft.engine.step.training_data import TrainingData
from weft.patterns.model_parallel.axis import Axis, chained, nested
from weft.patterns.model_parallel.dtensors import full_tensor
from weft.patterns.model_parallel.mesh_position import MeshPosition


class SplitPasses(ForwardBackward):
    """The passes of one micro-batch after the other, with the hooks of the ``axes``."""

    has_local_gradients = False

    def __init__(self, worker: WorkerModel, precision: Precision, position: MeshPosition, axes: Sequence[Axis]) -> None:
        super().__init__(worker, precision)
        self.position = position
        self.axes = axes
        self._has_examples = True  # of the latest micro-batch
        self.task_loss = chained([axis.loss for axis in axes], super().loss)

    def run(self, data: TrainingData, indices: Indices) -> LocalLoss:
        with nested(axis.training() for axis in self.axes):
            return super().run(data, indices)

    def _forward(self, batch: Any, weight: float, has_rows: bool) -> Tensor:
        self._has_examples = has_rows
        for axis in self.axes:
            axis.before_forward()
        return super()._forward(batch, weight, has_rows)

    def loss(self, batch: Any) -> Tensor:
        return cast(Tensor, full_tensor(self.task_loss(batch)))

    def backward(self, loss: Tensor, scale: Tensor | float, is_final: bool) -> None:
        with nested(axis.backward(is_final, self._has_examples) for axis in self.axes):
            super().backward(loss, scale, is_final)

    def step_context(self) -> AbstractContextManager[Any]:
        return nested(axis.computing() for axis in self.axes)

    def trial_forward(self, batch: Any, seed: int) -> Tensor | None:
        loss = self._trial_forward(batch, seed)
        for axis in self.axes:
            axis.after_trial()
        return loss if self.position.reports else None

    def _trial_forward(self, batch: Any, seed: int) -> Tensor | None:
        return self.loss(batch)
