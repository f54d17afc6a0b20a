"""Compares the losses of repeated steps with the logged ones, before the leader reports or saves those steps."""

from __future__ import annotations

import math

from weft.engine.context import SafePoint
from weft.job.spec import RepeatedSteps
from weft.resilience.failure_policy import OtherLosses
from weft.runtime.reporter import Reporter, mean_loss

#: The steps whose losses a second repeat must reproduce. One is too few, because a random loss may have few values.
EVIDENCE_STEPS = 8
EQUAL = 1e-9  # after a larger difference, training may amplify rounding errors


class RepeatedLosses:
    """A check that ends the attempt if a repeated loss differs. The launcher's ``Replays`` confirms the difference."""

    def __init__(self, repeats: RepeatedSteps | None, reporter: Reporter) -> None:
        self.repeats = repeats
        self.reporter = reporter
        self.evidence: dict[int, float] = {}

    def holds_back(self, point: SafePoint, is_last: bool) -> bool:
        """Return True if the step must not be reported, so that the log keeps the loss from before the restore.

        Args:
            is_last: Whether the attempt cannot continue without its leader, as before a save.

        Raises:
            OtherLosses: If the evidence of a difference is complete.
        """
        if self.repeats is None or not self.reporter.leads:
            return False
        loss = mean_loss(point.report)
        if math.isfinite(loss) and (self.evidence or self._differs(self.repeats, point.version, loss)):
            self.evidence[point.version] = loss
        if self.evidence and (is_last or len(self.evidence) == EVIDENCE_STEPS):
            self.reporter.send("other_losses", losses=list(self.evidence.items()))
            raise OtherLosses(f"Step {min(self.evidence)} was repeated with another loss.")
        return bool(self.evidence)

    def _differs(self, repeats: RepeatedSteps, step: int, loss: float) -> bool:
        if step - repeats.first not in range(len(repeats.losses)):
            return False
        before = repeats.losses[step - repeats.first]
        difference = abs(loss - before) / max(1.0, abs(before))
        if EQUAL < difference <= repeats.limit:
            self.repeats = None
        return difference > repeats.limit
