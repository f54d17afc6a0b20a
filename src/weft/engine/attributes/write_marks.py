"""Finds the attributes that a call writes to. It reads only IDs and version counters, so it can run in every step."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from torch import Tensor, nn

from weft.engine.attributes.digests import MODULE_INTERNALS
from weft.engine.inspection.fingerprints import shallow_fingerprint
from weft.engine.inspection.traversal import MAX_ITEMS


class AttributeIds(NamedTuple):
    names: list[str]
    ids: list[int]


def take_marks(roots: Mapping[str, Any], watched: Mapping[tuple[Any, ...], str]) -> dict[str, Any]:
    """Return a mark for each value in ``watched``, by its path. See ``Digests.mutable``.

    The values are looked up again in each call, because a reference would keep a replaced tensor in memory.
    """
    values: dict[tuple[Any, ...], Any] = {(): roots}
    marks = {}
    for keys, path in watched.items():
        try:
            value = values[keys] = _part_of(values[keys[:-1]], keys[-1])
            marks[path] = _mark_of(value)
        except Exception:  # it is gone, or only a traversal reaches it
            continue
    return marks


def written_paths(before: Mapping[str, Any], after: Mapping[str, Any]) -> Iterator[str]:
    """Yield the paths of the values that were written between two calls of ``take_marks``."""
    for path, was in before.items():
        now = after.get(path)
        if was == now:
            continue
        if isinstance(was, AttributeIds) and isinstance(now, AttributeIds):
            changed = set(zip(*was, strict=True)) ^ set(zip(*now, strict=True))
            yield from (f"{path}.{name}" for name, _ in changed)
        else:
            yield path


def _part_of(holder: Any, key: Any) -> Any:
    if isinstance(holder, dict):
        return dict.get(holder, key)  # indexing would add the key to a defaultdict
    if isinstance(holder, nn.Module):
        for members in (holder._modules, holder._parameters, holder._buffers):
            if key in members:
                return members[key]
    if isinstance(holder, list | tuple | deque):
        return holder[key]
    return vars(holder)[key] if key in vars(holder) else getattr(type(holder), key)


def _mark_of(value: Any) -> Any:
    if isinstance(value, nn.Module):
        attributes = vars(value)
        names = attributes.keys() - MODULE_INTERNALS
        ids = [id(attributes[name]) for name in names]
        for members in (value._modules, value._buffers):
            if members:
                ids += map(id, members.values())
        return AttributeIds([*names, *value._modules, *value._buffers], ids)
    if isinstance(value, Tensor):
        return id(value), value._version
    if isinstance(value, (dict, list, deque)):
        if len(value) <= MAX_ITEMS:
            return list(map(id, value.values() if isinstance(value, dict) else value))
    elif hasattr(value, "__dict__"):
        return AttributeIds(list(vars(value)), list(map(id, vars(value).values())))
    return shallow_fingerprint(value)
