"""Selection of each round's clients and their numbers of local steps."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from weft.engine.context import Context
from weft.patterns.federated.device_simulation import HOUR_S, Round, RoundStats
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.rounds import RoundRequest, client_traffic, iter_rounds, steps_in
from weft.privacy.noise import RandomStream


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
        self.ctx = ctx
        self.pattern = pattern
        self.num_examples = num_examples
        self.simulated_here = range(ctx.rank, len(num_examples), ctx.world)  # this worker's clients in every round
        self.stats = RoundStats(len(num_examples))
        self.number = first_round
        self.steps: dict[int, int] = {}  # by client, for the current round
        self.options: Sequence[Mapping[str, Any]] = ()
        self._full_steps = [pattern.steps_of(number, ctx.config.batch) for number in num_examples]
        self._rounds: Iterator[Round] = itertools.islice(iter_rounds(pattern, ctx.facts, ctx.config), first_round, None)
        self.is_secret = pattern.privacy.level == "client"  # the accounting relies on nobody knowing the sample
        if self.is_secret:
            self._rounds = self._poisson_rounds()
        self._looked_ahead = deque[Round]()

    def start_round(self, number: int, options: Sequence[Mapping[str, Any]]) -> Round:
        """Advance to round ``number``, in which the clients' optimizer has these ``options``, and return the round.

        Rounds must be started in order.
        """
        selected = self._looked_ahead.popleft() if self._looked_ahead else next(self._rounds)
        if not self.is_secret:
            self.stats.add(selected)
        self.number = number
        self.steps = steps_in(selected, self._full_steps)
        self.options = options
        return selected

    def request(self, client: int) -> RoundRequest:
        """Return the server's request to a client of the current round."""
        return RoundRequest(self.number, self.steps[client], self.options, self.pattern.prox + self.pattern.dynamic)

    def next_steps(self) -> dict[int, int]:
        """Return each client's number of steps in the round that ``start_round`` will start next."""
        if not self._looked_ahead:
            self._looked_ahead.append(next(self._rounds))
        return steps_in(self._looked_ahead[0], self._full_steps)

    def steps_ahead(self) -> Iterator[tuple[int, dict[int, int]]]:
        """Yield ``(round, steps by client)`` for this worker's clients in the current round and all later ones."""
        yield self.number, self._of_this_worker(self.steps)
        for place, number in enumerate(range(self.number + 1, self.ctx.total_steps)):
            if place == len(self._looked_ahead):
                self._looked_ahead.append(next(self._rounds))
            yield number, self._of_this_worker(steps_in(self._looked_ahead[place], self._full_steps))

    def examples_in_round(self) -> int:
        """Return the total number of examples that the clients of the current round train on."""
        if self.is_secret:
            return round(self.pattern.workload.examples_per_update(self.ctx.facts, self.ctx.config))
        batch = self.ctx.config.batch
        return sum(self.pattern.examples_of(self.num_examples[c], batch, steps) for c, steps in self.steps.items())

    def summary(self) -> dict[str, Any]:
        """Return the statistics of all rounds so far, for the run's report."""
        stats = self.stats
        (received, sent) = client_traffic(self.pattern, self.ctx.facts)
        asked = stats.reported + stats.dropped.total()
        sizes = np.asarray(self.num_examples)
        times, examples = (np.quantile(x / x.mean(), np.linspace(0, 1, 101)).tolist() for x in (stats.times, sizes))
        return {
            "rounds": stats.rounds,
            "reported": stats.reported,
            "dropped": dict(stats.dropped),
            "received": received * asked,
            "sent": sent * stats.reported,
            "staleness": stats.staleness,
            "hours": stats.seconds / HOUR_S,
            "times": times,
            "examples": examples,
        }

    def _poisson_rounds(self) -> Iterator[Round]:
        """Yield rounds that include each client independently. Each worker uses its own draw for its own clients.

        With secure aggregation, all clients are invited, and each decides in secret whether to contribute.
        """
        stream = RandomStream()
        clients = len(self.num_examples)
        rate = 1.0 if self.pattern.secure else self.pattern.client_rate(clients)
        while True:
            yield Round(stream.poisson_sample(clients, rate).tolist())

    def _of_this_worker(self, steps: dict[int, int]) -> dict[int, int]:
        return {client: number for client, number in steps.items() if client in self.simulated_here}
