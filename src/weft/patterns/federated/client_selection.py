"""Selection of each round's clients and their numbers of local steps."""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from weft.patterns.context import Context
from weft.patterns.federated.client.local_training import Request
from weft.patterns.federated.device_simulation import HOUR_S, Round, RoundStats
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.rounds import client_traffic, iter_rounds


class ClientSelection:
    """A schedule of which clients train in each round, and for how many steps.

    All workers compute the same schedule, and each of them simulates a fixed subset of the clients.

    Args:
        ctx: The worker's context.
        pattern: The federated options.
        num_examples: The number of training examples of each client.
        first_round: The zero-based round to start from, which is above 0 when resuming.
    """

    def __init__(self, ctx: Context, pattern: Federated, num_examples: Sequence[int], first_round: int) -> None:
        self.ctx, self.pattern, self.num_examples = ctx, pattern, num_examples
        self.simulated_here = range(ctx.rank, len(num_examples), ctx.world)  # this worker's clients in every round
        self.tally = RoundStats(len(num_examples))
        self.number = first_round
        self.steps: dict[int, int] = {}  # by client, for the current round
        self.options: Sequence[Mapping[str, Any]] = ()
        self._full_steps = [pattern.steps_of(number, ctx.config.batch) for number in num_examples]
        self._rounds = itertools.islice(iter_rounds(pattern, ctx.facts, ctx.config), first_round, None)
        self._looked_ahead = deque[Round]()

    def start_round(self, number: int, options: Sequence[Mapping[str, Any]]) -> Round:
        """Advance to round ``number``, in which the clients' optimizer has these ``options``, and return the round.

        Rounds must be started in order.
        """
        selected = self._looked_ahead.popleft() if self._looked_ahead else next(self._rounds)
        self.tally.add(selected)
        self.number, self.steps = number, self._steps_of(selected)
        self.options = options
        return selected

    def request(self, client: int) -> Request:
        """Return the server's request to a client of the current round."""
        return Request(self.number, self.steps[client], self.options, self.pattern.prox + self.pattern.dynamic)

    def steps_ahead(self) -> Iterator[tuple[int, dict[int, int]]]:
        """Yield ``(round, steps by client)`` for this worker's clients in the current round and all later ones."""
        yield self.number, self._of_this_worker(self.steps)
        for place, number in enumerate(range(self.number + 1, self.ctx.total_steps)):
            if place == len(self._looked_ahead):
                self._looked_ahead.append(next(self._rounds))
            yield number, self._of_this_worker(self._steps_of(self._looked_ahead[place]))

    def examples_drawn(self) -> int:
        """Return the total number of examples that the clients of the current round train on."""
        batch = self.ctx.config.batch
        return sum(self.pattern.examples_of(self.num_examples[c], batch, steps) for c, steps in self.steps.items())

    def summary(self) -> dict[str, Any]:
        """Return the statistics of all rounds so far, for the run's report."""
        tally, (received, sent) = self.tally, client_traffic(self.pattern, self.ctx.facts)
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
        """Return each client's number of steps. Stragglers complete only a fraction of theirs."""
        if not selected.parts:
            return {c: self._full_steps[c] for c in selected.clients}
        return {c: max(1, math.ceil(selected.parts.get(c, 1.0) * self._full_steps[c])) for c in selected.clients}

    def _of_this_worker(self, steps: dict[int, int]) -> dict[int, int]:
        return {client: number for client, number in steps.items() if client in self.simulated_here}
