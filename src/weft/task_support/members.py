"""The optional members of a task, which must not interfere with a task that uses their names for its own purposes.

To that end, a member reads its caller's bytecode, and hides from ``hasattr``. Released tasks depend on this, so it is
frozen: add no further names.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any, TypeVar, cast
from weakref import WeakKeyDictionary

from weft.utils.python_versions import signature

T = TypeVar("T")

#: The arguments that Weft passes to each hook.
HOOKS = {
    "train_sampler": ("dataset",),
    "example_length": ("example",),
    "after_update": ("model",),
    "state_dict": (),
    "load_state_dict": ("state",),
}
STATE_HOOKS = ("state_dict", "load_state_dict")

_tested_names = WeakKeyDictionary[type, set[str]]()


class _Fallback:
    def __init__(self, member: Any) -> None:
        self.member = member

    def __set_name__(self, base: Any, name: str) -> None:
        self.base = base
        self.name = name

    def __get__(self, task: Any, owner: Any = None) -> Any:
        if owner is self.base:
            return self.member
        others = super(self.base, owner if task is None else task)
        if hasattr(others, self.name):
            return getattr(others, self.name)

        # A dataclass would take the member as the default of its field, and a task may test for its own attribute.
        if task is None or self.name in _assigned_names(owner):
            raise AttributeError(f"{owner.__name__!r} object has no attribute {self.name!r}")
        if hasattr(owner, "__getattr__"):
            try:
                return task.__getattr__(self.name)
            except (AttributeError, KeyError):
                pass
        if not _is_compiling() and _is_testing_for(self.name, sys._getframe(1)):
            tested_names(owner).add(self.name)
            if self.name != "progress":  # unlike the other members, it may affect the result
                raise AttributeError(f"{owner.__name__!r} object has no attribute {self.name!r} of its own")
        return self.member.__get__(task, owner)


def _is_compiling() -> bool:
    import torch

    return torch.compiler.is_dynamo_compiling()


def _is_testing_for(name: str, caller: FrameType) -> bool:
    """Return True if ``caller`` is running ``getattr`` or ``hasattr`` with this literal name, and not ``task.name``."""
    code = caller.f_code
    return name in code.co_consts and "CALL" in dis.opname[code.co_code[caller.f_lasti]]


def tested_names(cls: type) -> set[str]:
    """Return the live set of the optional members that a task has looked up as if they were its own attributes."""
    return _tested_names.setdefault(cls, set())


class _WatchedHook:
    """A stand-in for a task's method, which reports the calls that do not come from Weft."""

    def __init__(self, task: Any, name: str, on_call: Callable[[str], None]) -> None:
        self.__self__ = task
        self.__name__ = name
        self.__wrapped__ = getattr(task, name)
        self._on_call = on_call
        self._is_running = False

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if not self._is_running:  # a hook may be recursive
            self._on_call(self.__name__)
        return self.__wrapped__(*args, **kwargs)

    def call_as_hook(self, argument: Any) -> Any:
        self._is_running = True
        try:
            return self.__wrapped__(argument)
        finally:
            self._is_running = False

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self.__self__, self.__name__)  # ``datasets`` pickles the task to name its cache files


@contextmanager
def watching_after_update(task: Any, on_call: Callable[[str], None]) -> Iterator[None]:
    """Pass the hook's name to ``on_call`` whenever the user's code calls it, for example from an optimizer."""
    if find_hook(task, "after_update") is None:
        yield
        return
    vars(task)["after_update"] = _WatchedHook(task, "after_update", on_call)
    try:
        yield
    finally:
        vars(task).pop("after_update", None)


@contextmanager
def recording_sampler_calls(task: Any) -> Iterator[list[Any]]:
    """Collect the arguments of the task's own calls of ``train_sampler``.

    This patches the class, because a task may serialize its own attributes, for example to log its options.
    """
    arguments: list[Any] = []
    owner: Any = next((cls for cls in _user_classes(type(task)) if "train_sampler" in vars(cls)), object)
    method = vars(owner).get("train_sampler")
    if not inspect.isfunction(method):
        yield arguments
        return

    def train_sampler(self: Any, *args: Any, **kwargs: Any) -> Any:
        arguments.extend([*args, *kwargs.values()])
        return method(self, *args, **kwargs)

    owner.train_sampler = train_sampler
    try:
        yield arguments
    finally:
        owner.train_sampler = method


