"""Snapshot files that stay mapped into a worker, and pinned for its GPU, so that writing one is a single copy."""

from __future__ import annotations

import contextlib
import logging
import mmap
import os

import torch

from weft.machine.linux import extend_file
from weft.resilience.checkpoint.parts import FileContent

logger = logging.getLogger(__name__)

PORTABLE = 1  # cudaHostRegisterPortable


class MappedFiles:
    """The files that a worker has mapped. It keeps them, because mapping and pinning take longer than a copy."""

    def __init__(self) -> None:
        self._files: dict[str, _MappedFile] = {}

    def write(self, path: str, content: FileContent) -> None:
        """Overwrite the start of the existing file at ``path``, and return once everything is copied."""
        for known, file in list(self._files.items()):
            is_too_small = known == path and len(file.memory) < content.nbytes
            if is_too_small or not file.is_intact(known):  # the mapping would keep a deleted file in memory
                self._files.pop(known).unpin()
        if path not in self._files:
            self._files[path] = _MappedFile(path, content.nbytes)
            if content.gpus:
                self._files[path].pin()
        self._files[path].write(content)


class _MappedFile:
    def __init__(self, path: str, nbytes: int) -> None:
        with open(path, "r+b") as file:
            missing = nbytes - os.path.getsize(path)
            if missing > 0:  # a lack of space must raise OSError now, instead of SIGBUS later
                extend_file(file.fileno(), missing)
            self._status = os.fstat(file.fileno())
            self.memory = mmap.mmap(file.fileno(), nbytes, mmap.MAP_SHARED | mmap.MAP_POPULATE)
        self._address = torch.frombuffer(self.memory, dtype=torch.uint8).data_ptr()
        self._is_pinned = False

    def pin(self) -> None:
        self._runtime = torch.cuda.cudart()
        error = int(self._runtime.cudaHostRegister(self._address, len(self.memory), PORTABLE))
        self._is_pinned = not error
        if error:
            logger.debug("Cannot pin a snapshot's memory (CUDA error %d), so copies to it are slower", error)
            with contextlib.suppress(RuntimeError):  # the next kernel launch reports the error, and so clears it
                torch.ones(1, device="cuda")

    def is_intact(self, path: str) -> bool:
        """Return True if ``path`` is still this file, and no other writer has resized it."""
        try:
            status = os.stat(path)
        except OSError:
            return False
        return os.path.samestat(self._status, status) and status.st_size == self._status.st_size

    @torch.no_grad()
    def write(self, content: FileContent) -> None:
        offset = len(content.header)
        self.memory[:offset] = content.header
        for tensor in content.tensors.values():
            if tensor.numel():
                target = torch.frombuffer(self.memory, dtype=tensor.dtype, count=tensor.numel(), offset=offset)
                target.view(tensor.shape).copy_(tensor, non_blocking=True)
            offset += tensor.nbytes
        for device in content.gpus:
            torch.cuda.current_stream(device).synchronize()

    def unpin(self) -> None:
        if self._is_pinned:
            self._runtime.cudaHostUnregister(self._address)
