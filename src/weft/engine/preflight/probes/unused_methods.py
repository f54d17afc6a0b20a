"""Finds the methods that a task defines for Weft, but that this run will not call."""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Iterator

from weft.engine.evaluation.pictures import has_picture
from weft.engine.pattern import Pattern
from weft.task import Task
from weft.task_support.members import own_members

#: The optional methods, with the names that other frameworks have for them.
OTHER_NAMES = {
    "collate": ("collate_fn", "collator", "data_collator"),
    "schedule": ("scheduler", "lr_scheduler", "lr_schedule"),
    "evaluate": ("validation_step", "eval_step", "validate"),
    "summarise": ("compute_metrics", "on_validation_epoch_end"),
    "train_sampler": ("sampler", "batch_sampler"),
    "after_update": ("after_step", "on_step_end", "on_train_batch_end"),
    "num_examples": ("num_tokens",),
    "example_length": (),
    "tensor_plan": (),
    "picture": (),
}
SIMILARITY = 0.85  # of a misspelled name


def near_miss_warnings(task: Task) -> Iterator[str]:
    """Yield a warning for each method that the task does not use, and whose name resembles one that it lacks."""
    defined = own_members(task)
    mentioned = {name for member in defined.values() if inspect.isfunction(member) for name in member.__code__.co_names}
    public = [name for name, member in defined.items() if callable(member) and not name.startswith("_")]
    methods = [name for name in public if name not in mentioned]
    for meant, others in OTHER_NAMES.items():
        if meant in defined:
            continue
        misspelled = difflib.get_close_matches(meant, methods, cutoff=SIMILARITY)
        for name in sorted({*misspelled, *others}.intersection(methods)):
            yield (
                f"Weft does not call {type(task).__name__}.{name}. If that method is meant for Weft, define {meant} "
                f"instead (see weft.Task.{meant}). Otherwise, start its name with an underscore."
            )


def unused_method_notes(task: Task, pattern: Pattern, has_validation: bool) -> Iterator[str]:
    """Yield a line of the plan for each method that only this run's pattern or data leaves unused."""
    name = type(task).__name__
    if has_picture(task) and pattern.capabilities.splits_model:
        yield f"{name}.picture is not called, because no worker has the full model. Call it on result.model()."
    evaluate = own_members(task).get("evaluate")
    if not has_validation and evaluate and not getattr(evaluate, "__module__", "").startswith("weft.trainer."):
        yield f"{name}.evaluate is not called, because the task has no validation set."
