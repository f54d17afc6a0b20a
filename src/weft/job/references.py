"""References to a task, from which another process can rebuild it."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from weft import tasks
from weft.config import TaskRef
from weft.errors import ConfigError, TaskError, UnknownName, reject_urls
from weft.job.task_pickling import pickled
from weft.settings.options import CommandLineOptions
from weft.utils.redaction import remember_attributes

if TYPE_CHECKING:
    from weft.task import Task


def make_task_ref(task: Task | str, options: Mapping[str, Any]) -> TaskRef:
    """Return a reference from which workers can load the task.

    The task is not imported here, because that might import torch or raise an error.
    """
    # An instance is pickled.
    if not isinstance(task, str):
        if options:
            raise ConfigError(
                "task_options can be used only when the task is given by name. Pass the options to the task's "
                "constructor instead."
            )
        from weft.job.task_loading import check_task

        check_task(task)
        remember_attributes(task)
        return TaskRef(name=type(task).__name__, pickled=pickled(task))

    # A built-in task is found by its name.
    from_text = isinstance(options, CommandLineOptions)
    if task in tasks.TASKS:
        tasks.check_file(task, options)
        return TaskRef(
            name=task,
            target=tasks.TASKS[task].target,
            options=dict(options),
            from_text=from_text,
        )

    # Anything else names a class in a file or module.
    from weft.job.task_loading import TASK_IMPORTER, find_class

    reject_urls(task=task)
    if task.endswith(":") or ":" not in task:
        task = find_class(task) or unknown_task(task)
    place, _, name = task.rpartition(":")
    if not place:
        raise TaskError(f"Task {task!r} has no file or module. Write path/to/file.py:{name} or package.module:{name}.")
    if place == "__main__":
        raise TaskError(
            f"Workers cannot import the task {task!r}, because they do not run your main script. Pass an instance "
            f"instead of the name: {name}()."
        )
    if place.endswith(".py"):
        place = str(TASK_IMPORTER.check_file(place).resolve())  # the run may be resumed from another directory
    return TaskRef(
        name=name,
        target=f"{place}:{name}",
        options=dict(options),
        from_text=from_text,
    )


def unknown_task(name: str) -> NoReturn:
    file = Path(f"{name}.py")
    hint = f"For your own task, pass {file if file.is_file() else 'path/to/file.py'} or path/to/file.py:MyTask."
    raise UnknownName.of("task", name, tasks.TASKS, hint)
