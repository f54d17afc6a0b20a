"""Counts the examples that a script's worker processes, and decides how a batch is split."""

from __future__ import annotations

import contextlib

import torch
from torch import Tensor

from weft.engine.model.label_means import LabelMean, label_mean_nodes, label_mean_of
from weft.scripts.attached.local_batches import LocalBatch
from weft.scripts.attached.training_setup import Setup


def is_evaluating() -> bool:
    return not torch.is_grad_enabled()


class BatchAccounting:
    """This worker's part of the current batch, and of the latest pass over a loader."""

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.share: LocalBatch | None = None  # the current local batch
        self.explicit_count: float | None = None  # the count passed to run.weigh
        self.label_mean: LabelMean | None = None  # the one that the loss of the current batch has, after backward
        self.training_batches = 0  # includes batches that are known only from run.weigh
        self._seen = 0.0  # examples attributed to this worker in the pass
        self._rows = 0  # examples that this worker has processed in the pass
        self._copied: list[int] = []  # the positions among them of those that every worker processed
        self._reduces_batches = False  # the script has called run.gather or run.mean within the pass
        self._has_summed = True  # the script has called run.sum in the current batch, or no batch has begun
        self._sums_batches = True  # the same for the previous batch

    def weight_of(self, value: object) -> float:
        """Return this worker's default weight in ``run.mean(value)``.

        This is the count passed to ``run.weigh``, if any, or else the loss's number of labels. Otherwise, it is the
        size of the current local batch, or the number of examples in the last pass once the loop has ended.
        """
        if self.explicit_count is not None:
            return self.explicit_count
        mean = self.label_mean
        if isinstance(value, Tensor) and value.requires_grad:
            with contextlib.suppress(RuntimeError, ValueError):  # backward has freed the graph, or it has no such mean
                (mean,) = map(label_mean_of, label_mean_nodes(value))
        elif mean is not None and mean.class_weights is not None:
            mean = None  # class weights apply to the loss, but not to other metrics such as the accuracy
        if mean is not None and self.share is not None:
            return float(mean.denominator())
        if self.share is not None:
            return self.share.examples
        return self._seen

    @property
    def batch_number(self) -> int | None:
        """The number of the current training batch, or None if the script is not working on a local batch."""
        if self.share is None and self.explicit_count is None:
            return None
        return self.training_batches

    def begin_pass(self) -> None:
        self._seen = 0.0
        self._rows = 0
        self._copied = []
        self._reduces_batches = False
        self._has_summed = True

    def begin_batch(self, share: LocalBatch) -> None:
        self.share = share
        self.explicit_count = None
        self.label_mean = None
        self._seen += share.examples
        if share.copies > 1:
            self._copied += range(self._rows, self._rows + share.total)
        self._rows += share.stop - share.start
        self._sums_batches = self._has_summed
        self._has_summed = False

    def count_training_batch(self) -> int:
        """Count a batch that the script trains on, and return its number, starting at 1."""
        self.training_batches += 1
        return self.training_batches

    def weigh(self, count: float) -> None:
        self.explicit_count = count

    def note_reduction(self) -> None:
        self._reduces_batches = True

    def leave_pass(self) -> None:
        self.share = None
        self.explicit_count = None
        self.label_mean = None

    def share_of(self, total: int) -> LocalBatch:
        """Return this worker's part of a global batch of ``total`` examples."""
        return LocalBatch.of(total, self.setup.link.rank, self.setup.link.world)

    def may_regroup(self, examples: int) -> bool:
        """Return True if examples may be moved into a last evaluation batch that is too small to split.

        This is allowed, with a warning, unless the script calls ``run.gather`` or ``run.mean`` inside the loop.
        ``examples`` is the size of the last batch.
        """
        if self._reduces_batches:
            return False
        plural = "" if examples == 1 else "s"
        self.setup.recorder.warn(
            f"The last evaluation batch has only {examples} example{plural}, too few to split "
            "across the workers, so Weft regroups the last two batches by moving examples into the last one. "
            "Totals are unchanged, but per-batch metrics differ from those of a single process. To keep the "
            "original batches, do not pass this loader to run.prepare."
        )
        return True

    def counts_in_sum(self) -> bool:
        """Record a ``run.sum`` call, and return False if this worker's value only repeats that of worker 0."""
        self._has_summed = True
        if self.share is not None and self._sums_batches:  # the value belongs to this batch alone
            return self.share.copies == 1 or self.setup.link.rank == 0
        self._warn_of_copies()
        return True

    def without_copies(self, rows: Tensor) -> Tensor:
        """Drop the rows that worker 0 has too, if ``rows`` has one for each example of the pass."""
        if len(rows) != self._rows:
            self._warn_of_copies()
        elif self._copied and self.setup.link.rank:
            is_own = torch.ones(len(rows), dtype=torch.bool)
            is_own[self._copied] = False
            return rows[is_own]
        return rows

    def _warn_of_copies(self) -> None:
        if self._copied:
            self.setup.recorder.warn(
                "A batch had fewer examples than there are workers, so every worker processed all of it. The gradients "
                "are correct, but a total over the loop counts that batch once per worker. Call run.sum or run.gather "
                "in each batch instead, as in total += run.sum(value).",
                about="copies",
            )
