"""Estimates how much each hyperparameter affects the results of a study.

Trials are ranked from best to worst. A hyperparameter's importance is the variance in rank that it explains on its own,
corrected for chance (epsilon squared). Using ranks lets pruned and failed trials count too. Optuna's PED-ANOVA is not
used, because it assigns nearly all importance to an option that only some patterns have, even if that option has no
effect.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from weft.tools.tuning.results import Trial
from weft.tools.tuning.space import Dimension

MIN_TRIALS = 8
RELIABLE_TRIALS = 50


def importance(space: Sequence[Dimension], ranking: Sequence[Trial]) -> dict[str, float]:
    """Return the importance of each searched setting, largest first. The values sum to 1.

    ``ranking`` lists the trials from best to worst. The result is empty if there are too few trials or settings, or if
    no setting has a measurable effect.
    """
    ended = [trial for trial in ranking if trial.ended]
    if len(ended) < MIN_TRIALS or len(space) < 2:
        return {}
    explained = {each.name: _explained(_groups(each, ended)) for each in space}
    total = sum(explained.values())
    return {name: x / total for name, x in sorted(explained.items(), key=lambda item: -item[1])} if total else {}


def importance_caveat(ranking: Sequence[Trial]) -> str:
    """Return a warning if too few trials have ended for reliable importances, and an empty string otherwise."""
    if (ended := sum(trial.ended for trial in ranking)) >= RELIABLE_TRIALS:
        return ""
    return (
        f"Importances from only {ended} trials are unreliable and may change with the seed. "
        f"Use --trials {RELIABLE_TRIALS} or more before you drop a setting from the search."
    )


def _groups(dimension: Dimension, ranking: Sequence[Trial]) -> list[list[int]]:
    """Group the trials by their value for the hyperparameter ``dimension``, and return the ranks in each group.

    A trial's rank is its index in ``ranking``. Values from a numeric range are binned by quantile. Trials that do not
    use the hyperparameter are left out.
    """
    values = {rank: t.params[dimension.name] for rank, t in enumerate(ranking) if dimension.name in t.params}
    if values and not dimension.choices:
        numbers = np.array(list(values.values()))
        edges = np.quantile(numbers, np.linspace(0, 1, math.isqrt(len(numbers)) + 1)[1:-1])
        values = dict(zip(values, np.searchsorted(edges, numbers).tolist()))
    return [[rank for rank, chosen in values.items() if chosen == value] for value in set(values.values())]


def _explained(groups: Sequence[Sequence[int]]) -> float:
    ranks = [rank for group in groups for rank in group]
    if not 1 < len(groups) < len(ranks):
        return 0.0
    within = sum(len(group) * float(np.var(group)) for group in groups)
    between = len(ranks) * float(np.var(ranks)) - within
    return max(0.0, between - (len(groups) - 1) * within / (len(ranks) - len(groups)))
