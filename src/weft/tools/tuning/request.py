"""Conversion of the arguments of ``weft.tune`` to the command-line strings that a study stores."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import os
from collections.abc import Mapping, Sequence
from typing import Any

from weft.engine.pattern import Pattern
from weft.errors import ConfigError, WeftError
from weft.job.fitted_settings import DEFAULT_PATTERN
from weft.job.references import make_task_ref
from weft.job.task_pickling import pickled
from weft.patterns.registry import PATTERNS, stored_options
from weft.settings.options import construct, parse_assignments
from weft.tasks import TASKS
from weft.tools.tuning.space import as_text
from weft.utils.python_versions import signature


def name_task(task: Any, options: Mapping[str, Any]) -> tuple[str, dict[str, str] | None, type | None]:
    """Convert the task that was passed to ``weft.tune`` to a form that a study can store.

    Returns:
        A tuple of three items. The first is the task's name as `weft run` accepts it. The second is the task's options
        as strings, or None if the caller did not specify them. The third is the task's class, which is set only if the
        caller passed a class or an instance.
    """
    if task is None:
        return "", flat_options(options) or None, None
    if isinstance(task, str):
        return task if task in TASKS else make_task_ref(task, {}).target, flat_options(options) or None, None
    if isinstance(task, type):
        return _target_of(task), flat_options(options) or None, task
    if options:
        raise ConfigError(
            "task_options cannot be used with a task instance. Set the options on the instance, or pass the task's "
            "name or class."
        )
    cls = type(task)
    arguments = flat_options(arguments_of(task))
    with contextlib.suppress(WeftError):
        again = construct(
            cls, parse_assignments([f"{name}={value}" for name, value in arguments.items()], "task"), "task"
        )
        if _is_same(again, task):
            return _target_of(cls), arguments, cls
    raise ConfigError(
        f"Each trial builds its own {cls.__name__}, but this instance cannot be rebuilt from its attributes. Pass the "
        f"class instead: weft.tune({cls.__name__}, task_options={{...}}, ...)."
    )


def _is_same(one: Any, other: Any) -> bool:
    with contextlib.suppress(RuntimeError, ValueError):  # comparing tensors or arrays has no single truth value
        if vars(one) == vars(other):
            return True
    return pickled(one) == pickled(other)


def _target_of(cls: type) -> str:
    file = getattr(inspect.getmodule(cls), "__file__", None)
    return f"{os.path.realpath(file) if file and cls.__module__ == '__main__' else cls.__module__}:{cls.__name__}"


def arguments_of(built: Any) -> dict[str, Any]:
    """Recover an object's constructor arguments from its attributes, leaving out those that have default values."""
    defaults = {name: each.default for name, each in signature(type(built)).parameters.items()}
    values = {name: getattr(built, name, default) for name, default in defaults.items()}
    return {name: value for name, value in values.items() if repr(value) != repr(defaults[name])}


def options_for_patterns(options: Mapping[str, Any], patterns: Sequence[str]) -> dict[str, str]:
    """Flatten a study's fixed pattern options, and spell them as each of its ``patterns`` stores them."""
    flat = flat_options(options)
    nested = parse_assignments((f"{name}={text}" for name, text in flat.items()), "pattern")
    result: dict[str, str] = {}
    for name in patterns:
        result |= flat_options(stored_options(PATTERNS[name], nested)) if name in PATTERNS else flat
    return result


def flat_options(options: Mapping[str, Any]) -> dict[str, str]:
    """Flatten nested options: {"outer": {"kind": "diloco", "lr": 0.5}} -> {"outer": "diloco", "outer.lr": "0.5"}."""
    flat: dict[str, str] = {}
    for name, value in options.items():
        if isinstance(value, Pattern) and value.name != DEFAULT_PATTERN:  # an island's
            value = {"kind": value.name, **arguments_of(value)}
        elif dataclasses.is_dataclass(value):
            value = arguments_of(value)
        if isinstance(value, Mapping):
            flat |= {f"{name}.{inner}".removesuffix(".kind"): text for inner, text in flat_options(value).items()}
        else:
            flat[name] = as_text(value)
    return flat
