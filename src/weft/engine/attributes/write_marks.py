"""Finds the attributes that a call writes to. It reads only IDs and version counters, so it can run in every step."""

from __future__ import annotations

from bisect import bisect
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, compress, count
from operator import is_not, methodcaller
from typing import Any, NamedTuple

from torch import Tensor, nn

from weft.engine.attributes.digests import MODULE_INTERNALS
from weft.engine.inspection.fingerprints import shallow_fingerprint
from weft.engine.inspection.traversal import MAX_ITEMS


class Assignments:
    """The contents of some named dicts, which reveal later assignments to them.

    This covers all modules of a model in every step. So it uses flat lists, which need no loop in Python and do not
    trigger the garbage collector.
    """

    def __init__(self, names: Sequence[str], dicts: Sequence[dict[str, Any]]) -> None:
        self._names = names
        self._dicts = dicts
        self._bounds = self._current_bounds()
        self._keys = list(chain.from_iterable(dicts))
        self._values = list(self._current_values())

    def __iter__(self) -> Iterator[tuple[str, str, Any, Any]]:
        """Yield the dict's name, the key, the old value and the new value. A missing value is None."""
        bounds = self._bounds
        suspects: Iterable[int] = range(len(self._dicts))
        if self._current_bounds() == bounds:
            positions = compress(count(), map(is_not, self._values, self._current_values()))
            suspects = {bisect(bounds, position) - 1 for position in positions}
        for k in suspects:
            part = slice(bounds[k], bounds[k + 1])
            before = dict(zip(self._keys[part], self._values[part], strict=True))
            now = self._dicts[k]
            for key in now.keys() | before.keys():
                if (key in now) != (key in before) or now[key] is not before[key]:
                    yield self._names[k], key, before.get(key), now.get(key)

    def _current_bounds(self) -> list[int]:
        return list(accumulate(map(len, self._dicts), initial=0))

    def _current_values(self) -> Iterator[Any]:
        return chain.from_iterable(map(methodcaller("values"), self._dicts))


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
            value = values[keys] = _part_of(roots[keys[0]] if len(keys) == 2 else values[keys[:-1]], keys[-1])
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
