"""Which clients take part in each round of a federated run, and how many steps each of them makes."""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from weft.patterns.context import Context
from weft.patterns.federated.device_simulation import HOUR_S, Round, Tally
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.rounds import calendar, moved


class ClientSelection:
    """Takes the clients of one round after another from ``rounds``, the same on every worker; each worker simulates some of them.

    ``num_examples`` has the number of examples of each client. ``first_round`` is the number of the next round, which is above 0 after a resume.
    """

    def __init__(self, ctx: Context, pattern: Federated, num_examples: Sequence[int], first_round: int) -> None:
        self.ctx, self.pattern, self.num_examples = ctx, pattern, num_examples
        self.simulated_here = range(ctx.rank, len(num_examples), ctx.world)  # clients, in every round
        self.tally = Tally(len(num_examples))
        self.number = first_round
        self.steps: dict[int, int] = {}  # of each client of the current round
        self._full_steps = [pattern.steps_of(number, ctx.config.batch) for number in num_examples]
        self._rounds = itertools.islice(calendar(pattern, ctx.facts, ctx.config), first_round, None)
        self._looked_ahead = deque[Round]()

    def start_round(self, number: int) -> Round:
        """Return the clients of round ``number``. Rounds come in order."""
        selected = self._looked_ahead.popleft() if self._looked_ahead else next(self._rounds)
        self.tally.add(selected)
        self.number, self.steps = number, self._steps_of(selected)
        return selected

    def steps_ahead(self) -> Iterator[tuple[int, dict[int, int]]]:
        """Yield, for the current round and each one after it, its number and the steps of each client that this worker simulates."""
        yield self.number, self._of_this_worker(self.steps)
        for place, number in enumerate(range(self.number + 1, self.ctx.total_steps)):
            if place == len(self._looked_ahead):
                self._looked_ahead.append(next(self._rounds))
            yield number, self._of_this_worker(self._steps_of(self._looked_ahead[place]))

    def examples_drawn(self) -> int:
        """Return how many examples the clients of the current round train on, together."""
        batch = self.ctx.config.batch
        return sum(self.pattern.examples_of(self.num_examples[c], batch, steps) for c, steps in self.steps.items())

    def summary(self) -> dict[str, Any]:
        """Return what the run's report tells of all rounds so far."""
        tally, (received, sent) = self.tally, moved(self.pattern, self.ctx.facts)
        asked, sizes = tally.reported + tally.dropped.total(), np.asarray(self.num_examples)
        times, examples = (np.quantile(x / x.mean(), np.linspace(0, 1, 101)).tolist() for x in (tally.times, sizes))
        return {
            "rounds": tally.rounds,
            "reported": tally.reported,
            "dropped": dict(tally.dropped),
            "received": received * asked,
            "sent": sent * tally.reported,
            "staleness": tally.staleness,
            "hours": tally.seconds / HOUR_S,
            "times": times,
            "examples": examples,
        }

    def _steps_of(self, selected: Round) -> dict[int, int]:
        """Return the steps of each client. Stragglers make only a part of theirs."""
        if not selected.parts:
            return {c: self._full_steps[c] for c in selected.clients}
        return {c: max(1, math.ceil(selected.parts.get(c, 1.0) * self._full_steps[c])) for c in selected.clients}

    def _of_this_worker(self, steps: dict[int, int]) -> dict[int, int]:
        return {client: number for client, number in steps.items() if client in self.simulated_here}
