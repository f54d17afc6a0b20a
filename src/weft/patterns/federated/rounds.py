"""Sampling of each round's clients, and the number of bytes that a client transfers."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from weft.codecs.spec import NONE
from weft.data.seeding import keyed
from weft.engine.facts import Facts
from weft.engine.gradients.compression_plan import CompressionPlan
from weft.patterns.federated.device_simulation import Fleet, Round
from weft.patterns.federated.facts import FederatedFacts, num_clients
from weft.patterns.federated.settings import FederatedOptions

if TYPE_CHECKING:
    from weft.config import Config

SECURE_BYTES_PER_PEER = 140
ROUNDS_PER_RNG = 64  # rounds per random generator, because creating one takes as long as sampling a round


class RoundRequest(NamedTuple):
    """What the server asks of a client in one round. The client has already received the global model."""

    round: int  # zero-based
    steps: int
    options: Sequence[Mapping[str, Any]]  # the hyperparameters of each parameter group, as the schedule sets them
    pull: float = 0.0  # the strength of the proximal term, which penalizes the distance to the global model (FedProx)


def draw_clients(options: FederatedOptions, seed: int, number: int, clients: int) -> list[int]:
    """Sample the clients that take part in round ``number`` (zero-based), and return them in ascending order."""
    if options.clients_per_round(clients) == clients:
        return list(range(clients))
    return _cohorts(seed, number // ROUNDS_PER_RNG, clients, options.sample)[number % ROUNDS_PER_RNG]


def iter_rounds(options: FederatedOptions, facts: Facts, config: Config) -> Iterator[Round]:
    """Return an infinite iterator over the rounds, from the device simulation or from uniform sampling."""
    if options.devices:
        return fleet(options, facts, config).rounds()
    return (draw_round(options, config.seed, number, num_clients(facts)) for number in itertools.count())


def draw_round(options: FederatedOptions, seed: int, number: int, clients: int) -> Round:
    """Sample the clients of round ``number`` (zero-based), and the stragglers among them."""
    cohort = draw_clients(options, seed, number, clients)
    if not options.stragglers:
        return Round(cohort)
    rng = keyed(seed, "stragglers", number)
    num_slow = math.floor(mean_stragglers(options, clients) + rng.random())  # stochastic rounding
    slow = dict(zip(rng.choice(cohort, num_slow, replace=False).tolist(), rng.random(num_slow).tolist(), strict=True))
    if options.partial:
        return Round(cohort, parts=slow)
    return Round([client for client in cohort if client not in slow], dropped={"slow": num_slow}, missing=sorted(slow))


def steps_in(selected: Round, full_steps: Sequence[int]) -> dict[int, int]:
    """Return each client's number of steps in a round. Stragglers complete only a fraction of their ``full_steps``."""
    if not selected.parts:
        return {c: full_steps[c] for c in selected.clients}
    return {c: max(1, math.ceil(selected.parts.get(c, 1.0) * full_steps[c])) for c in selected.clients}


def mean_stragglers(options: FederatedOptions, clients: int) -> float:
    """Return the mean number of stragglers per round."""
    return round(options.stragglers * options.clients_per_round(clients), 9)


def fleet(options: FederatedOptions, facts: Facts, config: Config) -> Fleet:
    examples = [options.examples_of(n, config.batch) for n in FederatedFacts.of(facts).client_examples]
    needed = options.clients_per_round(len(examples))
    concurrency = options.concurrency(len(examples)) if options.buffer > 0 else 0
    return Fleet(options.devices, examples, sum(client_traffic(options, facts)), needed, config.seed, concurrency)


def client_traffic(options: FederatedOptions, facts: Facts, clients: int = 0) -> tuple[int, int]:
    """Return the bytes that a client receives and the bytes that it sends in one round."""
    running = 0 if options.personal.rule == "norms" else facts.model.running_bytes
    personal = FederatedFacts.of(facts).personal_params
    shared = [p for p in facts.model.params if p.trainable and p.name not in personal]
    shared_bytes = sum(p.nbytes for p in shared)
    received, sent = (
        shared_bytes if by == NONE else CompressionPlan(by, shared).payload_bytes()
        for by in (options.compress_values, options.compress)
    )
    if options.secure:  # 32 bits per parameter, 64 per buffer element, and keys and shares for each other client
        sent = sum(4 * math.prod(p.shape) for p in facts.model.params if p.trainable) + facts.model.running_bytes
        sent += SECURE_BYTES_PER_PEER * options.invited(clients or num_clients(facts))
    corrections = shared_bytes if options.control else 0
    return running + received + corrections, running + sent + corrections


@functools.lru_cache(maxsize=4)
def _cohorts(seed: int, block: int, clients: int, sample: int) -> list[list[int]]:
    rng = keyed(seed, "cohorts", block)
    return [sorted(rng.choice(clients, sample, replace=False).tolist()) for _ in range(ROUNDS_PER_RNG)]
