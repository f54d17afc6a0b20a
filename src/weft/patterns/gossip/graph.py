"""Communication graphs and their mixing weights.

A graph is a repeating sequence of mixing matrices. Row i holds the weights that peer i gives to each model, including
its own. If the matrices are doubly stochastic, mixing preserves the global mean and all peers converge to it. If only
the columns sum to 1, as in directed graphs with unequal degrees, the mean can only be recovered with push-sum.

- ``ring``, ``torus``, ``star``, ``complete``, ``regular:K`` and ``smallworld:K:P`` are static graphs with
  Metropolis-Hastings weights.
- ``exponential`` sends to the peers at distances 1, 2, 4, ... in every round, and ``one-peer`` to one of them per round
  (Ying et al. 2021, arXiv 2110.13363).
- ``base:K`` has at most K partners per round and reaches exact consensus in a few rounds (Takezawa et al. 2023, arXiv
  2305.11420).
- ``random:K`` has K new random partners in each round.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from weft.errors import ConfigError, reject_urls
from weft.patterns.gossip.base_graph import ROUNDING, Matrix, Partners, base_rounds
from weft.patterns.gossip.edge_list import FILE, Edge, read_edges

if TYPE_CHECKING:
    import networkx


AUTO = "auto"
DEFAULT = "base:1"
DENSE = "regular:8"  # the default for robust rules, which need several neighbors to detect outliers
FIXED = "exponential"  # the default with compression, which needs a static graph
NUM_RANDOM_GRAPHS = 64  # the number of graphs that `random` cycles through
CONSENSUS_FRACTION = 0.01  # the remaining fraction of the distance between peers that counts as consensus


class GraphFamily(NamedTuple):
    """A family of graphs, such as ``ring`` or ``regular``.

    Attributes:
        description: A description for messages.
        arguments: The default of each numeric argument, or None for a required argument.
    """

    description: str
    arguments: dict[str, float | None] = {}


KINDS = {
    "base": GraphFamily("at most K partners per round, with exact consensus after a few rounds", {"K": 1}),
    "ring": GraphFamily("two neighbors"),
    "torus": GraphFamily("four neighbors on a grid that wraps around"),
    "complete": GraphFamily("every peer connected to every other"),
    "star": GraphFamily("every peer connected to the first"),
    "regular": GraphFamily("K fixed random neighbors", {"K": None}),
    "smallworld": GraphFamily("a ring with K neighbors and a fraction P of its edges rewired", {"K": 4, "P": 0.1}),
    "exponential": GraphFamily("the peers at distances 1, 2, 4, ..."),
    "one-peer": GraphFamily("one of the peers at distances 1, 2, 4, ... per round"),
    "random": GraphFamily("K new random partners in each round", {"K": 1}),
}


class GraphSpec(NamedTuple):
    """A parsed graph option, such as ``regular:4`` or ``file:edges.txt``."""

    kind: str
    arguments: tuple[float, ...] = ()
    path: str = ""

    @property
    def degree(self) -> int:
        """The argument K, for the families that have one."""
        return int(self.arguments[0])


def usages() -> list[str]:
    return [":".join([name, *kind.arguments]) for name, kind in KINDS.items()] + [f"{FILE}:PATH"]


def parse(text: str) -> GraphSpec:
    kind, _, rest = text.partition(":")
    if kind == FILE and rest:
        reject_urls(graph=rest)
        return GraphSpec(FILE, path=rest)
    if kind not in KINDS:
        raise ConfigError(f"graph={text!r} is unknown. Use one of {', '.join(usages())}.")
    defaults = KINDS[kind].arguments
    given = rest.split(":") if rest else []
    usage = ":".join([kind, *defaults])
    if len(given) > len(defaults):
        raise ConfigError(f"graph={text!r} has too many arguments ({len(given)}). Use {usage}.")
    arguments = []
    for name, word in zip_longest(defaults, given, fillvalue=""):
        try:
            number = float(word) if word else defaults[name]
        except ValueError:
            number = None
        if number is None:
            raise ConfigError(f"graph={text!r} needs a number for {name}. Use {usage} ({KINDS[kind].description}).")
        if name == "K" and (number < 1 or not float(number).is_integer()):
            raise ConfigError(f"graph={text!r}: K={word} is invalid. Use an integer of 1 or more.")
        if name == "P" and not 0 <= number <= 1:
            raise ConfigError(f"graph={text!r}: P={word} is invalid. Use a fraction from 0 to 1.")
        arguments.append(number)
    return GraphSpec(kind, tuple(arguments))


@dataclass(frozen=True, eq=False)
class Graph:
    """A repeating sequence of mixing matrices. W[i, j] is the weight that peer i gives to peer j's model."""

    rounds: tuple[Matrix, ...]

    @property
    def peers(self) -> int:
        return len(self.rounds[0])

    def in_weights(self, peer: int, round_index: int) -> dict[int, float]:
        """Return the weights that ``peer`` gives to each sender, including itself, in a zero-based round."""
        row = self.rounds[round_index % len(self.rounds)][peer]
        return {int(j): float(row[j]) for j in np.flatnonzero(row)}

    def receivers(self, peer: int, round_index: int) -> list[int]:
        """Return the peers that ``peer`` sends its model to in round ``round_index``."""
        column = self.rounds[round_index % len(self.rounds)][:, peer]
        return [int(i) for i in np.flatnonzero(column) if i != peer]

    @cached_property
    def is_doubly_stochastic(self) -> bool:
        """Whether all matrices are doubly stochastic."""
        return all(np.allclose(w.sum(axis=1), 1.0, atol=ROUNDING) for w in self.rounds)

    @cached_property
    def is_symmetric(self) -> bool:
        """Whether every edge has the same weight in both directions."""
        return all(np.allclose(w, w.T, atol=ROUNDING) for w in self.rounds)

    @cached_property
    def is_connected(self) -> bool:
        """Whether every peer eventually reaches every other peer."""
        links = np.eye(self.peers) + np.any(self.rounds, axis=0)
        for _ in range(self.peers.bit_length()):  # each squaring doubles the path length
            links = (links > 0).astype(np.float32)
            links = links @ links
        return bool(links.all())

    @cached_property
    def rounds_to_spread(self) -> int:
        """The worst-case number of rounds that it takes for information from one peer to reach all the others."""
        sends = [(w != 0).astype(np.float32) for w in self.rounds]
        worst = 0
        for start in range(len(sends)):
            reached = np.eye(self.peers, dtype=np.float32)
            count = 0
            while not reached.all():
                reached = np.minimum(1.0, sends[(start + count) % len(sends)] @ reached)
                count += 1
            worst = max(worst, count)
        return worst

    @cached_property
    def rounds_to_exact_consensus(self) -> int:
        """The number of rounds until all peers hold exactly the mean, or 0 if they only converge to it gradually."""
        product = np.eye(self.peers)
        previous_error = 1.0
        for count, matrix in enumerate(self.rounds, 1):
            product = matrix @ product
            error = float(np.abs(product - 1 / self.peers).max())
            if error < ROUNDING:
                return count if previous_error > 1e3 * ROUNDING else 0  # gradual convergence does not count
            previous_error = error
        return 0

    @cached_property
    def rounds_to_agree(self) -> int:
        """The estimated number of rounds until the peers' disagreement shrinks to ``CONSENSUS_FRACTION``."""
        if self.rounds_to_exact_consensus or self.peers == 1:
            return self.rounds_to_exact_consensus
        product = np.eye(self.peers)
        for matrix in self.rounds:
            product = matrix @ product
        contraction = float(np.linalg.norm(product - product.mean(axis=0), 2))
        if contraction >= 1:
            return 0
        return math.ceil(len(self.rounds) * math.log(CONSENSUS_FRACTION) / math.log(contraction))

    @cached_property
    def min_models(self) -> int:
        """The smallest number of models that any peer mixes in a round, including its own."""
        return min(int((w != 0).sum(axis=1).min()) for w in self.rounds)

    @cached_property
    def out_degree(self) -> tuple[float, int]:
        """The mean and the maximum number of models that a peer sends per round."""
        counts = np.array([(w != 0).sum(axis=0) - (np.diag(w) != 0) for w in self.rounds])
        return float(counts.mean()), int(counts.max())


