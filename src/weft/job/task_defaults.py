"""Completes a run's settings with those of its task. Only a process that has loaded the task can do that."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from weft.config import Config
from weft.errors import Incompatible
from weft.job.task_loading import load_task
from weft.patterns.registry import pattern_of, unapplied_step_options
from weft.task import Task
from weft.trainer.building import isolating_arguments
from weft.trainer.settings import batch_and_length, recorded_arguments, with_settings
from weft.trainer.task import NEEDS_ALL_DATA, TrainerTask, follow_run, inputs_of
from weft.utils.run_record import plain_value

#: The step options that change the result, with the arguments that turn them off.
RESULT_OPTIONS = {"clip_norm": "max_grad_norm=0", "autocast": "bf16=False and fp16=False"}


def task_for(config: Config) -> Task:
    """Load the task of a run."""
    with isolating_arguments():
        task = load_task(config.task, config.pinned_options)
    follow_run(task, config)
    return task


def apply_task_defaults(config: Config, task: Task) -> tuple[Config, str]:
    """Fill unset settings with the task's defaults. Return the new config and an explanation for the plan, if any."""
    if isinstance(task, TrainerTask) and pattern_of(config).workload.has_remote_data:
        raise Incompatible(NEEDS_ALL_DATA)
    inputs = inputs_of(task) if isinstance(task, TrainerTask) else None
    defaults = batch_and_length(inputs, config) if inputs and task.defaults is Task.defaults else task.defaults

    options, why = pattern_of(config).resolver.task_defaults(task, config.partition)
    config = replace(config, pattern_options={**config.pattern_options, **options})
    if config.steps is None and config.epochs is None and pattern_of(config).workload.fixed_updates is None:
        length = {"steps": defaults.steps} if defaults.steps is not None else {"epochs": defaults.epochs}
        config = replace(config, **pattern_of(config).workload.default_length(length))
    config = replace(config, batch=config.batch or defaults.batch)

    if inputs and config.task_settings is None:
        config = with_settings(inputs, config)
        check_applied(config)
    config = replace(config, unset=[])
    follow_run(task, config)
    return config, why


def early_choices(before: Config, after: Config) -> dict[str, str]:
    """Return what the task has just chosen of the settings that a launcher needs before its preflight."""
    folder = after.task_settings.folder if after.task_settings and "run_dir" in before.unset else ""
    return {"folder": folder, "track": after.track} if folder or after.track != before.track else {}


def check_applied(config: Config) -> None:
    for name in RESULT_OPTIONS.keys() & unapplied_step_options(config):
        raise Incompatible(
            f"The trainer's arguments ask for {name}, but pattern {config.pattern_name!r} has no such option. Set "
            f"{RESULT_OPTIONS[name]}, or choose another pattern."
        )


def recorded_defaults(task: Task) -> dict[str, Any]:
    """Return the defaults that a resume or a restarted job compares with those of the run's start."""
    is_from_trainer = isinstance(task, TrainerTask) and task.defaults is Task.defaults
    defaults: dict[str, Any] = {} if is_from_trainer else plain_value(task.defaults)
    return defaults | (recorded_arguments(inputs_of(task)) if isinstance(task, TrainerTask) else {})
