"""Helpers that give user code the same behavior on every supported version of Python."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any


def signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of ``function``, even if its annotations use names that only a type checker imports."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    else:
        return inspect.signature(function)


def default_to_fork() -> None:
    """Make "fork" the default start method of ``multiprocessing``, as it was before Python 3.14.

    The other methods import a task's classes by name, for example in a DataLoader worker. That fails for a task that
    was loaded from a file or pickled by value. Unlike ``set_start_method``, this still lets the task choose a method.
    """
    import multiprocessing  # weft.Task imports this module, and must stay free of platform-specific code

    context: Any = multiprocessing.context
    context._default_context._default_context = multiprocessing.get_context("fork")
