"""Tells a derived attribute from lost state. If it is assigned before it is read, its old value has no effect."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from weft.user_code.patching import Patches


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

    def _use(self, is_read: bool, original: Callable[..., Any], holder: Any, name: str, *value: Any) -> Any:
        paths = self.unused.pop((id(holder), name), ())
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
