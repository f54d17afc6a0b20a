"""An estimate of the objects that some code can reach, from the names in that code.

It tells what training may rewrite in a dataset from what loading keeps for itself. The estimate only selects what is
watched, saved or reset. The comparisons of batches and of restores notice if it is wrong.
"""

from __future__ import annotations

import dis
from collections.abc import Iterable, Iterator, Mapping
from functools import cache, cached_property, partial
from itertools import islice
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from weft.engine.inspection.object_parts import COLLECTIONS
from weft.engine.inspection.traversal import ATOMS, DATASET_LIMITS, Child, Traversal, children
from weft.task import Task
from weft.utils.tracebacks import is_library

MAX_VALUES = 2000  # a search stops after this many
TRAINING = (
    "loss",
    "evaluate",
    "summarise",
    "optimizer",
    "schedule",
    "after_update",
    "__call__",
    "forward",
    "__setitem__",
)
LOADING = ("__getitem__", "__getitems__", "__call__", "forward")
#: The task's methods that do not run during training, although its code may use the same names.
SETUP = ("data", "model", "collate")
#: The same for the subclasses of these classes. The loop of a ``Trainer`` names ``set_epoch``, but Weft never runs it.
NOT_RUN = {"weft.trainer.task.TrainerTask": "trainer", "transformers.trainer.Trainer": "train"}


class Reach:
    """The code that the methods called ``entries`` may run, starting from ``roots``, and the objects that it names.

    Attributes:
        names: The attributes and globals that the code mentions.
        objects: What it reaches through them, by ID.
    """

    def __init__(self, roots: Mapping[str, Any], entries: Iterable[str]) -> None:
        self.names = set(entries)
        self.objects: dict[int, Any] = {}
        self._code: set[CodeType] = set()
        known = 0
        while known < len(self.names):
            known = len(self.names)
            traversal = Traversal(roots, DATASET_LIMITS)
            for node in islice(traversal, MAX_VALUES):
                self.objects[id(node.value)] = node.value
                if not isinstance(node.value, ATOMS):
                    traversal.enter(node, self._named_parts(node.value))

    @classmethod
    def of_training(cls, task: Task) -> Reach:
        return cls({"task": task}, TRAINING)

    @cached_property
    def assigned(self) -> set[str]:
        """The attributes and variables that the code assigns to."""
        return {name for code in self._code for name in _assigned_in(code)}

    def _named_parts(self, value: Any) -> Iterator[Child]:
        if isinstance(value, FunctionType):
            self._code.add(value.__code__)
            self.names.update(names_in(value.__code__))
            yield from children(value)
            yield from named_globals(value)
        elif isinstance(value, MethodType | staticmethod | classmethod | property | cached_property):
            for name in ("__func__", "__self__", "fget", "fset", "func"):
                yield value, name, getattr(value, name, None)
        elif isinstance(value, (*COLLECTIONS, partial)):
            yield from children(value)
        elif isinstance(value, type):
            skipped = _methods_not_run(value)
            for base in value.__mro__[:-1]:
                for name, member in vars(base).items():
                    if name in self.names and name not in skipped:
                        yield base, name, member
        elif not isinstance(value, ModuleType):
            yield from (child for child in children(value) if child[1] in self.names)
            yield None, "class", type(value)


def _methods_not_run(cls: type) -> set[str]:
    bases = (f"{base.__module__}.{base.__qualname__}" for base in cls.__mro__)
    return {NOT_RUN[base] for base in bases if base in NOT_RUN}.union(SETUP if issubclass(cls, Task) else ())


def named_globals(function: FunctionType) -> Iterator[Child]:
    """Yield the globals that a user's function names, in its own module and in other modules of the user."""
    if is_library(function.__code__.co_filename):
        return
    names = dict.fromkeys(names_in(function.__code__))
    namespaces = [function.__globals__]
    for variables in namespaces:
        for name in names:
            if name not in variables:
                continue
            value = variables[name]
            yield variables, name, value
            if _is_users_module(value) and all(vars(value) is not each for each in namespaces):
                namespaces.append(vars(value))


def _is_users_module(value: Any) -> bool:
    file = vars(value).get("__file__") if isinstance(value, ModuleType) else None
    return isinstance(file, str) and not is_library(file)


@cache
def names_in(code: CodeType) -> tuple[str, ...]:
    nested = (name for each in code.co_consts if isinstance(each, CodeType) for name in names_in(each))
    return (*code.co_names, *nested)


@cache
def _assigned_in(code: CodeType) -> set[str]:
    names = set()
    for each in dis.get_instructions(code):
        is_nonlocal = each.opname == "STORE_DEREF" and each.argval in code.co_freevars
        if is_nonlocal or each.opname in ("STORE_ATTR", "STORE_GLOBAL"):
            names.add(each.argval)
    return names.union(*(_assigned_in(each) for each in code.co_consts if isinstance(each, CodeType)))
