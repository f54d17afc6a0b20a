"""Receive buffers for gradients from workers and other servers."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import numpy as np

from weft.comm.framing import Head
from weft.comm.send_buffers import Bytes
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.compression import ShardCompressor
from weft.patterns.parameter_server.tensor_layout import ShardLayout


class GradientBuffers:
    """A pool of receive buffers, which are reused once their gradients have been applied."""

    def __init__(self, layouts: Sequence[ShardLayout], compressors: Sequence[ShardCompressor]) -> None:
        """Create one pool per shard. ``compressors`` has one entry per shard, or is empty without compression."""
        self.layouts = layouts
        self.compressors = compressors
        self.spare: list[list[Bytes]] = [[] for _ in layouts]  # by shard
        self.placed: dict[int, deque[tuple[Bytes, Bytes]]] = {}  # by sender, in message order

    def place(self, message: m.Push | m.ForwardUpdate, head: Head) -> Sequence[memoryview]:
        """Return the buffers that will receive a message's dense gradients and its sparse rows."""
        layout = self.layouts[message.shard]
        placed = self.placed.setdefault(head.sender, deque())
        if self.compressors and isinstance(message, m.Push):
            memory = np.empty(self.compressors[message.shard].packed_bytes(message.batch), np.uint8)
        elif isinstance(message, m.Push) and head.lent is not None and len(head.lent) == head.payload_bytes:
            lent = np.frombuffer(head.lent, np.uint8)
            placed.append((lent[: layout.nbytes], lent[layout.nbytes :]))
            return [head.lent]  # read in place from the worker's shared memory
        else:
            memory = self.take(message.shard)
        rows = np.empty(head.payload_bytes - len(memory), np.uint8)
        placed.append((memory, rows))
        return [memory.data, rows.data]

    def arrived(self, sender: int) -> tuple[Bytes, Bytes]:
        """Remove and return the dense and sparse buffers of the sender's oldest message."""
        return self.placed[sender].popleft()

    def unpacked(self, push: m.Push, memory: Bytes) -> Bytes:
        """Return the dense gradients of a push, decompressing them if necessary."""
        if not self.compressors:
            return memory
        decoded = self.take(push.shard)
        self.compressors[push.shard].unpack(memory, decoded, push.batch, push.share)
        return decoded

    def take(self, shard: int) -> Bytes:
        """Return a buffer for the dense gradients of a shard."""
        spare = self.spare[shard]
        return spare.pop() if spare else self.layouts[shard].memory()

    def release(self, shard: int, memory: Bytes) -> None:
        """Return a buffer to the pool. Buffers that point into a worker's shared memory are not pooled."""
        if memory.flags.owndata:
            self.spare[shard].append(memory)

    def discard(self, message: m.Push | m.ForwardUpdate, memory: Bytes) -> None:
        """Release the buffer of an ignored message."""
        if not (self.compressors and isinstance(message, m.Push)):
            self.release(message.shard, memory)

    def forget(self, sender: int) -> None:
        """Drop the buffers of a disconnected sender."""
        self.placed.pop(sender, None)
