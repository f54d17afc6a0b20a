"""Who talks to whom in each round of gossip, and how much of each other's model they take. Pure: numbers in, matrices out.

A graph is a sequence of mixing matrices that repeats: row i says how much peer i takes of each peer's model, its own included. Where rows and columns add up to 1,
the mean over all peers stays as it is, and all come to it. Where only columns do (some edges lead one way, and peers have different numbers of them), the mean can be
had by push-sum alone.

  ring, torus, star, complete, regular:K, smallworld:K:P    fixed, with Metropolis-Hastings weights
  exponential, one-peer                                     to those 1, 2, 4, ... further on; all in each round, or one after the other (Ying et al. 2021, arXiv 2110.13363)
  base:K                                                    at most K partners in each round, and equal after few rounds, for any number of peers (Takezawa et al. 2023,
                                                            arXiv 2305.11420)
  random:K                                                  K partners, others in each round
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from weft.errors import ConfigError
from weft.patterns.gossip.base_graph import ROUNDING, Matrix, Partners, base_rounds
from weft.patterns.gossip.edge_list import FILE, Edge, read_edges

if TYPE_CHECKING:
    import networkx


AUTO = "auto"
DEFAULT = "base:1"
DENSE = "regular:8"  # where some may lie: with one partner nobody can tell who does
FIXED = "exponential"  # where neighbours are told changes alone
CHANGES = 64  # drawn graphs of `random`, which then repeat
AGREED = 0.01  # what is left of the distance between peers when they are said to agree


class Kind(NamedTuple):
    """``numbers``: names of what stands after the colon, with their defaults (None: it must be given)."""

    words: str
    numbers: dict[str, float | None] = {}


KINDS = {
    "base": Kind("at most K partners a round, equal after few rounds", {"K": 1}),
    "ring": Kind("two neighbours"),
    "torus": Kind("four neighbours on a grid whose edges meet"),
    "complete": Kind("all with all"),
    "star": Kind("all with the first"),
    "regular": Kind("K neighbours drawn once", {"K": None}),
    "smallworld": Kind("a ring of K neighbours, of whose edges a part P leads elsewhere", {"K": 4, "P": 0.1}),
    "exponential": Kind("to those 1, 2, 4, ... further on"),
    "one-peer": Kind("to one of these, another in each round"),
    "random": Kind("K partners, others in each round", {"K": 1}),
}


class Spec(NamedTuple):
    """What a user wrote: ``regular:4`` or ``file:edges.txt``."""

    kind: str
    numbers: tuple[float, ...] = ()
    path: str = ""


def usages() -> list[str]:
    return [":".join([name, *kind.numbers]) for name, kind in KINDS.items()] + [f"{FILE}:PATH"]


def parse(text: str) -> Spec:
    kind, _, rest = text.partition(":")
    if kind == FILE and rest:
        return Spec(FILE, path=rest)
    if kind not in KINDS:
        raise ConfigError(f"graph={text!r} is not known, possible: {', '.join(usages())}.")
    names, given = KINDS[kind].numbers, rest.split(":") if rest else []
    usage = next(usage for usage in usages() if usage.split(":")[0] == kind)
    if len(given) > len(names):
        raise ConfigError(f"graph={text!r} has {len(given)} number(s) too many: write {usage}.")
    numbers = []
    for (name, default), word in zip(names.items(), [*given, *[""] * (len(names) - len(given))], strict=True):
        try:
            number = float(word) if word else default
        except ValueError:
            number = None
        if number is None:
            raise ConfigError(f"graph={text!r} lacks a number for {name}: write {usage}, {KINDS[kind].words}.")
        if name == "K" and (number < 1 or number != int(number)):
            raise ConfigError(f"graph={text!r}: K={word} is not possible, give a whole number of 1 or more.")
        if name == "P" and not 0 <= number <= 1:
            raise ConfigError(f"graph={text!r}: P={word} is not possible, give a part from 0 to 1.")
        numbers.append(number)
    return Spec(kind, tuple(numbers))


@dataclass(frozen=True, eq=False)
class Graph:
    """``rounds``: the matrices, of which the first follows on the last. W[i, j] is what peer i takes of peer j's model."""

    rounds: tuple[Matrix, ...]

    @property
    def peers(self) -> int:
        return len(self.rounds[0])

    def takes(self, peer: int, number: int) -> dict[int, float]:
        """In round ``number`` (0 is the first): of whom, itself included, and how much."""
        row = self.rounds[number % len(self.rounds)][peer]
        return {int(j): float(row[j]) for j in np.flatnonzero(row)}

    def gives(self, peer: int, number: int) -> list[int]:
        """To whom it sends its model."""
        column = self.rounds[number % len(self.rounds)][:, peer]
        return [int(i) for i in np.flatnonzero(column) if i != peer]

    @cached_property
    def keeps_mean(self) -> bool:
        """Rows add up to 1 as columns do."""
        return all(np.allclose(w.sum(axis=1), 1.0, atol=ROUNDING) for w in self.rounds)

    @cached_property
    def is_symmetric(self) -> bool:
        """Each edge leads both ways, with one weight."""
        return all(np.allclose(w, w.T, atol=ROUNDING) for w in self.rounds)

    @cached_property
    def is_connected(self) -> bool:
        """What one peer has comes to all others in the course of time."""
        links = np.eye(self.peers, dtype=bool) | np.logical_or.reduce([w != 0 for w in self.rounds])
        for _ in range(max(1, math.ceil(math.log2(max(2, self.peers))))):
            links = (links.astype(np.float32) @ links.astype(np.float32)) > 0
        return bool(links.all())

    @cached_property
    def rounds_to_hear(self) -> int:
        """After so many, whenever they begin, each peer has heard something of each other."""
        sends = [(w != 0).astype(np.float32) for w in self.rounds]
        most = 0
        for begin in range(len(sends)):
            heard, count = np.eye(self.peers, dtype=np.float32), 0
            while not heard.all():
                heard = np.minimum(1.0, sends[(begin + count) % len(sends)] @ heard)
                count += 1
            most = max(most, count)
        return most

    @cached_property
    def rounds_to_equal(self) -> int:
        """After so many from the first on all peers are equal, but for rounding; 0: only nearly, and in the end."""
        product, before = np.eye(self.peers), 1.0
        for count, matrix in enumerate(self.rounds, 1):
            product = matrix @ product
            away = float(np.abs(product - 1 / self.peers).max())
            if away < ROUNDING:
                return count if before > 1e3 * ROUNDING else 0  # by one round, and not little by little
            before = away
        return 0

    @cached_property
    def rounds_to_agree(self) -> int:
        """Until ``AGREED`` of the distance between the peers is left."""
        if self.rounds_to_equal or self.peers == 1:
            return self.rounds_to_equal
        product = np.eye(self.peers)
        for matrix in self.rounds:
            product = matrix @ product
        left = float(np.linalg.norm(product - product.mean(axis=0), 2))
        return math.ceil(len(self.rounds) * math.log(AGREED) / math.log(left)) if left < 1 else 0

    @cached_property
    def fewest(self) -> int:
        """Models that a peer has in a round, its own included, at the least."""
        return min(int((w != 0).sum(axis=1).min()) for w in self.rounds)

    @cached_property
    def sent(self) -> tuple[float, int]:
        """Models that a peer sends in a round: on average over peers and rounds, and at most."""
        counts = np.array([(w != 0).sum(axis=0) - (np.diag(w) != 0) for w in self.rounds])
        return float(counts.mean()), int(counts.max())


