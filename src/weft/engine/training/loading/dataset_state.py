"""Tracking of the values that a dataset's code uses, such as its generators, counters and settings.

``AttributeState`` skips datasets, because it checksums everything that it finds. This search is fast enough to run at
every step, because it only samples large containers.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Container, Iterator, Mapping
from functools import cache
from multiprocessing.sharedctypes import Synchronized
from types import CodeType, FunctionType, MethodType, NoneType
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn
from torch.utils.data import Dataset, IterableDataset

from weft.data.shards import Reader, Shards
from weft.engine.training.attributes.attribute_state import PLAIN, child_path, has_no_state, has_state_dict
from weft.engine.training.attributes.object_parts import MAPPINGS, SEQUENCES, children_of, set_child
from weft.engine.training.rng_state import GENERATORS, generator_state, set_generator_state
from weft.task import Task
from weft.utils.tracebacks import is_library

MAX_VALUES = 1000
MAX_ITEMS = 32  # a longer container holds data, of which this many items are sampled


class Reference(NamedTuple):
    holder: Any
    key: Any
    value: Any


class DatasetState:
    """The values that are reachable from ``sources``, such as a dataset and a collate function, by path."""

    def __init__(self, **sources: Any) -> None:
        self.sources = sources
        self._baseline: dict[str, Any] = {}

    @classmethod
    def of(cls, task: Task, train: Any, test: Any) -> DatasetState:
        """Track what a task's batches are built from, apart from a training stream, which its feed saves."""
        return cls(train=None if isinstance(train, IterableDataset) else train, validation=test, collate=task.collate)

    def references(self) -> dict[str, Reference]:
        """Search breadth first, so that the limit leaves out the internals of libraries."""
        found: dict[str, Reference] = {}
        seen = set()
        queue = deque((name, Reference(self.sources, name, value)) for name, value in self.sources.items())
        while queue and len(found) < MAX_VALUES:
            path, reference = queue.popleft()
            found[path] = reference
            value = reference.value
            identity = (value.__func__, id(value.__self__)) if isinstance(value, MethodType) else id(value)
            if identity not in seen:
                seen.add(identity)
                queue.extend((child_path(path, each.key), each) for each in references_of(value))
        return found

    def remember(self) -> None:
        """Make the current values the baseline for ``changed``."""
        self._kept = self.references()  # keep the objects alive, so that their IDs are not reused
        self._baseline = {path: mark_of(each.value) for path, each in self._kept.items()}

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
        return bool(mark_of(value) != self._baseline.get(path, ()))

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
        for path, (holder, key, value) in self.references().items():
            if path not in state:
                continue
            if isinstance(value, GENERATORS):
                set_generator_state(value, state[path])
            elif has_state_dict(value):
                value.load_state_dict(state[path])
            elif isinstance(holder, type):
                setattr(holder, key, state[path])
            elif not isinstance(holder, tuple):
                set_child(holder, key, state[path])


def references_of(thing: Any) -> Iterator[Reference]:
    """Yield what ``thing`` refers to: its attributes or items, and the variables that the user's code names."""
    if isinstance(thing, (*PLAIN, *GENERATORS, Tensor, np.ndarray, np.generic)):
        return
    if isinstance(thing, MethodType):
        yield Reference(None, "function", thing.__func__)
        if isinstance(thing.__self__, Task) and isinstance(thing.__func__, FunctionType):
            yield from task_attributes(thing.__self__, thing.__func__)
        else:
            yield Reference(None, "self", thing.__self__)
    elif isinstance(thing, type):
        if thing.__module__ != "builtins":
            yield from (Reference(thing, name, vars(thing).get(name)) for name in members_of(thing))
            yield Reference(None, "base", thing.__base__)
    elif isinstance(thing, (*SEQUENCES, *MAPPINGS)) and len(thing) > MAX_ITEMS:  # type: ignore[arg-type]
        return
    elif isinstance(thing, Dataset | nn.Module | Reader | Shards) or not has_no_state(thing):
        for key, value in ({"shards": thing.shards} if isinstance(thing, Reader) else children_of(thing)).items():
            if isinstance(value, Task) and isinstance(thing, FunctionType):
                yield from task_attributes(value, thing)
            else:
                yield Reference(thing, key, value)
        if not isinstance(thing, FunctionType):
            yield Reference(None, "class", type(thing))
        elif not is_library(thing.__code__.co_filename):
            variables = thing.__globals__
            yield from (Reference(variables, n, variables[n]) for n in names_in(thing.__code__) if n in variables)


def task_attributes(task: Task, function: FunctionType) -> Iterator[Reference]:
    """Yield only the attributes that ``function`` names, because training may change the task's other ones."""
    for name in names_in(function.__code__):
        member = getattr(type(task), name, None)
        member = member.fget if isinstance(member, property) else member
        if isinstance(member, FunctionType):
            yield Reference(task, name, MethodType(member, task))
        elif hasattr(task, name) and name != "device":
            yield Reference(task, name, getattr(task, name))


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


def mark_of(value: Any) -> Any:
    """Return a summary that differs if ``value`` was replaced, or if it or a sample of its items was modified."""
    if isinstance(value, PLAIN):
        return value if value == value else "nan"
    if isinstance(value, MethodType):
        return value.__func__
    detail: Any = None
    if isinstance(value, Tensor) and not value.is_inference():
        detail = value._version
    elif isinstance(value, np.ndarray) and value.flags.writeable:
        detail = value.flat[:: 1 + value.size // MAX_VALUES].tobytes()
    elif isinstance(value, Synchronized):
        detail = value.value
    elif isinstance(value, list):
        detail = len(value), [id(item) for item in value[:: 1 + len(value) // MAX_ITEMS]]
    elif isinstance(value, (*SEQUENCES, *MAPPINGS)):
        detail = len(value)  # type: ignore[arg-type]
    return id(value), detail
