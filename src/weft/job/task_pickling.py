"""Pickles task instances for the workers. If that fails, the error names the attribute or variable at fault."""

from __future__ import annotations

import inspect
import types
from collections.abc import Iterator, Mapping
from typing import Any

from weft.errors import TaskError
from weft.task import Task

SHOWN = 3  # the most unpicklable objects to name in the error


def pickled(task: Task) -> bytes:
    """Pickle ``task``. Raises TaskError if it holds or uses an object that cannot be pickled."""
    import cloudpickle

    try:
        made: bytes = cloudpickle.dumps(task)
        return made
    except Exception as error:
        task_name = type(task).__name__
        culprits = dict(unpicklable_parts(task, task_name, set()))
        shown = list(culprits.items())[:SHOWN]
        what = " and ".join(f"{name} ({kind_of(value)})" for name, value in shown) or str(error)
    raise TaskError(
        f"{task_name} cannot be sent to the workers, because {what} cannot be pickled. Create such objects in the "
        "task's data() or model(), or on first use, so that each worker has its own. Alternatively, pass the task by "
        f"name, as in weft.run('path/to/file.py:{task_name}'), so that each worker builds the task from the file."
    )


def kind_of(value: Any) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}".removeprefix("_").removeprefix("builtins.")


def unpicklable_parts(value: Any, name: str, seen: set[int]) -> Iterator[tuple[str, Any]]:
    """Yield the innermost parts of ``value`` that cannot be pickled, with their names."""
    seen.add(id(value))
    failing = [(n, part) for n, part in parts(value, name) if id(part) not in seen and not can_pickle(part)]
    if not failing and not isinstance(value, type | types.FunctionType):
        yield name, value
    for inner, part in failing:
        if id(part) not in seen:
            yield from unpicklable_parts(part, inner, seen)


def can_pickle(value: Any) -> bool:
    import cloudpickle

    try:
        cloudpickle.dumps(value)
    except Exception:
        return False
    return True


def parts(value: Any, name: str) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each object that is pickled together with ``value``.

    These are its attributes or items. For a function, they are the global and closure variables that it uses.
    """
    if isinstance(value, types.FunctionType):
        for used in names_in(value.__code__):
            if used in value.__globals__:
                yield used, value.__globals__[used]
        yield from inspect.getclosurevars(value).nonlocals.items()
        return
    if isinstance(value, type):
        for cls in value.__mro__:
            for key, part in vars(cls).items():
                part = getattr(part, "__func__", part)
                if isinstance(part, types.FunctionType) or not key.startswith("_"):
                    yield f"{cls.__name__}.{key}", part
        return
    if isinstance(value, Mapping):
        yield from ((f"{name}[{key!r}]", part) for key, part in value.items())
    elif isinstance(value, list | tuple | set):
        yield from ((f"{name}[{k}]", part) for k, part in enumerate(value))
    elif not isinstance(value, types.ModuleType):
        yield from ((f"{name}.{key}", part) for key, part in getattr(value, "__dict__", {}).items())
        yield type(value).__name__, type(value)


def names_in(code: types.CodeType) -> list[str]:
    """Return the names that ``code`` and its nested functions use."""
    inner = [name for const in code.co_consts if isinstance(const, types.CodeType) for name in names_in(const)]
    return [*code.co_names, *inner]