@lru_cache(maxsize=8)
def make_graph(text: str, peers: int, seed: int = 0) -> Graph:
    """The same in every process. ConfigError where there is none of this kind for so many peers, or not all would hear of each other."""
    spec = parse(text)
    if peers == 1 and spec.kind != FILE:
        return Graph((np.ones((1, 1)),))
    graph = Graph(tuple(_rounds(spec, peers, seed)))
    if not graph.is_connected:
        alone = ", ".join(map(str, _apart(graph)))
        raise ConfigError(
            f"graph={text!r} is not connected: nothing of the other peers ever comes to, or from, {alone}. Add edges to them, or take a denser graph."
        )
    return graph


def nearest_possible(text: str, peers: int) -> str:
    """The graph that peers go on in when their number has changed: ``text``, unless there is none of that kind for so many."""
    kind, numbers, _ = parse(text)
    if kind == "torus" and _height(peers) == 1:
        return "regular:4"
    if kind in ("regular", "random") and 1 < numbers[0] < peers - 1 and peers * numbers[0] % 2:
        return f"{kind}:{int(numbers[0]) + 1}"
    return text


def _height(n: int) -> int:
    """The height of the grid of ``n`` peers that is closest to a square."""
    return max(d for d in range(1, math.isqrt(n) + 1) if n % d == 0)


