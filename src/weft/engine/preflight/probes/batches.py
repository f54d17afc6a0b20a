"""The small batches on which the probes run a task."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import numpy as np
from torch import nn

from weft.data.partition import Indices
from weft.engine.side_effects import preserve_model_state
from weft.task import Task

LoadBatch = Callable[[Indices], Any]  # builds the training batch with the given examples

MAX_PROBE = 64  # no comparison needs a larger batch
SINGLE_EXAMPLE_ERROR = "more than 1 value per channel"  # in the message of batch normalization


def spread_indices(examples: int, count: int) -> Indices:
    """Return ``count`` evenly spaced indices for a probe batch, because adjacent examples may be similar."""
    return np.linspace(0, examples - 1, count).astype(np.int64)


def min_batch_size(task: Task, model: nn.Module, batch: LoadBatch) -> int:
    """Return 2 if the model's batch normalization fails on a single example, and otherwise 1."""
    try:
        with preserve_model_state(model), warnings.catch_warnings(action="ignore"):
            task.loss(model, batch(np.arange(1)))
    except Exception as error:  # any other error may never occur in the run
        if SINGLE_EXAMPLE_ERROR in str(error):
            return 2
    return 1
