"""The objects that a value refers to, including the variables that the user's functions name."""

from __future__ import annotations

import random
import threading
from collections.abc import Hashable, Iterator
from functools import cache
from types import BuiltinMethodType, FunctionType, MethodType, NoneType
from typing import Any, cast

from torch import nn
from torch.utils.data import Dataset

from weft.data.shards import Reader, Shards
from weft.engine.inspection.reach import named_globals, names_in
from weft.engine.inspection.rng_state import GENERATORS
from weft.engine.inspection.traversal import Child, Node, children, is_opaque
from weft.task import Task
from weft.task_support.progress import Progress
from weft.utils.tracebacks import is_library

GLOBAL_GENERATOR = cast(Any, random.random).__self__  # which Weft seeds


def references_of(thing: Any) -> Iterator[Child]:
    """Yield what ``thing`` refers to: its attributes or items, and the variables that the user's code names."""
    if isinstance(thing, MethodType):
        yield None, "function", thing.__func__
        if isinstance(thing.__self__, Task) and isinstance(thing.__func__, FunctionType):
            yield from task_attributes(thing.__self__, thing.__func__)
        else:
            yield None, "self", thing.__self__
    elif isinstance(thing, type):
        if thing.__module__ != "builtins":
            for name in members_of(thing):
                yield thing, name, vars(thing).get(name)
            yield None, "base", thing.__base__
    elif isinstance(thing, BuiltinMethodType):
        if isinstance(thing.__self__, GENERATORS) and thing.__self__ is not GLOBAL_GENERATOR:
            yield None, "self", thing.__self__
    elif isinstance(thing, threading.local):
        yield from children(thing)
    elif isinstance(thing, Reader):
        yield thing, "shards", thing.shards
        yield None, "class", type(thing)
    elif is_opaque(thing) and not isinstance(thing, Dataset | nn.Module | Shards):
        return
    elif isinstance(thing, FunctionType):
        yield from function_variables(thing)
    else:
        yield from children(thing)
        yield None, "class", type(thing)


def reference_identity(node: Node) -> Hashable:
    """Identify a bound method by its function and object, because each access creates a new method."""
    value = node.value
    if isinstance(value, MethodType):
        return value.__func__, id(value.__self__)
    return id(value)


def function_variables(function: FunctionType) -> Iterator[Child]:
    """Yield a function's closure and defaults, and the globals that it names if it is the user's."""
    for holder, key, value in children(function):
        if isinstance(value, Task):
            yield from task_attributes(value, function)
        else:
            yield holder, key, value
    yield from named_globals(function)


def task_attributes(task: Task, function: FunctionType) -> Iterator[Child]:
    """Yield only the attributes that ``function`` names, because training may change the task's other ones."""
    for name in names_in(function.__code__):
        member = getattr(type(task), name, None)
        if isinstance(member, property):
            member = member.fget
        if isinstance(member, FunctionType):
            yield task, name, MethodType(member, task)
        elif hasattr(task, name) and name != "device" and not isinstance(getattr(task, name), Progress):
            yield task, name, getattr(task, name)


@cache
def members_of(kind: type) -> list[str]:
    """Return the names of the user's methods and of the generators and settings in a class."""
    names = []
    for name, member in vars(kind).items():
        is_users = isinstance(member, FunctionType) and not is_library(member.__code__.co_filename)
        if name != "__init__" and (is_users or isinstance(member, (*GENERATORS, int, float, NoneType))):
            names.append(name)
    return names
