"""A replacement for ``safetensors.safe_open`` that lets deferred initialization decide when each tensor is read.

Tensors are read with ``pread``. safetensors maps the whole file privately, which counts against ``RLIMIT_DATA``.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import ModuleType
from typing import Any

import safetensors
import torch
from torch import Tensor

from weft.errors import TaskError
from weft.machine.linux import descriptor_path
from weft.resilience.checkpoint.state import DTYPE_OF
from weft.resilience.checkpoint.stored_tensor import bytes_of
from weft.storage.stores import FileStore

LENGTH_BYTES = 8  # a file starts with the length of its JSON header
NO_THREADS = "HF_DEACTIVATE_ASYNC_LOAD"  # makes transformers load in the calling thread, the only one that is recorded


@dataclass(frozen=True)
class FileTensor:
    """One tensor of a file, with the interface of the result of ``safe_open(...).get_slice``."""

    file: LazyFile
    dtype: str
    shape: list[int]
    offset: int

    def get_dtype(self) -> str:
        return self.dtype

    def get_shape(self) -> list[int]:
        return list(self.shape)

    def __getitem__(self, index: Any) -> Tensor:
        return self.file.load(self)[index]

    def empty(self, device: str) -> Tensor:
        return torch.empty(self.shape, dtype=DTYPE_OF[self.dtype], device=device)

    def rows(self, start: int, stop: int) -> FileTensor:
        row_bytes = self.empty("meta")[0].nbytes
        return FileTensor(self.file, self.dtype, [stop - start, *self.shape[1:]], self.offset + start * row_bytes)

    def read(self) -> Tensor:
        tensor = self.empty("cpu")
        self.file.read_into(bytes_of(tensor), self.offset)
        return tensor


class LazyFile:
    """An open safetensors file, with the interface of ``safe_open``. ``load`` produces each requested tensor.

    The file stays open as long as any of its tensors may be read, so the task is free to delete it.
    """

    def __init__(self, path: str, load: Callable[[FileTensor], Tensor]) -> None:
        self.path = path
        self.load = load
        self._fd = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self._fd)
        self._status = os.fstat(self._fd)
        self._data_offset = LENGTH_BYTES + int.from_bytes(os.pread(self._fd, LENGTH_BYTES, 0), "little")
        if self._data_offset > self._status.st_size:
            raise self._damaged()
        try:
            self._entries = json.loads(os.pread(self._fd, self._data_offset - LENGTH_BYTES, LENGTH_BYTES))
        except ValueError:
            raise self._damaged() from None
        self._metadata: dict[str, str] | None = self._entries.pop("__metadata__", None)

    def __repr__(self) -> str:
        """Identify the file itself, also across the hosts of a network file system. A copy has another identity."""
        status = self._status
        return f"LazyFile({self.path}, {status.st_ino}, {status.st_size}, {status.st_mtime_ns}, {status.st_ctime_ns})"

    def __enter__(self) -> LazyFile:
        return self

    def __exit__(self, *error: object) -> None:
        """Leave the file open, because its tensors are read later."""

    def keys(self) -> list[str]:
        return sorted(self._entries)

    def offset_keys(self) -> list[str]:
        return sorted(self._entries, key=lambda name: self._entries[name]["data_offsets"])

    def metadata(self) -> dict[str, str] | None:
        return self._metadata

    def get_slice(self, name: str) -> FileTensor:
        entry = self._entries[name]
        return FileTensor(self, entry["dtype"], entry["shape"], self._data_offset + entry["data_offsets"][0])

    def get_tensor(self, name: str) -> Tensor:
        return self.load(self.get_slice(name))

    def get_tensors(self) -> dict[str, Tensor]:
        return {name: self.get_tensor(name) for name in self.offset_keys()}

    def read_into(self, buffer: memoryview, offset: int) -> None:
        try:
            FileStore(str).read_into(descriptor_path(self._fd), offset, buffer)
        except OSError as error:
            raise self._damaged() from error

    def _damaged(self) -> TaskError:
        return TaskError(
            f"The weights in {self.path} cannot be read, because the file is truncated or not in the safetensors "
            "format. Copy or download it to this host again."
        )


@contextmanager
def lazy_safetensors(load: Callable[[FileTensor], Tensor]) -> Iterator[None]:
    """Make ``safe_open`` return a ``LazyFile`` whenever this thread asks it for PyTorch tensors on the CPU."""
    original: Any = safetensors.safe_open
    thread: int | None = threading.get_ident()

    def safe_open(filename: str, framework: str, device: Any = "cpu", **options: Any) -> Any:
        if threading.get_ident() == thread and framework in ("pt", "torch", "pytorch") and str(device) == "cpu":
            return LazyFile(filename, load)
        return original(filename, framework, device, **options)

    previous = os.environ.get(NO_THREADS)
    os.environ[NO_THREADS] = "1"
    _rebind(original, safe_open)
    try:
        yield
    finally:
        thread = None  # in case the task has kept a reference to the replacement
        _rebind(safe_open, original)
        os.environ.pop(NO_THREADS, None)
        if previous is not None:
            os.environ[NO_THREADS] = previous


def _rebind(old: object, new: object) -> None:
    """Replace ``safe_open`` in every module that has imported it."""
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType):
            names = object.__getattribute__(module, "__dict__")  # vars() would trigger a lazy module's import
            if names.get("safe_open") is old:
                names["safe_open"] = new
