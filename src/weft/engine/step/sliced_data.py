"""The local batches of a task with a random ``collate``, after Weft has divided them to fit in memory."""

from __future__ import annotations

from typing import Any

import numpy as np

from weft.data.partition import Indices
from weft.engine.feed.batches import count_examples, has_rows
from weft.engine.step.training_data import TrainingData


class SlicedTrainingData(TrainingData):
    """Collates each local batch once, and cuts its rows into micro-batches.

    The examples then get the same masks or mixup partners as in a run with enough memory.
    """

    def split(self, indices: Indices) -> list[Indices]:
        return [indices]

    def microbatches(self, indices: Indices) -> list[Indices]:
        parts = super().split(np.arange(len(indices)))
        self._rows: dict[bytes, Indices] = {}
        if len(indices):
            with self._worker.timer.phase("data"):
                self._whole = self.feed.batch(indices)
            if has_rows(self._whole, len(indices)):
                self._rows = {indices[rows].tobytes(): rows for rows in parts}
        return [indices[rows] for rows in parts]

    def _weighted(self, indices: Indices) -> tuple[Any, float]:
        rows = self._rows.get(indices.tobytes())
        if rows is None:
            return super()._weighted(indices)
        batch = self.feed.batches.rows_of(self._whole, rows)
        return batch, count_examples(self._ctx.task, batch)
