"""Evaluation that is distributed across the workers."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from weft.engine.evaluation.metrics import MetricTotals


class DistributedEvaluation:
    """A tracker that assigns parts of the validation set to workers and sums the results in a fixed order."""

    def __init__(self, totals: MetricTotals) -> None:
        self.totals = totals
        self.number = 0  # counts evaluations, to recognize late results of an earlier one
        self.workers: dict[int, int | None] = {}  # the worker of each part, or None if it is unassigned
        self.sums: dict[int, memoryview] = {}  # each part's sums, followed by its collected values

    def begin(self, parts: int) -> None:
        """Start a new evaluation with ``parts`` parts."""
        self.number += 1
        self.workers = dict.fromkeys(range(parts))
        self.sums = {}

    def take(self, worker: int) -> int | None:
        """Assign a part of the validation set to ``worker``. Return the part's index, or None if no part is free.

        A worker gets the part whose index equals its rank, if that part is still free.
        """
        left = [part for part, assignee in self.workers.items() if assignee is None and part not in self.sums]
        if not left:
            return None
        part = worker if worker in left else left[0]
        self.workers[part] = worker
        return part

    def add(self, number: int, part: int, payload: Sequence[memoryview]) -> None:
        """Record a worker's metric sums for one part. Duplicates and results of earlier evaluations are ignored."""
        if number == self.number and part in self.workers:
            self.sums.setdefault(part, payload[0])

    def free(self, worker: int) -> None:
        """Unassign the worker's unfinished parts."""
        for part, assignee in self.workers.items():
            if assignee == worker and part not in self.sums:
                self.workers[part] = None

    def drop(self) -> None:
        """Abandon the current evaluation."""
        self.workers = {}
        self.sums = {}

    @property
    def parts(self) -> int:
        return len(self.workers)

    @property
    def is_done(self) -> bool:
        return len(self.sums) == len(self.workers)

    def metrics(self) -> dict[str, float]:
        """Return the task's metrics. All parts must be finished."""
        flat = self.totals.flat
        payloads = [self.sums[part] for part in sorted(self.sums)]
        sums = [np.frombuffer(payload, np.float64, len(flat)) for payload in payloads]
        flat.copy_(torch.from_numpy(np.sum(sums, axis=0)))
        self.totals.replace_collected(payload[flat.nbytes :] for payload in payloads)
        self.workers = {}
        return self.totals.summary()
