"""How much of a GPU's memory this process has, and how much other programs take."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from weft.machine.library_errors import classify

OCCUPIED_SHARE = 0.25  # CUDA's own context and a desktop take less than this


class GpuMemory(NamedTuple):
    """The memory of one GPU in bytes. ``reserved`` is what this process holds for its tensors."""

    name: str
    total: int
    free: int
    reserved: int

    @classmethod
    def read(cls, index: int | None = None) -> GpuMemory:
        """Read a GPU, by default the current one. This creates a context on it."""
        import torch

        index = torch.cuda.current_device() if index is None else index
        free, total = torch.cuda.mem_get_info(index)
        return cls(gpu_name(index), total, free, torch.cuda.memory_reserved(index))

    @property
    def room(self) -> int:
        """The most that this process could have."""
        return self.free + self.reserved

    @property
    def is_occupied(self) -> bool:
        return self.total - self.room > OCCUPIED_SHARE * self.total


def gpu_name(index: int) -> str:
    """Return the name of ``cuda:index``, with the number or ID that CUDA_VISIBLE_DEVICES uses for it."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return f"GPU {visible.split(',')[index].strip() if visible else index}"


@contextmanager
def reporting_gpu_memory(send: Callable[[dict[str, Any]], None]) -> Iterator[None]:
    """Send the launcher a ``GpuMemory`` if the block runs out of it, because another program may have just arrived."""
    try:
        yield
    except Exception as error:
        if classify(error) == "gpu memory":
            with suppress(Exception):  # the GPU may lack the memory even for a context
                send({"gpu_memory": GpuMemory.read()})
        raise
