"""An estimate of a run's duration on real devices, from simulating its first rounds without training."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING

from weft.engine.facts import Facts
from weft.errors import ConfigError
from weft.patterns.federated.device_simulation import Round, RoundStats
from weft.patterns.federated.facts import num_clients
from weft.patterns.federated.rounds import client_traffic, iter_rounds
from weft.patterns.federated.settings import FederatedOptions
from weft.utils.formatting import format_seconds

if TYPE_CHECKING:
    from weft.config import Config

MAX_FORECAST_ROUNDS = 1000  # the maximum number of rounds simulated for the estimate


def forecast(options: FederatedOptions, facts: Facts, config: Config) -> str:
    """Describe the expected duration, dropouts and upload volume, for the plan."""
    number = options.workload.total_updates(facts, config)
    stats, seconds = simulate_rounds(options, facts, config)
    part = number / stats.rounds
    clients = num_clients(facts)
    dropped = stats.dropped
    asked = stats.reported + dropped.total()
    most = stats.times.max() * part * client_traffic(options, facts)[1] / 1e6
    text = (
        f"{options.devices.kind}: {number:,} rounds take {format_seconds(stats.seconds * part)}, with a median "
        f"round of {format_seconds(seconds)}; {dropped['gone'] / asked:.0%} of selected clients disconnect and "
        f"{dropped['late'] / asked:.0%} are too late; {(stats.times > 0).sum()} of "
        f"{clients} clients participate, and each uploads at most {most:.3g} MB in total"
    )
    if options.buffer:
        return text + f"; the mean staleness is {stats.staleness:.2g} server steps"
    drawn = options.clients_per_round(clients)
    try:
        other, _ = simulate_rounds(replace(options, buffer=drawn), facts, config)
    except ConfigError:  # the asynchronous alternative is infeasible, but the user did not request it
        return text
    async_s = other.seconds * number / other.rounds
    return (
        f"{text}; asynchronous rounds (buffer={drawn}) would take {format_seconds(async_s)}, with a mean "
        f"staleness of {other.staleness:.2g} server steps"
    )


def first_rounds(options: FederatedOptions, facts: Facts, config: Config) -> list[Round]:
    return list(
        islice(
            iter_rounds(options, facts, config), min(options.workload.total_updates(facts, config), MAX_FORECAST_ROUNDS)
        )
    )


def simulate_rounds(options: FederatedOptions, facts: Facts, config: Config) -> tuple[RoundStats, float]:
    """Simulate the first rounds, and return their statistics and the median round duration in seconds."""
    rounds = first_rounds(options, facts, config)
    stats = RoundStats(num_clients(facts))
    for each in rounds:
        stats.add(each)
    return stats, sorted(each.seconds for each in rounds)[len(rounds) // 2]
