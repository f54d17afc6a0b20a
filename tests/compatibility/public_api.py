"""A description of everything that a program or a command line may name, and the rules by which it may change.

Functions, commands, patterns, tasks and codecs are all described as signatures. A signature is a list of parameters in
Python's notation, such as ``["task", "*", "steps=None"]``. A default that is not a literal is written as ``...``.
"""

from __future__ import annotations

import inspect
import pkgutil
from collections.abc import Iterable, Iterator
from inspect import Parameter
from typing import Any, NamedTuple

import typer.main

from weft.cli import app
from weft.codecs.spec import CODECS
from weft.patterns.registry import PATTERNS
from weft.settings.options import describe
from weft.tasks import TASKS

Api = dict[str, list[str]]

MODULES = ("weft", "weft.data", "weft.testing", "weft.testing.hosts")
#: Names outside these modules that the manual uses.
DOCUMENTED = (
    "weft.cost.bucket_bytes",
    "weft.data.formats.Windows",
    "weft.tasks.hospitals.Hospitals",
    "weft.tasks.hospitals.NUM_SITES",
)
#: Classes that users get only as return values. Their members are public, but their location and constructor are not.
RETURNED = {"weft.attach()": "weft.scripts.attached.run.AttachedRun"}
#: Users only construct the subclasses of these.
OPAQUE_BASES = {"Pattern", "Cluster"}


def describe_api() -> Api:
    """Return the signature of each public name of the imported Weft."""
    api: Api = {}
    for name, value in _public_objects():
        api[name] = _signature(value)
        api.update(_members(name, value))
    for name, path in RETURNED.items():
        api.update(_members(name, pkgutil.resolve_name(path)))
    api.update(_commands("weft", typer.main.get_command(app)))
    for name, pattern in PATTERNS.items():
        api.update(_options(f"pattern {name}", pattern))
    for name, task in TASKS.items():
        api.update(_options(f"task {name}", pkgutil.resolve_name(task.target)))
    for name, codec in CODECS.items():
        api[f"codec {name}"] = _positional_only(argument.default is None for argument in codec.arguments)
    return dict(sorted(api.items()))


def _public_objects() -> Iterator[tuple[str, Any]]:
    for module_name in MODULES:
        module = pkgutil.resolve_name(f"{module_name}:")
        for name in getattr(module, "__all__", None) or dir(module):
            value = getattr(module, name)
            if module_name == "weft" or (not name.startswith("_") and _is_from_weft(value)):
                yield f"{module_name}.{name}", value
    for name in DOCUMENTED:
        yield name, pkgutil.resolve_name(name)


def _is_from_weft(value: Any) -> bool:
    return getattr(value, "__module__", "").startswith("weft")


def _members(name: str, cls: Any) -> Iterator[tuple[str, list[str]]]:
    if not inspect.isclass(cls) or OPAQUE_BASES & {base.__name__ for base in cls.__mro__}:
        return
    for member_name, member in inspect.getmembers(cls):
        function = member.fget if isinstance(member, property) else member
        if not member_name.startswith("_") and callable(function) and _is_from_weft(function):
            yield f"{name}.{member_name}", _signature(function)


def _signature(value: Any) -> list[str]:
    if getattr(value, "_is_protocol", False):
        return []
    try:
        signature = inspect.signature(value)
    except (TypeError, ValueError):  # a constant, or a class with a built-in constructor
        return []
    words = []
    for parameter in signature.parameters.values():
        if parameter.name == "self":
            continue
        if parameter.kind is Parameter.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        if parameter.kind is Parameter.POSITIONAL_ONLY:
            words.append(f"{len(words) + 1}{_default(parameter.default)}")
        else:
            stars = {Parameter.VAR_POSITIONAL: "*", Parameter.VAR_KEYWORD: "**"}.get(parameter.kind, "")
            words.append(f"{stars}{parameter.name}{_default(parameter.default)}")
    return words


def _default(value: Any) -> str:
    if value is Parameter.empty:
        return ""
    is_literal = value is None or type(value) in (bool, int, float) or type(value).__repr__ is str.__repr__
    return f"={value!r}" if is_literal else "=..."


def _positional_only(are_required: Iterable[bool]) -> list[str]:
    """Name the parameters by their position, because callers never write their names."""
    return [f"{number}" if is_required else f"{number}=..." for number, is_required in enumerate(are_required, 1)]


def _commands(name: str, command: Any) -> Iterator[tuple[str, list[str]]]:
    arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
    words = [*_positional_only(argument.required for argument in arguments), "*"]
    for option in command.params:
        if option.param_type_name == "option":
            default = "" if option.required else "=..."
            words += [f"{spelling}{default}" for spelling in (*option.opts, *option.secondary_opts)]
    yield f"command {name}", words
    for child_name, child in getattr(command, "commands", {}).items():
        yield from _commands(f"{name} {child_name}", child)


def _options(name: str, cls: type) -> Iterator[tuple[str, list[str]]]:
    """Yield the ``-o`` or ``-t`` options of a class, and the values of each option that has a fixed set of them."""
    options = describe(cls)
    yield name, ["*", *(option.name if option.default == "required" else f"{option.name}=..." for option in options)]
    for option in options:
        if "|" in option.type:
            yield f"{name}, values of {option.name}", ["*", *(f"{value}=..." for value in option.type.split("|"))]


class Signature(NamedTuple):
    positional: list[str]
    defaults: dict[str, str]  # "" for a required parameter
    variadic: set[str]  # "*" and "**"

    @classmethod
    def parse(cls, words: list[str]) -> Signature:
        signature = cls([], {}, set())
        is_positional = True
        for word in words:
            name, _, default = word.partition("=")
            if not name.startswith("*"):
                signature.defaults[name] = default
                if is_positional:
                    signature.positional.append(name)
                continue
            is_positional = False
            if name != "*":
                signature.variadic.add("**" if name.startswith("**") else "*")
        return signature


def find_breaks(released: Api, current: Api) -> list[str]:
    """List the changes that could break a program that was written for ``released``."""
    breaks = []
    for name, words in released.items():
        if name not in current:
            breaks.append(f"{name} was removed")
            continue
        changes = _signature_breaks(Signature.parse(words), Signature.parse(current[name]))
        breaks += [f"{name}: {change}" for change in changes]
    return breaks


def _signature_breaks(old: Signature, new: Signature) -> Iterator[str]:
    # A parameter must keep its name even next to **kwargs, which might reject or ignore it.
    for name, default in old.defaults.items():
        if name not in new.defaults:
            yield f"{name} was removed"
        elif default and not new.defaults[name]:
            yield f"{name} is now required"
        elif default not in ("", "...", new.defaults[name]):
            yield f"the default of {name} changed from {default} to {new.defaults[name]}"
    for name, default in new.defaults.items():
        if name not in old.defaults and not default:
            yield f"{name} is new and required"
    for position, name in enumerate(old.positional):
        if name in new.defaults and new.positional[position : position + 1] != [name]:
            yield f"{name} is no longer positional parameter {position + 1}"
    for stars in sorted(old.variadic - new.variadic):
        yield f"the {stars} parameter was removed"
