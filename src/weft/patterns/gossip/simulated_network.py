"""Links that lose messages and deliver late (`drop=`, `delay=`), to try a rule on a network that one does not have.

Both ends of a link draw its fate from the run's seed, so a run gives the same numbers in one process and in many. Nobody sleeps: each peer has a clock
that its own computing moves on, and that a message moves on to the time of its arrival.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from weft.data.seeding import key_int
from weft.patterns.gossip.graph import Graph


@dataclass(frozen=True)
class SimulatedNetwork:
    """``drop``: the probability that a link fails in a round; ``one_way``: each direction fails by itself. ``delay_s``: what a message takes on average."""

    seed: int
    drop: float
    delay_s: float
    one_way: bool

    def loses(self, sender: int, receiver: int, number: int) -> bool:
        """Whether the message of round ``number`` is lost."""
        ends = (sender, receiver) if self.one_way else sorted((sender, receiver))
        return bool(self.drop) and sender != receiver and self._uniform("drop", number, *ends) < self.drop

    def seconds(self, sender: int, receiver: int, number: int) -> float:
        """How long it takes: exponentially distributed."""
        if sender == receiver or not self.delay_s:
            return 0.0
        return -self.delay_s * math.log1p(-self._uniform("delay", number, sender, receiver))

    def neighbours(self, graph: Graph, peer: int, number: int) -> tuple[dict[int, float], list[int]]:
        """What is left of ``graph.takes`` and ``graph.gives``. The weight of a lost message stays with its sender, so that the sum over all peers stays."""
        takes = {k: weight for k, weight in graph.takes(peer, number).items() if not self.loses(k, peer, number)}
        gives = []
        for receiver in graph.gives(peer, number):
            if self.loses(peer, receiver, number):
                takes[peer] = takes.get(peer, 0.0) + graph.takes(receiver, number)[peer]
            else:
                gives.append(receiver)
        return takes, gives

    def _uniform(self, purpose: str, *key: int) -> float:
        return (key_int(self.seed, purpose, *key) >> 10) / 2**53
