"""Finds out whether a model's batch normalization accepts a single example."""

from __future__ import annotations

import warnings

import numpy as np
from torch import nn

from weft.engine.checks.trial_pass import isolated, trial_pass
from weft.engine.preflight.trial_batches import LoadBatch
from weft.task import Task

SINGLE_EXAMPLE_ERROR = "more than 1 value per channel"  # in the message of batch normalization


def min_batch_size(task: Task, model: nn.Module, batch: LoadBatch) -> int:
    """Return 2 if the model's batch normalization fails on a single example, and otherwise 1."""
    try:
        with isolated(model), warnings.catch_warnings(action="ignore"):
            trial_pass(task, model, batch(np.arange(1)), undo=False)
    except Exception as error:  # any other error may never occur in the run
        if SINGLE_EXAMPLE_ERROR in str(error):
            return 2
    return 1