def _apart(graph: Graph) -> list[int]:
    """Peers outside the largest part in which all hear of each other."""
    import networkx

    links = np.logical_or.reduce([w != 0 for w in graph.rounds])
    parts = networkx.strongly_connected_components(networkx.from_numpy_array(links, create_using=networkx.DiGraph))
    largest = max(parts, key=len)
    return sorted(set(range(graph.peers)) - set(largest))


def _rounds(spec: Spec, n: int, seed: int) -> Iterable[Matrix]:
    whole = [int(number) for number in spec.numbers]
    match spec.kind:
        case "base":
            return [partners.matrix(n) for partners in base_rounds(n, whole[0])]
        case "exponential":
            return [_forward(n, _distances(n))]
        case "one-peer":
            return [_forward(n, [distance]) for distance in _distances(n)]
        case "random":
            return [_regular(n, whole[0], seed + k) for k in range(CHANGES)]
        case "regular":
            return [_regular(n, whole[0], seed)]
        case "file":
            return [_listed(edges, n) for edges in read_edges(Path(spec.path), n)]
        case _:
            return [_undirected(spec, n, seed)]


def _undirected(spec: Spec, n: int, seed: int) -> Matrix:
    import networkx

    if spec.kind == "ring":
        return metropolis(networkx.cycle_graph(n))
    if spec.kind == "star":
        return metropolis(networkx.star_graph(n - 1))
    if spec.kind == "torus":
        height = _height(n)
        if height == 1:
            raise ConfigError(
                f"graph='torus' needs a grid, and {n} peers are none but a single row: use ring, or another number of peers."
            )
        return metropolis(
            networkx.convert_node_labels_to_integers(
                networkx.grid_2d_graph(height, n // height, periodic=True), ordering="sorted"
            )
        )
    if spec.kind == "smallworld":
        near, share = int(spec.numbers[0]), spec.numbers[1]
        if near >= n:
            return metropolis(networkx.complete_graph(n))
        return metropolis(networkx.connected_watts_strogatz_graph(n, max(2, near), share, tries=1000, seed=seed))
    return metropolis(networkx.complete_graph(n))


def _regular(n: int, degree: int, seed: int) -> Matrix:
    """One peer has one less, or sits out, where numbers do not match."""
    import networkx

    if degree >= n - 1:
        return metropolis(networkx.complete_graph(n))
    if degree == 1:
        order = np.random.default_rng(seed).permutation(n)
        pairs = networkx.empty_graph(n)
        pairs.add_edges_from((int(a), int(b)) for a, b in order[: n - n % 2].reshape(-1, 2))
        return metropolis(pairs)
    if n * degree % 2:
        raise ConfigError(
            f"{n} peers cannot have {degree} neighbours each: one of the two numbers must be even. Use {degree + 1}."
        )
    for attempt in range(100):
        graph = networkx.random_regular_graph(degree, n, seed=seed + 7919 * attempt)
        if networkx.is_connected(graph):
            break
    return metropolis(graph)


def metropolis(graph: networkx.Graph[int]) -> Matrix:
    """Weights that keep the mean on any graph whose edges lead both ways (Xiao & Boyd 2004): 1 / (1 + the larger number of neighbours)."""
    weights = {(i, j): 1 / (1 + max(graph.degree[i], graph.degree[j])) for i, j in graph.edges if i != j}
    return Partners(weights).matrix(graph.number_of_nodes())


def _distances(n: int) -> list[int]:
    return [1 << k for k in range(max(1, math.ceil(math.log2(n))))]


def _forward(n: int, distances: Sequence[int]) -> Matrix:
    """Each gives as much of its model to those ``distances`` further on as it keeps."""
    result = np.zeros((n, n))
    for i in range(n):
        for distance in (0, *distances):
            result[(i + distance) % n, i] += 1 / (1 + len(distances))
    return result


def _listed(edges: Sequence[Edge], n: int) -> Matrix:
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
