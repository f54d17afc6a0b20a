"""Are the predictions right? Where this machine can have a slower network, each pattern makes some steps over it."""

from __future__ import annotations

import math
from collections.abc import Mapping

import msgspec

from weft.clusters.virtual_hosts import bits_per_s
from weft.comparison.forecast import Forecast, forecasts
from weft.comparison.local import ThisMachine
from weft.comparison.results import Comparison
from weft.comparison.shaped_network import parse_rate
from weft.comparison.trials import Trials
from weft.errors import Interrupted, WeftError

MBIT = 100  # what one machine can shape truly: much faster links would be limited by its processors
LEAST_S, MEETINGS = 2.0, 3  # of such a run: its length as predicted, and how often copies of the model become equal


def with_checks(found: Comparison, trials: Trials, place: ThisMachine) -> Comparison:
    """The predictions for as many workers over ``MBIT``, which ``place`` has, beside what was measured there."""
    assert found.goal is not None
    measured = dict[str, float]()
    for entry, forecast in forecasts(found.rows, trials.prepared, found.goal).items():
        trials.watcher.on_check(entry)
        try:
            trial = trials.try_out(trials.entry(entry), steps_of(forecast), place)
        except Interrupted:
            raise
        except WeftError:  # then it stays a prediction
            continue
        measured[entry] = trial.seconds / trial.examples * forecast.examples
    return _beside(found, MBIT, measured)


def with_own(found: Comparison, trials: Trials, network: str | None) -> Comparison:
    """Where the comparison itself was made over one of the links of its predictions, these are known there."""
    if network is None or found.goal is None:
        return found
    measured = dict[str, float]()
    for entry, forecast in forecasts(found.rows, trials.prepared, found.goal).items():
        seconds, throughput = forecast.row.seconds_to(found.goal).middle, forecast.row.spread("examples_per_s").middle
        measured[entry] = seconds if math.isfinite(seconds) else forecast.examples / throughput
    return _beside(found, bits_per_s(parse_rate(network)) / 1e6, measured)


def _beside(found: Comparison, mbit: float, measured: Mapping[str, float]) -> Comparison:
    predictions = [
        msgspec.structs.replace(each, measured=measured.get(each.entry))
        if (each.workers, each.mbit) == (found.workers, mbit)
        else each
        for each in found.predictions
    ]
    return msgspec.structs.replace(found, predictions=predictions)


def steps_of(forecast: Forecast) -> int:
    """Global batches, at most as many as the entry was trained on before."""
    plan, config = forecast.prepared.plan, forecast.config
    updates_per_s = forecast.examples / plan.batch / forecast.seconds(config.workers, MBIT)
    updates = max(MEETINGS * plan.period, math.ceil(LEAST_S * updates_per_s))
    return max(1, math.ceil(min(updates, plan.steps) * plan.batch / config.batch))
