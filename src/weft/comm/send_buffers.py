"""A pool of send buffers, each of which is reused once no peer is reading it."""

from __future__ import annotations

from typing import Any

import numpy as np

from weft.comm.endpoint import Endpoint, Sending

Bytes = np.ndarray[Any, np.dtype[np.uint8]]
GROWTH = 4


class SendBufferPool:
    """A pool of send buffers that grows on demand.

    A buffer that was being sent to a lost peer is not reused, because that peer may still be reading it.

    Args:
        spare_bytes: The least room that a buffer has beyond ``nbytes``.
    """

    def __init__(self, endpoint: Endpoint, nbytes: int, spare_bytes: int = 0) -> None:
        self._endpoint = endpoint
        self._nbytes = nbytes
        self._spare_bytes = spare_bytes
        self._left: list[Bytes] = []
        self._sendings: dict[int, list[Sending]] = {}  # keyed by the buffer's ID; the buffer outlives its sends

    def take(self, extra_bytes: int = 0) -> Bytes:
        """Return a writable buffer with room for at least ``extra_bytes`` beyond the pool's size.

        A new buffer is zeroed, and a reused one keeps its contents.
        """
        for k, buffer in enumerate(self._left):
            if len(buffer) >= self._nbytes + extra_bytes and not self.is_read(buffer):
                return self._left.pop(k)
        room = self._spare_bytes
        while room < extra_bytes:  # in large steps, because no buffer is ever freed
            room = GROWTH * room or 1
        return np.frombuffer(self._endpoint.memory(self._nbytes + room), np.uint8)

    def leave(self, buffer: Bytes) -> None:
        """Return ``buffer`` to the pool, for reuse once its pending sends are done."""
        self._left.append(buffer)

    def sent(self, buffer: Bytes, sending: Sending) -> None:
        if not sending.done:
            self._sendings.setdefault(id(buffer), []).append(sending)

    def is_read(self, buffer: Bytes) -> bool:
        sendings = [s for s in self._sendings.pop(id(buffer), ()) if not s.done]
        if sendings:
            self._sendings[id(buffer)] = sendings
        return bool(sendings)
