"""Helpers that give user code the same behavior on every supported version of Python."""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any


def signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of ``function``, even if its annotations use names that only a type checker imports."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    else:
        return inspect.signature(function)


def annotations_of(owner: Any) -> dict[str, Any]:
    """Return the annotations of a function or of a class without its bases. Some may be strings or unresolved."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format, get_annotations

        return get_annotations(owner, format=Format.FORWARDREF)
    else:
        return inspect.get_annotations(owner)


def type_hints(owner: Any, include_extras: bool = False) -> dict[str, Any]:
    """Return ``typing.get_type_hints(owner)``, without the annotations that cannot be evaluated at run time."""
    with suppress(Exception):
        return typing.get_type_hints(owner, include_extras=include_extras)

    # Evaluate one annotation at a time, in the scope that has defined it.
    hints: dict[str, Any] = {}
    for home in reversed(owner.__mro__) if isinstance(owner, type) else [inspect.unwrap(owner)]:
        module = sys.modules.get(home.__module__)
        names = {**vars(home), **getattr(home, "__globals__", vars(module) if module else {})}
        for name, annotation in annotations_of(home).items():
            hints.pop(name, None)
            with suppress(Exception):
                single = SimpleNamespace(__annotations__={name: annotation})
                hints |= typing.get_type_hints(single, names, include_extras=include_extras)
    return hints


def default_to_fork() -> None:
    """Make "fork" the default start method of ``multiprocessing``, as it was before Python 3.14.

    The other methods import a task's classes by name, for example in a DataLoader worker. That fails for a task that
    was loaded from a file or pickled by value. Unlike ``set_start_method``, this still lets the task choose a method.
    """
    import multiprocessing  # weft.Task imports this module, and must stay free of platform-specific code

    context: Any = multiprocessing.context
    context._default_context._default_context = multiprocessing.get_context("fork")
