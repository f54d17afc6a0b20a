"""Storage for per-client tensors that persist across rounds."""

from __future__ import annotations

import errno
import mmap
import os
import tempfile
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from weft.errors import WeftError
from weft.machine.linux import extend_file
from weft.patterns.federated.pattern import IN_MEMORY_BYTES
from weft.utils.arithmetic import ceil_div

CHUNK_BYTES = 64 << 20  # the file grows in chunks of this size
ALIGNED = 64  # the byte alignment of tensors in the file


class ClientState:
    """A store for the tensors that each client keeps between rounds.

    Args:
        like: Template tensors that give the names, shapes and dtypes of one client's state.
        in_memory: The number of bytes to keep in memory. Further clients are stored in a memory-mapped temporary file,
            which is deleted when the process exits.
    """

    def __init__(self, like: Mapping[str, Tensor], in_memory: int = IN_MEMORY_BYTES) -> None:
        self.names = list(like)
        self.like = list(like.values())
        self.nbytes = sum(ceil_div(t.nbytes, ALIGNED) * ALIGNED for t in self.like)
        self._by_client: dict[int, list[Tensor]] = {}
        self._free_bytes = in_memory
        self._free = list[memoryview]()
        self._file: Any = None

    def __len__(self) -> int:
        return len(self._by_client)

    def __contains__(self, client: int) -> bool:
        return client in self._by_client

    def get(self, client: int, default: Sequence[Tensor] = ()) -> list[Tensor]:
        """Return the client's stored tensors, or ``default`` for an unknown client.

        Do not modify the returned tensors.
        """
        stored = self._by_client.get(client)
        if stored is None:
            return list(default)
        return [t.to(like.device) for t, like in zip(stored, self.like, strict=True)]

    def put(self, client: int, tensors: Iterable[Tensor]) -> None:
        if client not in self._by_client:
            self._by_client[client] = self._allocate()
        for stored, tensor in zip(self._by_client[client], tensors, strict=True):
            stored.copy_(tensor)

    def _allocate(self) -> list[Tensor]:
        self._free_bytes -= self.nbytes
        if self._free_bytes >= 0:
            return [torch.empty_like(t, requires_grad=False) for t in self.like]
        if not self._free:
            self._grow()
        memory = self._free.pop()
        at = 0
        tensors = []
        for like in self.like:
            data = (
                torch.frombuffer(memory, dtype=torch.uint8, offset=at, count=like.nbytes)
                if like.nbytes
                else torch.empty(0, dtype=torch.uint8)
            )
            tensors.append(data.view(like.dtype).view(like.shape))
            at += ceil_div(like.nbytes, ALIGNED) * ALIGNED
        return tensors

    def _grow(self) -> None:
        clients = max(1, CHUNK_BYTES // self.nbytes)
        size = ceil_div(clients * self.nbytes, mmap.ALLOCATIONGRANULARITY) * mmap.ALLOCATIONGRANULARITY
        self._file = self._file or tempfile.TemporaryFile(prefix="weft-clients-")  # noqa: SIM115  # stays open
        begin = os.fstat(self._file.fileno()).st_size
        try:
            extend_file(self._file.fileno(), size)  # otherwise a full disk would cause SIGBUS on a write
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise WeftError(
                f"There is no space in {tempfile.gettempdir()} for another {size:,} bytes of client state. Free some "
                "space, or set TMPDIR to another folder."
            ) from error
        chunk = memoryview(mmap.mmap(self._file.fileno(), size, offset=begin))
        self._free = [chunk[k * self.nbytes : (k + 1) * self.nbytes] for k in range(clients)]

    def state(self) -> dict[str, dict[str, Tensor]]:
        return {str(client): dict(zip(self.names, stored, strict=True)) for client, stored in self._by_client.items()}

    def load(self, saved: Iterable[Mapping[str, Mapping[str, Tensor]]], clients: Collection[int]) -> None:
        """Load the state of ``clients`` from ``saved``, which has one entry per worker of the saved run."""
        for each in saved:
            for client, tensors in each.items():
                if int(client) in clients:
                    self.put(int(client), [tensors[name] for name in self.names])
