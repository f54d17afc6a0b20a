"""Enforcement of a simulated run's privacy budget."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from weft.comm.link import all_gather_object
from weft.config import COMMON_PART
from weft.engine.context import Context
from weft.patterns.federated.facts import FederatedFacts, NoisePlan
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.privacy_plan import NOT_COVERED, example_rate, guarantee
from weft.privacy.accounting import Mechanism
from weft.privacy.ledger import Ledger
from weft.storage.run_folder import LEDGER

RELEASES = "privacy releases"  # the checkpoint key for the length of the ledger
REPORT_SHARE = 0.05  # the largest share of the time that is spent on computing epsilon for the live view
ALL_CLIENTS = "all"  # the ledger's only account under client-level privacy


class RunBudget:
    """Records each round in the ledger before it runs, and ends the run before a round would exceed the budget.

    Only rank 0 has the ledger. No update can be released without it, because it takes part in every exchange.
    """

    def __init__(self, ctx: Context, pattern: Federated) -> None:
        self.ctx = ctx
        self.pattern = pattern
        self.budget = pattern.privacy.budget
        self.plans = {plan.rate: plan for plan in FederatedFacts.of(ctx.facts).noise}
        self.ledger: Ledger | None = None
        self._report_at = 0.0
        if ctx.rank == 0:
            releases = ctx.resume.parts[COMMON_PART]["exchange"][RELEASES] if ctx.resume else 0
            self.ledger = Ledger.open(Path(ctx.run_dir) / LEDGER, releases)

    def plan_of(self, client: int) -> NoisePlan:
        """Return the planned noise for this client's data."""
        if self.pattern.privacy.level == "client":
            return FederatedFacts.of(self.ctx.facts).noise[0]
        return self.plans[
            example_rate(FederatedFacts.of(self.ctx.facts).client_examples[client], self.ctx.config.batch)
        ]

    def charge(self, steps: Mapping[int, int]) -> None:
        """Record a round in which each client takes these ``steps``."""
        if self.ledger is not None:
            self.ledger.charge({name: (mechanism_of(plan), n) for name, (plan, n) in self._costs(steps).items()})

    def why_exhausted(self, steps: Mapping[int, int]) -> str:
        """Return why a round with these ``steps`` must not run, or "" if it may. All ranks must call this together."""
        ledger = self.ledger
        fits = ledger is None or all(
            self.budget.allows(ledger.history(name), mechanism_of(plan), count, plan.steps)
            for name, (plan, count) in self._costs(steps).items()
        )
        if all(all_gather_object(self.ctx.link, fits)):
            return ""
        return f"another round would exceed the privacy budget (epsilon {self.budget.epsilon:g})"

    def report(self, precise: bool = False) -> None:
        """Emit the epsilon spent so far. Unless ``precise`` is set, this is a close upper bound and may be skipped."""
        begun = time.monotonic()
        if self.ledger is None or (begun < self._report_at and not precise):
            return
        worst: dict[frozenset[Mechanism], Counter[Mechanism]] = {}
        for history in self.ledger.accounts.values():
            worst[frozenset(history)] = worst.get(frozenset(history), Counter()) | history
        epsilon = max((self.budget.spent(history, precise) for history in worst.values()), default=0.0)
        report_epsilon(self.ctx, self.pattern, self.ledger.releases, epsilon)
        self._report_at = begun + (time.monotonic() - begun) / REPORT_SHARE

    def state(self) -> dict[str, int]:
        self.report(precise=self.ctx.stop_requested())
        return {RELEASES: self.ledger.releases if self.ledger is not None else 0}

    def _costs(self, steps: Mapping[int, int]) -> dict[str, tuple[NoisePlan, int]]:
        if self.pattern.privacy.level == "client":
            return {ALL_CLIENTS: (self.plan_of(0), 1)}
        return {str(client): (self.plan_of(client), count) for client, count in steps.items()}


def mechanism_of(plan: NoisePlan) -> Mechanism:
    return Mechanism(plan.rate, plan.noise_multiplier)


def report_epsilon(ctx: Context, pattern: Federated, rounds: int, epsilon: float) -> None:
    limits = {"budget": pattern.privacy.epsilon, "delta": pattern.privacy.delta}
    ctx.emit("privacy", round=rounds, epsilon=epsilon, **limits, text=f"{guarantee(pattern)} {NOT_COVERED}")
