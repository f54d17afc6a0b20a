"""Simulated message loss and latency, for the ``drop`` and ``delay`` options.

Both ends of an edge derive its behavior from the run's seed, so the results are the same with threads and with
processes. Latency is simulated without sleeping. Each peer has a virtual clock that advances with its compute time and
jumps to the arrival time of a message.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from weft.data.seeding import key_int
from weft.patterns.gossip.graph import Graph


@dataclass(frozen=True)
class SimulatedNetwork:
    """A network in which an edge fails with probability ``drop`` per round, and the mean latency is ``delay_s``.

    If ``one_way`` is true, the two directions of an edge fail independently.
    """

    seed: int
    drop: float
    delay_s: float
    one_way: bool

    def loses(self, sender: int, receiver: int, number: int) -> bool:
        """Return True if the message of round ``number`` is lost."""
        ends = (sender, receiver) if self.one_way else sorted((sender, receiver))
        return bool(self.drop) and sender != receiver and self._uniform("drop", number, *ends) < self.drop

    def seconds(self, sender: int, receiver: int, number: int) -> float:
        """Return the latency of a message, which is exponentially distributed."""
        if sender == receiver or not self.delay_s:
            return 0.0
        return -self.delay_s * math.log1p(-self._uniform("delay", number, sender, receiver))

    def neighbors(self, graph: Graph, peer: int, number: int) -> tuple[dict[int, float], list[int]]:
        """Return the neighbors that ``peer`` can reach in round ``number``, after simulated message loss.

        The result holds the mixing weight of each sender by rank, and the ranks that ``peer`` sends to. The weight of a
        lost message is added to its sender's own weight, which preserves the sum of all models.
        """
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
