"""Resetting of the connections and files that a dataset opens on first use, so that each loader opens its own.

A ``DataLoader`` forks a dataset that was never read, and such datasets rely on that. A worker may read it first.
"""

from __future__ import annotations

import gc
import threading
from collections.abc import Container
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any

from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.inspection.object_parts import COLLECTIONS, assign, remove_child
from weft.engine.inspection.reach import LOADING, Reach
from weft.engine.inspection.traversal import Node

MAX_OBJECTS = 1000  # that are searched for a handle


def remember_unread(unread: dict[int, Any], **sources: Any) -> list[Node]:
    """Return what ``sources`` referred to at the first call for each. Call this before loading from a dataset.

    ``unread`` is ``Context.unread``. It keeps the objects alive, so that their IDs are not reused.
    """
    for name, source in sources.items():
        if id(source) not in unread:
            unread[id(source)] = list(DatasetState(**{name: source}).references().values())
    return [node for source in sources.values() for node in unread[id(source)]]


class LazyHandles:
    """Remembers the values of ``state`` before anything is loaded."""

    def __init__(self, state: DatasetState, unread: dict[int, Any]) -> None:
        self.state = state
        self._nodes = remember_unread(unread, **state.sources)
        self._initial = {(id(holder), keys[-1]): value for holder, keys, value in self._nodes}
        self._known = {id(each) for holder, _, value in self._nodes for each in (holder, value)} - {id(None)}

    def reset(self) -> None:
        """Forget the handles that loading has opened since, and the flags next to them. This runs in a loader."""
        self._inherited = self.state.references()  # finalizing a handle here could disturb the worker
        places = [(holder, keys[-1], value) for holder, keys, value in self._inherited.values()]
        places = [place for place in places if id(place[0]) in self._known]
        opened = [
            (holder, key)
            for holder, key, value in places
            if self._initial.get((id(holder), key)) is None and holds_handle(value, self._known)
        ]
        if not opened:
            return

        # Training may have assigned something with a close method too, so reset only what loading can have set.
        loading = Reach(self.state.sources, LOADING)
        for holder, key in opened:
            is_property = key in loading.names and (id(holder), key) not in self._initial
            if isinstance(holder, COLLECTIONS) or is_property or key in loading.assigned:
                self._restore(holder, key)
                for other, name, _ in places:
                    if other is holder and name in loading.assigned:
                        self._restore(holder, name)

    def _restore(self, holder: Any, key: Any) -> None:
        if (id(holder), key) in self._initial:
            assign(holder, key, self._initial[id(holder), key])
        elif not isinstance(holder, type):
            remove_child(holder, key)


def holds_handle(value: Any, known: Container[int]) -> bool:
    """Return True if ``value`` can be closed or is a thread, or refers to such an object that is not ``known``."""
    reachable = [value]
    for each in islice(reachable, MAX_OBJECTS):
        if id(each) in known or issubclass(type(each), type | ModuleType | FunctionType):
            continue
        if hasattr(type(each), "close") or issubclass(type(each), threading.Thread):
            return True
        reachable += gc.get_referents(each)[:MAX_OBJECTS]
    return False
