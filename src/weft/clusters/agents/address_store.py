"""The launcher's key-value store, in which the processes of one start publish their addresses."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence


class AddressStore:
    """A thread-safe store in which ``set`` wakes only the threads that wait for its key."""

    def __init__(self) -> None:
        self._values: dict[str, str] = {}
        self._awaited: dict[str, threading.Event] = {}
        self._is_closed = False

    def set(self, key: str, value: str) -> None:
        self._values[key] = value
        self._event(key).set()

    def get(self, keys: Sequence[str], wait_s: float) -> list[str] | None:
        """Return the values of all ``keys``, or None if one is missing after ``wait_s`` or when the store closes."""
        until = time.monotonic() + wait_s
        for key in keys:
            if key in self._values:
                continue
            event = self._event(key)
            if not self._is_closed:
                event.wait(until - time.monotonic())
            if key not in self._values:
                return None
        return [self._values[key] for key in keys]

    def close(self) -> None:
        self._is_closed = True
        for event in list(self._awaited.values()):
            event.set()

    def _event(self, key: str) -> threading.Event:
        return self._awaited.setdefault(key, threading.Event())
