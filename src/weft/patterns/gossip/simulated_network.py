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

    def loses(self, sender: int, receiver: int, round_index: int) -> bool:
        """Return True if the message of round ``round_index`` is lost."""
        ends = (sender, receiver) if self.one_way else sorted((sender, receiver))
        return bool(self.drop) and sender != receiver and self._uniform("drop", round_index, *ends) < self.drop

    def seconds(self, sender: int, receiver: int, round_index: int) -> float:
        """Return the latency of a message, which is exponentially distributed."""
        if sender == receiver or not self.delay_s:
            return 0.0
        return -self.delay_s * math.log1p(-self._uniform("delay", round_index, sender, receiver))

    def neighbors(self, graph: Graph, peer: int, round_index: int) -> tuple[dict[int, float], list[int]]:
        """Return the neighbors that ``peer`` can reach in round ``round_index``, after simulated message loss.

        The result holds the mixing weight of each sender by rank, and the ranks that ``peer`` sends to. The weight of a
        lost message is added to its sender's own weight, which preserves the sum of all models.
        """
        in_weights = {
            k: weight
            for k, weight in graph.in_weights(peer, round_index).items()
            if not self.loses(k, peer, round_index)
        }
        receivers = []
        for receiver in graph.receivers(peer, round_index):
            if self.loses(peer, receiver, round_index):
                in_weights[peer] = in_weights.get(peer, 0.0) + graph.in_weights(receiver, round_index)[peer]
            else:
                receivers.append(receiver)
        return in_weights, receivers

    def _uniform(self, purpose: str, *key: int) -> float:
        return (key_int(self.seed, purpose, *key) >> 10) / 2**53
