"""Proposes the hyperparameters of the next trial, using Optuna's TPE sampler.

The sampler works on an in-memory copy of the study. This way, a duplicate proposal can be discarded without leaving a
trace, and the accepted one is added to the shared study in a single write.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import optuna
from optuna.distributions import BaseDistribution, CategoricalDistribution, FloatDistribution, IntDistribution
from optuna.trial import FrozenTrial, TrialState

from weft.data.seeding import key_int
from weft.tools.tuning.definition import Definition
from weft.tools.tuning.goals import Objective
from weft.tools.tuning.halving import BRACKET
from weft.tools.tuning.results import Trial
from weft.tools.tuning.space import Dimension, Params, Value, grid

REDRAWS = 100  # random samples to try if TPE proposes a duplicate


def distribution(dimension: Dimension) -> BaseDistribution:
    if dimension.choices:
        return CategoricalDistribution(dimension.choices)
    if dimension.integer:
        return IntDistribution(int(dimension.low), int(dimension.high), log=dimension.log)
    return FloatDistribution(dimension.low, dimension.high, log=dimension.log)


def directions(goals: Sequence[Objective]) -> list[optuna.study.StudyDirection]:
    return [optuna.study.StudyDirection[f"{goal.direction}imize".upper()] for goal in goals]


def frozen(
    trial: Trial, definition: Definition, state: TrialState = TrialState.RUNNING, values: Sequence[float] | None = None
) -> FrozenTrial:
    """Convert ``trial`` to an Optuna trial."""
    first = definition.goals[0].metric
    return optuna.create_trial(
        state=state,
        values=values,
        params=trial.params,
        distributions={each.name: distribution(each) for each in definition.space if each.name in trial.params},
        intermediate_values={k: result.metrics[first] for k, result in enumerate(trial.results) if not trial.failure},
    )


def propose(definition: Definition, searched: Sequence[Trial]) -> Params:
    """Return the hyperparameters of the next trial.

    If the study has enough trials to cover every point of the space, the points are tried in order instead of sampled.
    """
    tried = [trial.params for trial in searched]
    if (points := grid(definition.space, definition.trials)) is not None:
        return next(point for point in points if point not in tried)
    seed = key_int(definition.seed, "propose", len(searched)) % 2**32
    sampler = optuna.samplers.TPESampler(seed=seed, n_startup_trials=BRACKET // 2)
    study = optuna.create_study(sampler=sampler, directions=directions(definition.goals))
    if len(searched) >= BRACKET:  # the first bracket is sampled at random
        for trial in searched:
            if trial.state == "finished":
                values = [trial.metrics[goal.metric] for goal in definition.goals]
                study.add_trial(frozen(trial, definition, TrialState.COMPLETE, values))
            else:
                # Report failed trials as pruned. TPE ignores failed ones and would keep proposing values that diverge.
                is_known = trial.ended or trial.results
                study.add_trial(frozen(trial, definition, TrialState.PRUNED if is_known else TrialState.RUNNING))
    for redraw in range(REDRAWS):
        asked = study.ask()
        point = dict[str, Value]()
        for dimension in definition.space:
            if dimension.applies_to(point):
                point[dimension.name] = _draw(asked, dimension)
        if point not in tried:
            break
        study.sampler = optuna.samplers.RandomSampler(seed ^ redraw)
    return point


def _draw(asked: optuna.Trial, dimension: Dimension) -> Value:
    name = dimension.name
    low = dimension.low
    high = dimension.high
    log = dimension.log
    if dimension.choices:
        return asked.suggest_categorical(name, dimension.choices)
    if dimension.integer:
        return asked.suggest_int(name, int(low), int(high), log=log)
    digits = 4 + max(0, int(math.log10(max(abs(low), abs(high)) / (high - low))))  # keeps printed commands readable
    return min(high, max(low, float(f"{asked.suggest_float(name, low, high, log=log):.{digits}g}")))