def double_call_warning(task: Any, hook: str) -> str:
    return (
        f"The task calls {type(task).__name__}.{hook} itself, but Weft also calls it as a hook. If the method is not "
        "meant for Weft, rename it and start a new run."
    )


def fallback(member: T) -> T:
    """Decorate a method or property of ``Task``, so that any attribute of a task or of its mixins takes precedence."""
    return cast(T, _Fallback(member))


def find_hook(task: Any, name: str) -> Callable[..., Any] | None:
    """Return the task's method ``name`` if it is a hook. Callers must also check ``Config.task_hooks``."""
    return None if why_no_hook(task, name) else _own_method(task, name)


def why_no_hook(task: Any, name: str) -> str:
    """Return why the task's method ``name`` is not a hook. Return "" if it is one, or if there is no such method."""
    if _own_method(task, name) is None:
        return ""
    if name not in STATE_HOOKS and name in _names_used_in_training(type(task), name):  # type: ignore[arg-type]
        return "the task calls it itself"
    for required in STATE_HOOKS if name in STATE_HOOKS else (name,):
        if not _takes(_own_method(task, required), HOOKS[required]):
            return f"the task has no method {required}({', '.join(['self', *HOOKS[required]])})"
    return ""


def own_members(task: Any) -> dict[str, Any]:
    """Return the attributes of the task, and of the classes that the user wrote for it."""
    holders = [*reversed(_user_classes(type(task))), task]
    return {name: member for holder in holders for name, member in vars(holder).items()}


def uncalled_methods(task: Any) -> list[str]:
    """Return the task's own public methods that none of its methods reaches through ``self``."""
    members = own_members(task)
    used = {name for method in members for kind, name in _uses_of_self(type(task), method) if kind == "LOAD"}
    return [name for name, member in members.items() if callable(member) and name[0] != "_" and name not in used]


def _own_method(task: Any, name: str) -> Callable[..., Any] | None:
    """Return the method that one of the user's classes defines, unless an attribute hides it."""
    if name in getattr(task, "__dict__", ()):
        attribute = vars(task)[name]
        return attribute.call_as_hook if isinstance(attribute, _WatchedHook) else None
    for cls in _user_classes(type(task)):
        if name in vars(cls):
            member = vars(cls)[name]
            if getattr(member, "__module__", "") == "weft.task":  # a subclass has restored the default
                return None
            is_method = isinstance(member, classmethod) or (callable(member) and hasattr(type(member), "__get__"))
            return member.__get__(task, type(task)) if is_method else None
    return None


def _takes(method: Callable[..., Any] | None, arguments: tuple[str, ...]) -> bool:
    if method is None:
        return False
    try:
        signature(method).bind(*arguments)
    except TypeError:
        return False
    return True


def _user_classes(cls: type) -> list[type]:
    return [each for each in cls.__mro__ if each.__module__ != "weft.task" and not each.__module__.startswith("torch.")]


@cache
def _assigned_names(cls: type) -> set[str]:
    return {name for method in dir(cls) for kind, name in _uses_of_self(cls, method) if kind == "STORE"}


@cache
def _names_used_in_training(cls: type, hook: str) -> list[str]:
    """Return the methods that run without ``hook``, and the attributes that they reach through ``self``."""
    names = ["__init__", "__post_init__", "data", "model", "collate", "loss", "optimizer", "schedule", "evaluate"]
    if hook == "example_length":
        names += ["train_sampler", "after_update", "num_examples"]
    for method in names:  # which grows meanwhile
        names += {name for kind, name in _uses_of_self(cls, method) if kind == "LOAD"} - set(names)
    return names


def _uses_of_self(cls: type, method: str) -> Iterator[tuple[str, str]]:
    """Yield ("LOAD", name) or ("STORE", name) for each ``self.name`` in the definitions of ``method``."""
    for base in _user_classes(cls):
        member = vars(base).get(method)
        function = member.fget if isinstance(member, property) else member
        if inspect.isfunction(function):
            yield from _uses_in(getattr(inspect.unwrap(function), "__code__", function.__code__))


def _uses_in(code: CodeType) -> Iterator[tuple[str, str]]:
    for previous, instruction in pairwise(dis.get_instructions(code)):
        if instruction.opname in ("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR"):
            loaded = previous.argval if isinstance(previous.argval, tuple) else (previous.argval,)
            if loaded[-1:] == ("self",):
                yield instruction.opname.partition("_")[0], instruction.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType) and "self" in constant.co_freevars:  # a nested class has its own
            yield from _uses_in(constant)