@lru_cache(maxsize=8)
def make_graph(text: str, peers: int, seed: int = 0) -> Graph:
    """Build the graph that the option value ``text`` describes. Every process gets the same graph.

    Raises ConfigError if the graph does not exist for this number of peers or is not connected.
    """
    spec = parse(text)
    if peers == 1 and spec.kind != FILE:
        return Graph((np.ones((1, 1)),))
    graph = Graph(tuple(_rounds(spec, peers, seed)))
    if not graph.is_connected:
        isolated = ", ".join(map(str, _disconnected_peers(graph)))
        raise ConfigError(
            f"graph={text!r} is not connected. These peers cannot exchange models with the rest: {isolated}. Add edges "
            "for them, or use a denser graph."
        )
    return graph


def nearest_possible(text: str, peers: int) -> str:
    """Return the graph option ``text``, or a similar option if that graph does not exist for this number of peers."""
    spec = parse(text)
    if spec.kind == "torus" and _height(peers) == 1:
        return "regular:4"
    if spec.kind in ("regular", "random"):
        degree = spec.degree
        if 1 < degree < peers - 1 and peers * degree % 2:  # the degrees of a graph have an even sum
            return f"{spec.kind}:{degree + 1}"
    return text


def _height(n: int) -> int:
    """Return the height of the most nearly square grid of ``n`` peers."""
    return max(d for d in range(1, math.isqrt(n) + 1) if n % d == 0)


