"""Loading of a task from a built-in name, "package.module:Class", "path/to/file.py:Class" or a pickled instance."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from weft.config import TaskRef
from weft.errors import TaskError, UnknownName
from weft.job.task_source import REQUIRED, source_of, task_names
from weft.job.trainer_hint import trainer_hint
from weft.settings.options import CommandLineOptions, construct, convert, defaults_of
from weft.storage.secrets_file import require_secrets
from weft.task import Task
from weft.user_code.importing import Importer, importing
from weft.utils.python_versions import signature
from weft.utils.redaction import remember_attributes, remember_secrets
from weft.utils.shell_commands import weft_command

TASK_IMPORTER = Importer("task", TaskError)


def load_task(ref: TaskRef, pinned: Mapping[str, Any] | None = None) -> Task:
    """Import, construct and validate the task that ``ref`` refers to. ``pinned`` replaces its options' defaults."""
    if ref.pickled:
        import cloudpickle

        with importing():
            task = cloudpickle.loads(ref.pickled)
    else:
        require_secrets(ref.options, {}, "weft resume RUN")
        cls = load_class(ref.target)
        task = construct(cls, _given_options(cls, ref, pinned or {}), f"task {ref.name!r}")
    check_task(task)
    remember_attributes(task)
    remember_secrets(ref.options)  # last, so that a checkpoint refers to an option instead of its attribute
    assert isinstance(task, Task)
    return task


def _given_options(cls: type, ref: TaskRef, pinned: Mapping[str, Any]) -> dict[str, Any]:
    defaults = defaults_of(cls) if pinned else {}
    options = {name: value for name, value in pinned.items() if defaults.get(name, value) != value} | ref.options
    return CommandLineOptions(options) if ref.from_text else options


def task_options(task: Task, ref: TaskRef, pinned: Mapping[str, Any]) -> dict[str, Any]:
    """Return all options of a new task. An instance has those that it stores in attributes of the same names."""
    cls = type(task)
    if ref.pickled:
        # Base classes may get arguments through **kwargs. Properties are not read, because they may load data.
        names = {name for base in cls.__mro__ for name in signature(base.__init__).parameters}  # type: ignore[misc]
        attributes = {name: getattr(task, name, None) for name in getattr(cls, "__slots__", ())} | vars(task)
        return {name: value for name, value in attributes.items() if name in names}
    return defaults_of(cls) | convert(cls, _given_options(cls, ref, pinned), f"task {ref.name!r}")


def mark_private(task: Task) -> None:
    object.__setattr__(task, "private_data", True)  # the task may be a frozen dataclass


def load_class(target: str) -> type:
    """Import the class that ``target`` names. Raises TaskError unless it derives from ``Task``."""
    place, colon, name = target.rpartition(":")
    if not colon:
        raise TaskError(f"Task {target!r} has no class name. Write path/to/file.py:MyTask or package.module:MyTask.")
    if place.endswith(".py"):
        module = TASK_IMPORTER.import_file(place, f"weft_task_{Path(place).stem}")
    else:
        module = TASK_IMPORTER.import_module(place)
    task_class = getattr(module, name, None)
    if not isinstance(task_class, type):
        classes = {k: v for k, v in vars(module).items() if isinstance(v, type) and v.__module__ == module.__name__}
        tasks = [k for k, v in classes.items() if issubclass(v, Task)]
        hint = "" if classes else f"The module defines no classes. Add class {name or 'Mine'}(weft.Task)."
        raise UnknownName.of(f"task class in {place}:", name, tasks or classes, hint)
    if not issubclass(task_class, Task):  # the name may come from a run folder, and a constructor can do anything
        raise _not_a_task(task_class)
    return task_class


def find_class(task: str) -> str:
    """Find the task class in a file or module, and return its target, such as "path/to/file.py:Mine".

    The source is parsed but not executed. Returns "" if ``task`` is the name of a module that does not exist or defines
    no task. Raises TaskError if ``task`` is a file that defines no task, or several of which none is named after
    the file, as ``FineTune`` is in fine_tune.py.
    """
    place = task.removesuffix(":")
    path = TASK_IMPORTER.check_file(place) if place.endswith(".py") else source_of(place)
    if path is None:
        return ""
    try:
        names = task_names(path.read_bytes(), str(path))
    except (SyntaxError, ValueError) as error:
        raise TASK_IMPORTER.failure(str(path), error.with_traceback(None)) from None
    except OSError as error:
        raise TaskError(f"Cannot read {place!r}: {error.strerror}.") from error
    if not names and not place.endswith(".py"):  # the name matches an unrelated module
        return ""
    if not names and (hint := trainer_hint(place, "--workers", 2)):
        raise TaskError(
            f"{place!r} is a Trainer script, and defines no task. It runs unmodified with "
            f"`{weft_command('launch', place)}`, but only under some patterns. {hint}"
        )
    if not names:
        raise TaskError(
            f"{place!r} defines no task. Add a subclass of weft.Task, such as class Mine(weft.Task). If it is a "
            f"script with its own training loop, use {weft_command('launch', place)} (see docs/scripts.md)."
        )
    names = [name for name in names if name.lower() == path.stem.replace("_", "").lower()] or names
    if len(names) > 1:
        example = weft_command("run", f"{place}:{names[0]}")
        raise TaskError(f"{place!r} defines {len(names)} tasks: {', '.join(names)}. Select one, as in {example}")
    return f"{place}:{names[0]}"


def check_task(task: Any) -> None:
    if isinstance(task, type):
        raise TaskError(
            f"The class {task.__name__} was passed as the task. Pass an instance instead, as in {task.__name__}()."
        )
    missing = [m for m in REQUIRED if not callable(getattr(task, m, None))]
    if missing:
        raise TaskError(
            f"{type(task).__name__} is not a task, because it does not define "
            f"{', '.join(f'{name}()' for name in missing)}. Subclass weft.Task and implement the missing "
            f"{'methods' if len(missing) > 1 else 'method'}."
        )
    if not isinstance(task, Task):
        raise _not_a_task(type(task))
    for name in DECLARATIONS:
        value = getattr(task, name)
        if not isinstance(value, bool):
            raise TaskError(
                f"{type(task).__name__}.{name} is a {type(value).__name__}, but must be True or False. Write "
                f"{name} = True in the class."
            )
    check_arguments(task)


def _not_a_task(cls: type) -> TaskError:
    return TaskError(f"{cls.__name__} does not derive from weft.Task. Write class {cls.__name__}(weft.Task).")


#: The attributes of a task that must be True or False.
DECLARATIONS = ("loss_compares_examples", "depends_on_batch_division", "live_data")
#: The arguments that Weft passes to each task method.
ARGUMENTS = {
    "model": (),
    "data": (),
    "loss": ("model", "batch"),
    "optimizer": ("params",),
    "schedule": ("optimizer", "total_steps"),
    "num_examples": ("batch",),
    "evaluate": ("model", "batch"),
    "summarise": ("totals",),
}


def check_arguments(task: Task) -> None:
    """Raise TaskError if a task method does not accept the arguments that Weft will pass."""
    for name, arguments in ARGUMENTS.items():
        try:
            signature(getattr(task, name)).bind(*arguments)
        except TypeError as error:
            raise TaskError(
                f"{type(task).__name__}.{name} cannot be called with ({', '.join(arguments)}): {error}. Write def "
                f"{name}({', '.join(['self', *arguments])})."
            ) from None
        except ValueError:  # a builtin without a signature
            continue
