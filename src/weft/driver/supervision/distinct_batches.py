"""Checks that the workers that divide a batch read different examples.

The launcher compares their fingerprints, so no worker waits for another, and asynchronous patterns are covered too.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from collections.abc import Hashable
from typing import Any

from weft.engine.facts import LoadingFacts
from weft.events import Event
from weft.utils.run_origin import Sample
from weft.verification import Check, Verifier

KEPT_REPORTS = 64  # per local batch, which limits how far apart two workers may be
MAX_SEQUENCE = 9
SMALL_BATCH = 4
OWN_COPIES = "Each worker takes its part of a batch from its own copy, so some examples are repeated and others missed."


class DistinctBatches:
    """Compares the "batch" events of one attempt, in constant time per event.

    Args:
        parts: The number of local batches.
        batch: The global batch size.
    """

    def __init__(self, verifier: Verifier, parts: int, batch: int, loading: LoadingFacts) -> None:
        self.verifier = verifier
        self.loading = loading
        self.limit = KEPT_REPORTS * parts

        # Equal batches are normal if the data has few distinct examples. Two workers draw the same n different batches
        # by chance with a probability of about n! / n^2n at most, which must be small for all pairs of workers.
        length = 3 + (parts - 1).bit_length()
        if batch < SMALL_BATCH * parts:
            length += 3
        self.length = min(MAX_SEQUENCE, length)
        self._sequences = defaultdict[int, deque[str]](lambda: deque(maxlen=self.length))  # by process
        self._earliest = OrderedDict[Hashable, dict[str, Any]]()  # the first report with each key
        self._is_decided = False

    def on_event(self, event: Event) -> None:
        if "position" in event.values:
            self._compare_streams(event.values)
        elif "sampled" in event.values:
            self._compare_samplers(event.values)
        else:
            self._compare_sequences(event.member, event.values)

    def finish(self) -> None:
        if self._earliest and not self._is_decided:
            why = "The workers reported too few batches to compare, or the examples are all alike."
            self.verifier.skipped(Check.DISTINCT_BATCHES, why)

    def _compare_streams(self, report: dict[str, Any]) -> None:
        """Check that workers with their own copies of a stream see the same global batch."""
        other = self._other_with(tuple(report["position"]), report)
        if other is None:
            return
        self._is_decided = True
        if Sample(*other["sample"]).equals(Sample(*report["sample"])):
            self.verifier.passed(Check.DISTINCT_BATCHES)
            return
        epoch, offset = report["position"]
        found = f"The workers' copies of the training stream differ at example {offset:,} of epoch {epoch + 1}."
        remedy = "Seed the stream, as in shuffle(seed=0), sort its files, and do not split it by rank."
        if self.loading.may_be_endless and epoch == 0:  # parts of independent random streams make a valid batch
            self.verifier.mismatch(
                Check.DISTINCT_BATCHES,
                f"{found} That is harmless only if the stream is endless and random, so set live_data = True on the "
                f"task if it is. {remedy}",
            )
        else:
            self.verifier.halt(Check.DISTINCT_BATCHES, f"{found} {OWN_COPIES} {remedy}", unless="live_data")

    def _compare_samplers(self, report: dict[str, Any]) -> None:
        """Compare the checksums of all global batches that two copies of the task's sampler have chosen so far."""
        other = self._other_with(report["sampled"], report)
        if other is None:
            return
        self._is_decided = True
        if other["digest"] == report["digest"]:
            self.verifier.passed(Check.DISTINCT_BATCHES)
            return
        self.verifier.halt(
            Check.DISTINCT_BATCHES,
            f"The processes' copies of train_sampler chose different batches by step {report['sampled']:,}. "
            f"{OWN_COPIES} Seed the sampler's generator or use a global one, and do not let it read values that differ "
            "between processes, such as a worker's own losses.",
            unless="live_data",
        )

    def _compare_sequences(self, member: int, report: dict[str, Any]) -> None:
        other = self._other_with(report["count"], report)
        if other is not None and other["digest"] != report["digest"]:
            self._is_decided = True
            self.verifier.passed(Check.DISTINCT_BATCHES)

        sequence = self._sequences[member]
        sequence.append(report["digest"])
        if len(set(sequence)) < self.length or not self._other_with(tuple(sequence), report):
            return
        self._is_decided = True
        text = (
            f"Two workers had identical batches in {self.length} comparisons in a row, so they repeat each other's "
            "work. Each worker has its own copy of the dataset, with the same state of any generator. Select the "
            "example by its index, and a shard by its number, or sample with a global generator."
        )
        if self.loading.advances_state or self.loading.is_stream:
            self.verifier.halt(Check.DISTINCT_BATCHES, text, unless="depends_on_batch_division")
        else:  # all examples of a step may be equal, in a single process too
            self.verifier.mismatch(Check.DISTINCT_BATCHES, text)

    def _other_with(self, key: Hashable, report: dict[str, Any]) -> dict[str, Any] | None:
        """Return the first report with ``key``, if it is for another local batch."""
        earliest = self._earliest.setdefault(key, report)
        if len(self._earliest) > self.limit:
            self._earliest.popitem(last=False)
        return earliest if earliest["part"] != report["part"] else None
