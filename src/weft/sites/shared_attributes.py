"""The attributes that a task declares with ``weft.Shared``. Each one is compared, or else the site cannot take part.

They travel among the other encodings, so the messages keep the fields that earlier releases know. The offer has an
entry for each declared name. It is the digest of the server's value, or empty if the sites must compare the value with
each other.
"""

from __future__ import annotations

import dataclasses
import datetime
import enum
import inspect
from collections.abc import Iterable, Mapping, Set
from decimal import Decimal
from numbers import Integral, Real
from types import SimpleNamespace
from typing import Any

from torch import nn

from weft.data.schema import Schema
from weft.errors import TaskError
from weft.sites.encodings import (
    DATASETS,
    Digests,
    attributes_of,
    declared_names,
    digest_of,
    globals_of,
    is_tokenizer,
    listed,
    local_names,
)
from weft.sites.messages import Ready
from weft.task import Task

PREFIX = "shared "  # of a declared name among the encodings, whose other paths have no spaces
CONFIRMATION = ""  # the key in Ready.encodings by which a site confirms the declaration; no site has this name
REMEDY = "The task declares it as shared, so use the same value everywhere."


class NotComparable(TaskError):
    """Raised for a declared attribute that cannot be compared. The message never quotes a value."""


def server_digests(task: Task, model: nn.Module) -> Digests:
    """Return the offer's entries. The server has no data, so it leaves missing and empty values to the sites."""
    digests = {}
    for name in declared_names(task):
        digests[PREFIX + name] = b""
        attribute = name.removeprefix("self.").partition(".")[0]
        if attribute != "model" and hasattr(type(inspect.getattr_static(task, attribute, None)), "__get__"):
            continue  # a property may read data
        try:
            value = _canonical(name, look_up(name, task, model))
        except Exception:  # each site reports it, unless its data() removes the cause
            continue
        if value not in (None, [], ("map", []), ("set", []), ""):
            digests[PREFIX + name] = digest_of(value)
    return digests


def site_values(task: Task, model: nn.Module, datasets: tuple[Any, Any]) -> dict[str, Any]:
    """Return the declared values by name."""
    values = {}
    for name in declared_names(task):
        for local in local_names(task):
            if f"{local.removeprefix('self.')}.".startswith(f"{name.removeprefix('self.')}."):
                raise NotComparable(
                    f"The task declares {name!r} as shared, but lists {local!r} in local_attributes. Remove one."
                )
        values[name] = look_up(name, task, model, datasets)
    return values


def site_digests(values: Mapping[str, Any]) -> Digests:
    return {PREFIX + name: digest_of(_canonical(name, value)) for name, value in values.items()}


def look_up(name: str, task: Task, model: nn.Module, datasets: tuple[Any, ...] = ()) -> Any:
    """Return the value of a declared name. Each part of it is an attribute, a key or an index."""
    roots = {"self": task, "model": model, **dict(zip(DATASETS, datasets))}
    parts = name.split(".")
    value: Any = task
    if parts[0] in ("self", "model", *DATASETS):
        value = roots
    elif parts[0] not in attributes_of(task) and parts[0] in globals_of(task):
        value = globals_of(task)
    for part in parts:
        try:
            value = _child(value, part)
        except (AttributeError, IndexError):
            raise NotComparable(
                f"The task declares {name!r} as shared, but its {type(value).__name__} has no {part!r} after data() "
                "and model(). Correct the name in weft.Shared, or set the attribute."
            ) from None
    return value


def _child(holder: Any, part: str) -> Any:
    if isinstance(holder, Mapping) and part in holder:
        return holder[part]
    if isinstance(holder, list | tuple) and part.isdecimal():
        return holder[int(part)]
    return getattr(holder, part)


