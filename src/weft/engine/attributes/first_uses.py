"""Detects derived attributes. They are assigned before they are read, so a checkpoint need not restore them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from torch import nn

from weft.user_code.patching import Patches

#: Reading one of these gives access to all attributes, as ``vars``, ``copy`` and ``pickle`` do.
WHOLE_OBJECT = ("__dict__", "__reduce_ex__")
_patching = threading.Lock()  # workers that are threads share the class of their task


class FirstUses:
    """Watches attributes until each is first read or assigned. It wraps methods of their classes until ``close``.

    Attributes:
        unused: The paths of the attributes that are still watched, by the ID of their holder and their name.
    """

    def __init__(self) -> None:
        self.unused: dict[tuple[int, str], list[str]] = {}
        self._read: list[str] = []
        self._holders: list[Any] = []  # keeps them alive, so that their IDs are not reused
        self._patches = Patches()
        self._counts_copies = False

    def watch(self, holder: Any, name: str, path: str) -> bool:
        """Watch the attribute that holds the value at ``path``. Return False if its class cannot be changed."""
        kind = type(holder)
        if kind not in map(type, self._holders):
            try:
                self._patches.around(kind, "__getattribute__", partial(self._use, True))
                self._patches.around(kind, "__setattr__", partial(self._use, False))
            except (TypeError, AttributeError):
                return False
        self._holders.append(holder)
        self.unused.setdefault((id(holder), name), []).append(path)
        return True

    @contextmanager
    def counting_copies(self) -> Iterator[None]:
        """Count a copy of a holder as a read of its attributes. Outside the user's hooks, Weft itself makes those."""
        self._counts_copies = True
        try:
            yield
        finally:
            self._counts_copies = False

    def _use(self, is_read: bool, original: Callable[..., Any], holder: Any, name: str, *value: Any) -> Any:
        keys = [(id(holder), name)]
        is_internal = name == "__dict__" and issubclass(type(holder), nn.Module)  # torch reads it in every assignment
        if self._counts_copies and name in WHOLE_OBJECT and not is_internal:
            keys = [key for key in self.unused if key[0] == id(holder)]
        paths = [path for key in keys for path in self.unused.pop(key, ())]
        if is_read:
            self._read += paths
        return original(holder, name, *value)

    def take_read(self) -> list[str]:
        """Return the paths whose first use since the last call was a read. Close if nothing is left to watch."""
        read = self._read
        self._read = []
        if not self.unused:
            self.close()
        return read

    def close(self) -> None:
        self._patches.undo()


@contextmanager
def reading(holder: Any, names: Iterable[str]) -> Iterator[set[str]]:
    """Yield a set that receives, on exit, those of the attributes ``names`` that were read in this context."""
    read: set[str] = set()
    with _patching, closing(FirstUses()) as uses:
        for name in names:
            uses.watch(holder, name, name)
        with uses.counting_copies():
            yield read
        read.update(uses.take_read())
