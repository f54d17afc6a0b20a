"""Counts the examples that a script's worker processes, and decides how a batch is split."""

from __future__ import annotations

from collections.abc import Callable

import torch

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
        self.training_batches = 0  # includes batches that are known only from run.weigh
        self._seen = 0.0  # examples attributed to this worker in the pass
        self._duplicated = 0  # examples in the pass that every worker processed
        self._reduces_batches = False  # the script has called run.gather or run.mean within the pass

    @property
    def examples(self) -> float:
        """This worker's default weight in ``run.mean``.

        This is the count passed to ``run.weigh``, if any. Otherwise, it is the size of the current local batch, or the
        number of examples in the last pass once the loop has ended.
        """
        if self.explicit_count is not None:
            return self.explicit_count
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
        self._duplicated = 0
        self._reduces_batches = False

    def begin_batch(self, share: LocalBatch) -> None:
        self.share = share
        self.explicit_count = None
        self._seen += share.examples
        if share.copies > 1:
            self._duplicated += share.total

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

    def share_rule(self, batch_size: int | None) -> Callable[[int], LocalBatch]:
        """Return a function that maps the size of a global batch to this worker's part of it.

        If a batch is too small to split, every worker gets all of it. Each worker needs at least one example. During
        training, or if the script gathers or averages results per batch, it needs two, because BatchNorm and
        ``.squeeze()`` mishandle a batch of one. That higher minimum applies only if ``batch_size`` allows it.
        """
        link = self.setup.link
        is_training = not is_evaluating()
        allows_two = not batch_size or batch_size >= 2 * link.world

        def share_of(total: int) -> LocalBatch:
            needs_two = is_training or self._reduces_batches
            least = 2 if allows_two and needs_two else 1
            return LocalBatch.of(total, link.rank, link.world, least)

        return share_of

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

    def warn_of_copies(self) -> None:
        """Warn if a total over the pass counts some examples once per worker."""
        if self._duplicated:
            self.setup.recorder.warn(
                f"A batch of size {self._duplicated} was too small to split, so every worker "
                "processed all of it. The gradients are correct, but run.sum counts that batch once per worker, and "
                "so does a run.gather call after the loop. Use run.mean, or call run.gather for each batch.",
                about="copies",
            )
