"""Loading of a task from a built-in name, "package.module:Class", "path/to/file.py:Class" or a pickled instance."""

from __future__ import annotations

import difflib
import importlib
import importlib.util
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from types import ModuleType
from typing import Any

from weft.clusters.pinned_sources import PINNED, PinnedLoader
from weft.config import TaskRef
from weft.errors import TaskError, UnknownName, WeftError
from weft.job.task_source import REQUIRED, source_of, task_names
from weft.settings.options import CommandLineOptions, construct, convert, defaults_of
from weft.task import Task
from weft.utils.python_versions import default_to_fork, signature
from weft.utils.shell_commands import weft_command
from weft.utils.tracebacks import for_user

#: True while a task's code is being imported.
IMPORTING: ContextVar[bool] = ContextVar("importing", default=False)


@contextmanager
def _importing() -> Iterator[None]:
    token = IMPORTING.set(True)
    try:
        yield
    finally:
        IMPORTING.reset(token)


def load_task(ref: TaskRef, pinned: Mapping[str, Any] | None = None) -> Task:
    """Import, construct and validate the task that ``ref`` refers to. ``pinned`` replaces its options' defaults."""
    if ref.pickled:
        import cloudpickle

        with _importing():
            task = cloudpickle.loads(ref.pickled)
    else:
        cls = load_class(ref.target)
        task = construct(cls, _given_options(cls, ref, pinned or {}), f"task {ref.name!r}")
    check_task(task)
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
    with _importing():
        module = _load_file(Path(place)) if place.endswith(".py") else _load_module(place)
    found = getattr(module, name, None)
    if not isinstance(found, type):
        classes = {k: v for k, v in vars(module).items() if isinstance(v, type) and v.__module__ == module.__name__}
        tasks = [k for k, v in classes.items() if issubclass(v, Task)]
        hint = "" if classes else f"The module defines no classes. Add class {name or 'Mine'}(weft.Task)."
        raise UnknownName.of(f"task class in {place}:", name, tasks or classes, hint)
    if not issubclass(found, Task):  # the name may come from a run folder, and a constructor can do anything
        raise _not_a_task(found)
    return found


def find_class(task: str) -> str:
    """Find the only task class in a file or module, and return its target, such as "path/to/file.py:Mine".

    The source is parsed but not executed. Returns "" if ``task`` is the name of a module that does not exist or defines
    no task. Raises TaskError if ``task`` is a file that defines no task, or if several tasks are defined.
    """
    place = task.removesuffix(":")
    path = check_file(place) if place.endswith(".py") else source_of(place)
    if path is None:
        return ""
    try:
        names = task_names(path.read_bytes(), str(path))
    except (SyntaxError, ValueError) as error:
        raise _import_failed(str(path), error.with_traceback(None)) from None
    except OSError as error:
        raise TaskError(f"Cannot read {place!r}: {error.strerror}.") from error
    if not names and not place.endswith(".py"):  # the name matches an unrelated module
        return ""
    if not names:
        raise TaskError(
            f"{place!r} defines no task. Add a subclass of weft.Task, such as class Mine(weft.Task). If it is a "
            f"script with its own training loop, use {weft_command('launch', place)} (see docs/scripts.md)."
        )
    if len(names) > 1:
        example = weft_command("run", f"{place}:{names[0]}")
        raise TaskError(f"{place!r} defines {len(names)} tasks: {', '.join(names)}. Select one, as in {example}")
    return f"{place}:{names[0]}"


def check_file(place: str) -> Path:
    path = Path(place)
    if place in PINNED or path.is_file():
        return path
    what = f"{place!r} is a folder" if path.is_dir() else f"There is no file {place!r}"
    raise TaskError(f"{what}{_suggest_file(path)}. Pass the path of a Python file, as in tasks/mine.py:MyTask.")


def _suggest_file(path: Path) -> str:
    """Suggest a Python file with a similar name in the same folder, or return ""."""
    near = difflib.get_close_matches(path.name, [each.name for each in path.parent.glob("*.py")], n=1)
    return f" (did you mean {str(path.with_name(near[0]))!r}?)" if near else ""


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
            f"method{'s' * (len(missing) > 1)}."
        )
    if not isinstance(task, Task):
        raise _not_a_task(type(task))
    check_arguments(task)


def _not_a_task(cls: type) -> TaskError:
    return TaskError(f"{cls.__name__} does not derive from weft.Task. Write class {cls.__name__}(weft.Task).")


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


def _load_file(path: Path) -> ModuleType:
    check_file(str(path))
    name = f"weft_task_{path.stem}"
    loader = PinnedLoader(name, str(path))
    spec = importlib.util.spec_from_file_location(name, path, loader=loader)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    default_to_fork()  # a new interpreter cannot import the module by this name
    folder = str(path.resolve().parent)
    if folder not in sys.path:
        sys.path.insert(0, folder)  # like `python file.py`, so that a task can import sibling modules
    try:
        loader.exec_module(module)
    except BaseException as error:
        del sys.modules[name]
        raise _import_failed(str(path), error) from error
    return module


def _load_module(name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name and (name == error.name or name.startswith(error.name + ".")):
            raise TaskError(
                f"There is no module {name!r}. Pass a built-in task, package.module:Class or path/to/file.py:Class."
            ) from error
        raise _import_failed(name, error) from error
    except Exception as error:
        raise _import_failed(name, error) from error


def _import_failed(what: str, error: BaseException) -> WeftError:
    frames = traceback.extract_tb(error.__traceback__)
    own = [
        f for f in frames if f.filename != __file__ and f.name != "get_code" and not f.filename.startswith("<frozen")
    ]
    lines = traceback.format_list(own) + traceback.format_exception_only(error)
    return TaskError(f"{what} raised {type(error).__name__} on import:\n{for_user(''.join(lines))}".rstrip())


def check_not_imported() -> None:
    """Raise TaskError if a run is started while a task is being imported, because every worker would start it too."""
    if IMPORTING.get():
        lines = [f"{f.filename}, line {f.lineno}," for f in traceback.extract_stack() if f.name == "<module>"]
        raise TaskError(
            f"{lines[-1] if lines else 'The task'} starts a run when it is imported, and every worker imports it. "
            'Move that call under `if __name__ == "__main__":`.'
        )
