"""The steps that set up a task. The preflight and the workers share them, so that both get the same task."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from weft.data.seeding import key_int
from weft.engine.facts import Casting, GlobalBatchFacts
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.model.batch_placement import place_model
from weft.engine.model.self_assignments import skip_self_assignments
from weft.engine.model.task_device import assign_device
from weft.engine.step.global_batch.batch_norm import convert_batch_norms
from weft.task import Task
from weft.task_support.progress import hiding_length_from_pickles, set_progress


def begin_setup(task: Task, device: torch.device, **length: Any) -> None:
    """Give the task its device, and its progress before the first step. ``length`` has the totals that are known."""
    skip_self_assignments()
    assign_device(task, device)
    set_progress(task, step=0, epoch=0, **length)


def call_data(task: Task, seed: int) -> Any:
    """Return the result of ``Task.data``, which gets the same random numbers in every process."""
    seed_everything(key_int(seed, "data"))
    with hiding_length_from_pickles(task):
        return task.data()


def intercept_data(task: Task, wrapper: Callable[[Callable[[], Any]], Any]) -> None:
    """Make the next call of ``task.data`` return ``wrapper(task.data)``.

    That call restores the task first, because ``data`` may hash or pickle it, or store an attribute of the same name.
    """
    attributes = vars(task)
    shadowed = {"data": attributes["data"]} if "data" in attributes else {}
    original = task.data

    def data() -> Any:
        del attributes["data"]
        attributes.update(shadowed)
        return wrapper(original)

    attributes["data"] = data


def seed_model(seed: int) -> None:
    """Seed the global generators for a call of ``Task.model``."""
    seed_everything(key_int(seed, "init"))


def adapt_model(
    task: Task, model: nn.Module, device: torch.device | None, casting: Casting, global_batch: GlobalBatchFacts
) -> nn.Module:
    """Move and cast a new model, and convert its ``SyncBatchNorm`` layers. Without a ``device``, it stays in place."""
    model = place_model(model, device, casting)
    convert_batch_norms(task, model, global_batch)
    return model
