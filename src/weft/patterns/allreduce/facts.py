"""What the preflight has found out about a task for ``allreduce``."""

from __future__ import annotations

from weft.engine.facts import FamilyFacts


class AllReduceFacts(FamilyFacts, frozen=True, kw_only=True):
    #: Why the workers of a host cannot share one optimizer step. It is empty if they can.
    why_not_shared_step: str = "not checked"
    gradient_order: str = ""  # of the trial step, in the format of ``Config.gradient_order``