def _canonical(name: str, value: Any) -> object:
    try:
        return _plain(value)
    except (TypeError, ValueError, RuntimeError) as error:  # includes cycles, and tensors that have no list form
        kind = error.args[0] if isinstance(error, _Unsupported) else type(value).__name__
        raise NotComparable(
            f"The task declares {name!r} as shared, but its {kind} cannot be compared. Declare the attributes that "
            "hold its numbers, strings, lists, maps or arrays instead, as in weft.Shared('encoder.classes_')."
        ) from None


class _Unsupported(TypeError):
    pass


def _plain(value: Any) -> object:
    """Return a form of ``value`` whose repr depends neither on the process nor on the library that holds it."""
    if isinstance(value, enum.EnumType):
        return _plain(value.__members__)
    if isinstance(value, enum.Enum):
        return "member", value.name, _plain(value.value)
    if value is None or isinstance(value, Schema | datetime.date | datetime.time | datetime.timedelta):
        return value
    if isinstance(value, str):
        return str(value)
    if isinstance(value, Integral):
        return int(value)
    if isinstance(value, Real | Decimal):
        number = float(value)
        return int(number) if number.is_integer() else number
    if isinstance(value, bytes):
        return bytes(value)
    return _plain_container(value)


def _plain_container(value: Any) -> object:
    """Apply ``_plain`` to the contents of a tokenizer, collection, record or array."""
    if is_tokenizer(value):
        return _plain(value.get_vocab())
    if isinstance(value, Mapping):
        return "map", sorted(map(_plain, value.items()), key=repr)
    if isinstance(value, Set):
        return "set", sorted(map(_plain, value), key=repr)
    if isinstance(value, list | tuple | range):
        return list(map(_plain, value))
    if isinstance(value, SimpleNamespace):
        return _plain(vars(value))
    if dataclasses.is_dataclass(type(value)):
        return _plain({field.name: getattr(value, field.name) for field in dataclasses.fields(value)})
    if hasattr(type(value), "iloc"):  # pandas, whose labels belong to the value
        return _plain(list(value.items()))
    if hasattr(type(value), "tolist"):
        return _plain(value.tolist())
    raise _Unsupported(type(value).__name__)


def names_in(paths: Iterable[str]) -> list[str]:
    """Return the declared names among the encodings."""
    return [path.removeprefix(PREFIX) for path in paths if path.startswith(PREFIX)]


def why_unlike_server(own: Digests, offered: Digests) -> str:
    """Return how a site's declaration or its values differ from the server's, or ""."""
    one_sided = {*names_in(own)} ^ {*names_in(offered)}
    if one_sided:
        return (
            f"Only one of the site and the server declares {listed(one_sided)} as shared. Both need the same "
            "weft.Shared before data() is called, and a version of Weft that supports it."
        )
    different = names_in(path for path, digest in own.items() if offered[path] not in (b"", digest))
    if different:
        return (
            f"The site differs from the server in {listed(different)}. {REMEDY} If data() computes it, initialize it "
            "with None."
        )
    return ""


def why_unconfirmed(offered: Digests, ready: Ready) -> str:
    """Return why the server cannot rely on a site's comparison of the declared attributes, or ""."""
    names = names_in(offered)
    if names and CONFIRMATION not in ready.encodings:
        return f"It did not compare {listed(names)}, which the task declares as shared. Upgrade Weft at the site."
    return ""


def why_unlike_site(offered: Digests, own: Digests, theirs: Digests, other: str) -> str:
    """Return how a site differs from site ``other``, or "".

    Args:
        offered: The server's digests. Only the paths whose digest is empty here are compared.
        own: The site's digests, keyed for this pair of sites.
        theirs: The digests of ``other``, keyed in the same way.
    """
    private = [path for path, digest in offered.items() if not digest]
    missing = names_in(path for path in private if path not in own or path not in theirs)
    if missing:
        return (
            f"It cannot be compared with site {other} in {listed(missing)}, which the task declares as shared. Each "
            "of the two sites needs the other's key in its roster."
        )
    different = names_in(path for path in private if own[path] != theirs[path])
    if different:
        return f"It differs from site {other} in {listed(different)}. {REMEDY}"
    return ""
