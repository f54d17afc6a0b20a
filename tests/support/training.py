"""Short float64 training runs that return the final parameters."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from torch import Tensor

import weft
from weft.data import partition
from weft.finished_run.difference import final_parameters

STEPS = 12
EQUAL = 1e-9


def train(tmp_path: Path, task: weft.Task, workers: int, **settings: Any) -> dict[str, Tensor]:
    settings = {
        "cluster": "inprocess",
        "dtype": "float64",
        "steps": STEPS,
        "seed": 3,
        "run_dir": tmp_path / "run",
    } | settings
    result = weft.run(task, workers=workers, **settings)
    return final_parameters(result.run_dir)


class OneTwoFive(partition.Partitioner):
    """Three shards with sizes in the ratio 1:2:5."""

    name = "one-two-five"

    def _owners(self, groups: Any, shards: int, rng: np.random.Generator) -> Any:
        return rng.choice(np.repeat(np.arange(3), (1, 2, 5)), size=len(groups))


def table_row(name: str, tier: str, *values: Any, cluster: str) -> Any:
    """Return a parameter set in ``tier``, marked ``multiprocess`` unless the cluster runs in threads."""
    marks = [getattr(pytest.mark, tier)]
    if cluster != "inprocess":
        marks.append(pytest.mark.multiprocess)
    return pytest.param(*values, id=name, marks=marks)
