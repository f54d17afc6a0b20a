"""Tracking of the values that a dataset's code uses, such as its generators, counters and settings.

``AttributeState`` skips datasets, because it checksums everything that it finds. This search is fast enough to run at
every step, because it only samples large containers.
"""

from __future__ import annotations

import inspect
from collections.abc import Container, Hashable, Iterator, Mapping
from functools import cache
from types import CodeType, FunctionType, MethodType, NoneType
from typing import Any

from torch import nn
from torch.utils.data import Dataset, IterableDataset

from weft.data.shards import Reader, Shards
from weft.engine.training.fingerprints import shallow_fingerprint
from weft.engine.training.object_parts import has_state_dict, set_child
from weft.engine.training.rng_state import GENERATORS, generator_state, set_generator_state
from weft.engine.training.traversal import ATOMS, DATASET_LIMITS, Child, Node, Traversal, children, is_opaque
from weft.task import Task
from weft.utils.tracebacks import is_library

MAX_VALUES = 1000  # the search stops after this many


class DatasetState:
    """The values that are reachable from ``sources``, such as a dataset and a collate function, by path."""

    def __init__(self, **sources: Any) -> None:
        self.sources = sources
        self._baseline: dict[str, Any] = {}

    @classmethod
    def of(cls, task: Task, train: Any, test: Any) -> DatasetState:
        """Track what a task's batches are built from, apart from a training stream, which its feed saves."""
        if isinstance(train, IterableDataset):
            train = None
        return cls(train=train, validation=test, collate=task.collate)

    def references(self) -> dict[str, Node]:
        """Search breadth first, so that the limit leaves out the internals of libraries."""
        found = {}
        traversal = Traversal(self.sources, DATASET_LIMITS, identity=_identity)
        for node in traversal:
            found[node.path] = node
            if len(found) == MAX_VALUES:
                break
            if not isinstance(node.value, (*ATOMS, *GENERATORS)):
                traversal.enter(node, references_of(node.value))
        return found

    def remember(self) -> None:
        """Make the current values the baseline for ``changed``."""
        self._kept = self.references()  # keep the objects alive, so that their IDs are not reused
        self._baseline = {path: shallow_fingerprint(each.value) for path, each in self._kept.items()}

    def changed(self) -> list[str]:
        return [path for path, each in self.references().items() if self._has_changed(path, each.value)]

    def grown(self) -> list[str]:
        """Return the paths of the user's dicts and sets whose size has changed, such as a vocabulary or a cache."""
        paths = []
        for path, (holder, _, value) in self._kept.items():
            if isinstance(value, dict | set) and self._has_changed(path, value):
                if not is_library(getattr(inspect.getmodule(type(holder)), "__file__", "")):
                    paths.append(path)
        return paths

    def _has_changed(self, path: str, value: Any) -> bool:
        return bool(shallow_fingerprint(value) != self._baseline.get(path, ()))

    def state_dict(self, counters: Container[str]) -> dict[str, Any]:
        """Return the state of the generators and of objects with a ``state_dict``, and the numbers in ``counters``.

        Another number may describe something that is not saved, such as which file is in memory.
        """
        state: dict[str, Any] = {}
        for path, (_, _, value) in self.references().items():
            if isinstance(value, GENERATORS):
                state[path] = generator_state(value)
            elif has_state_dict(value) and not isinstance(value, nn.Module | type):
                state[path] = value.state_dict()
            elif isinstance(value, int | float) and path in counters:
                state[path] = value
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for path, (holder, keys, value) in self.references().items():
            if path not in state:
                continue
            if isinstance(value, GENERATORS):
                set_generator_state(value, state[path])
            elif has_state_dict(value):
                value.load_state_dict(state[path])
            elif isinstance(holder, type):
                setattr(holder, keys[-1], state[path])
            elif not isinstance(holder, tuple):
                set_child(holder, keys[-1], state[path])


def _identity(node: Node) -> Hashable:
    """Identify a bound method by its function and object, because each access creates a new method."""
    value = node.value
    if isinstance(value, MethodType):
        return value.__func__, id(value.__self__)
    return id(value)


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


def function_variables(function: FunctionType) -> Iterator[Child]:
    """Yield a function's closure and defaults, and the globals that it names if it is the user's."""
    for holder, key, value in children(function):
        if isinstance(value, Task):
            yield from task_attributes(value, function)
        else:
            yield holder, key, value
    if not is_library(function.__code__.co_filename):
        variables = function.__globals__
        for name in names_in(function.__code__):
            if name in variables:
                yield variables, name, variables[name]


def task_attributes(task: Task, function: FunctionType) -> Iterator[Child]:
    """Yield only the attributes that ``function`` names, because training may change the task's other ones."""
    for name in names_in(function.__code__):
        member = getattr(type(task), name, None)
        if isinstance(member, property):
            member = member.fget
        if isinstance(member, FunctionType):
            yield task, name, MethodType(member, task)
        elif hasattr(task, name) and name != "device":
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


@cache
def names_in(code: CodeType) -> tuple[str, ...]:
    nested = (name for each in code.co_consts if isinstance(each, CodeType) for name in names_in(each))
    return (*code.co_names, *nested)