def _disconnected_peers(graph: Graph) -> list[int]:
    """Return the peers outside the largest strongly connected component."""
    import networkx

    links = np.any(graph.rounds, axis=0)
    directed = networkx.from_numpy_array(links, create_using=networkx.DiGraph)
    largest = max(networkx.strongly_connected_components(directed), key=len)
    return sorted(set(range(graph.peers)) - set(largest))


def _rounds(spec: GraphSpec, n: int, seed: int) -> Iterable[Matrix]:
    """Return the mixing matrices for ``n`` peers."""
    match spec.kind:
        case "base":
            return [partners.matrix(n) for partners in base_rounds(n, spec.degree)]
        case "exponential":
            return [_circulant(n, _distances(n))]
        case "one-peer":
            return [_circulant(n, [distance]) for distance in _distances(n)]
        case "random":
            return [metropolis(_regular(n, spec.degree, seed + k)) for k in range(NUM_RANDOM_GRAPHS)]
        case "file":
            return [_matrix_from_edges(edges, n) for edges in read_edges(Path(spec.path), n)]
        case _:
            return [metropolis(_undirected(spec, n, seed))]


def _undirected(spec: GraphSpec, n: int, seed: int) -> networkx.Graph[int]:
    import networkx

    match spec.kind:
        case "ring":
            return networkx.cycle_graph(n)
        case "star":
            return networkx.star_graph(n - 1)
        case "regular":
            return _regular(n, spec.degree, seed)
        case "torus":
            height = _height(n)
            if height == 1:
                raise ConfigError(
                    f"graph='torus' needs a grid of at least 2 x 2 peers, but {n} peers can only form a single row. "
                    "Use graph=ring, or a number of workers that is not prime."
                )
            grid = networkx.grid_2d_graph(height, n // height, periodic=True)
            return networkx.convert_node_labels_to_integers(grid, ordering="sorted")
        case "smallworld" if spec.degree < n:
            return networkx.connected_watts_strogatz_graph(
                n,
                k=max(2, spec.degree),
                p=spec.arguments[1],
                tries=1000,
                seed=seed,
            )
        case _:
            return networkx.complete_graph(n)


def _regular(n: int, degree: int, seed: int) -> networkx.Graph[int]:
    """Return a random regular graph. With degree 1 and an odd ``n``, one peer has no partner."""
    import networkx

    if degree >= n - 1:
        return networkx.complete_graph(n)
    if degree == 1:
        order = np.random.default_rng(seed).permutation(n).tolist()
        pairs = networkx.empty_graph(n)
        pairs.add_edges_from(zip(order[::2], order[1::2]))
        return pairs
    if n * degree % 2:
        raise ConfigError(
            f"No graph gives each of {n} peers exactly {degree} neighbors, because both numbers are odd. Use "
            f"{degree + 1} neighbors, or an even number of workers."
        )
    for attempt in range(100):
        graph = networkx.random_regular_graph(degree, n, seed=seed + 7919 * attempt)
        if networkx.is_connected(graph):
            break
    return graph


def metropolis(graph: networkx.Graph[int]) -> Matrix:
    """Return the doubly stochastic Metropolis-Hastings matrix of an undirected graph (Xiao & Boyd 2004)."""
    weights = {}
    for i, j in graph.edges:
        if i != j:
            weights[i, j] = 1 / (1 + max(graph.degree[i], graph.degree[j]))
    return Partners(weights).matrix(graph.number_of_nodes())


def _distances(n: int) -> list[int]:
    return [1 << k for k in range(max(1, math.ceil(math.log2(n))))]


def _circulant(n: int, distances: Sequence[int]) -> Matrix:
    """Return the mixing matrix of a directed graph in which peer i sends to peer (i + d) % n for each distance d.

    All edges, and each peer's own model, have the same weight.
    """
    result = np.zeros((n, n))
    for i in range(n):
        for distance in (0, *distances):
            result[(i + distance) % n, i] += 1 / (1 + len(distances))
    return result


def _matrix_from_edges(edges: Sequence[Edge], n: int) -> Matrix:
    import networkx

    if all(edge.both_ways for edge in edges):
        graph = networkx.empty_graph(n)
        graph.add_edges_from(edge[:2] for edge in edges)
        return metropolis(graph)
    sends = np.eye(n)
    for source, target, both_ways in edges:
        sends[target, source] = 1
        if both_ways:
            sends[source, target] = 1
    return np.asarray(sends / sends.sum(axis=0))
