"""The transfer of items from a loader to its worker, through a ring of anonymous memory files.

The ring bounds the memory, needs no space in /dev/shm and no descriptor per tensor, and disappears with its processes.
A thread of the worker copies each item out of the ring, so the task may keep or modify it. The thread only moves bytes.
It runs none of the task's code, which could draw random numbers, or hold a lock while the worker forks another loader.
"""

from __future__ import annotations

import io
import os
import pickle
import threading
from contextlib import ExitStack
from itertools import cycle
from queue import SimpleQueue
from typing import Any

import cloudpickle
import torch
from torch import Tensor

from weft.comm.collectives import as_bytes
from weft.engine.model.batch_placement import STAGED_ATTR, is_plain_host_tensor
from weft.machine.linux import memory_file

#: A pickle, and the buffers that it refers to.
Packed = tuple[bytes, list[Any]]


class ItemRing:
    """A queue from a forked process to its parent. The writer must have fewer than ``size`` items waiting.

    Args:
        gpu: The GPU for which the tensors arrive in pinned memory, or None for ordinary memory.
    """

    def __init__(self, size: int, gpu: torch.device | None) -> None:
        self._gpu = gpu
        self._received = SimpleQueue[Packed | Exception]()
        self._room = threading.Semaphore()  # for one item outside the ring
        self._is_closed = False
        with ExitStack() as stack:
            slots = []
            for _ in range(size):
                slots.append(memory_file("batch"))
                stack.callback(os.close, slots[-1])
            self._slots = cycle(slots)  # each process advances its own copy
            self._wait_fd, self._notify_fd = os.pipe()  # one byte per complete item
            stack.callback(os.close, self._wait_fd)
            stack.callback(os.close, self._notify_fd)

            thread = threading.Thread(target=self._receive, name="batch receiver", daemon=True)
            try:
                thread.start()
            except RuntimeError as error:
                raise OSError(f"its batches cannot be received ({error}).") from error
            stack.callback(thread.join)
            self._resources = stack.pop_all()

    def put(self, item: Any) -> None:
        write_item(next(self._slots), item)
        os.write(self._notify_fd, b"\0")

    def get(self) -> Any:
        """Return the next item, whose ``put`` must have returned."""
        packed = self._received.get()
        if isinstance(packed, Exception):
            raise OSError(f"its batch cannot be received ({packed}).") from packed
        pickled, buffers = packed
        self._room.release()
        return pickle.loads(pickled, buffers=buffers)  # safe, because only this process and its forks have the files

    def _receive(self) -> None:
        try:
            if self._gpu is not None:
                torch.cuda.set_device(self._gpu)  # or pinning would create a context on GPU 0
            while True:
                self._room.acquire()
                os.read(self._wait_fd, 1)
                if self._is_closed:
                    return
                self._received.put(read_item(next(self._slots), pins=self._gpu is not None))
        except Exception as error:
            self._received.put(error)

    def close(self) -> None:
        self._is_closed = True
        self._room.release()
        os.write(self._notify_fd, b"\0")
        self._resources.close()
        self._received = SimpleQueue()  # free a waiting item now, and not in a fork, which cannot use CUDA


class TensorPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler that passes a tensor's elements as a buffer. torch's own would copy the whole storage several times."""

    def __init__(self, file: io.BytesIO) -> None:
        self.buffers: list[pickle.PickleBuffer] = []
        self.of_tensors: set[int] = set()  # the IDs of the buffers that belong to tensors, and not to arrays
        super().__init__(file, protocol=5, buffer_callback=self.buffers.append)

    def reducer_override(self, value: Any) -> Any:
        if not (isinstance(value, Tensor) and is_plain_host_tensor(value) and value.numel()):
            return super().reducer_override(value)

        # Keep the strides, which may select other kernels, unless the tensor is a thin slice of a large one.
        span = 1 + sum((size - 1) * stride for size, stride in zip(value.shape, value.stride()))
        tensor = value.resolve_conj().resolve_neg()
        if span > max(16 * value.numel(), 1 << 20) or tensor is not value:
            tensor = tensor.contiguous()
            span = tensor.numel()
        elements = pickle.PickleBuffer(as_bytes(tensor.as_strided((span,), (1,))))
        self.of_tensors.add(id(elements))
        return rebuild_tensor, (elements, tensor.dtype, tensor.shape, tensor.stride()), vars(value) or None


def rebuild_tensor(elements: Tensor, dtype: torch.dtype, shape: torch.Size, stride: tuple[int, ...]) -> Tensor:
    """Use the storage of ``elements`` itself, through which torch protects pinned memory while a GPU reads it."""
    tensor = elements.view(dtype).as_strided(shape, stride)
    vars(tensor).update(vars(elements))
    return tensor


def write_item(slot: int, item: Any) -> None:
    pickled = io.BytesIO()
    pickler = TensorPickler(pickled)
    pickler.dump(item)
    layout = [(buffer.raw().nbytes, id(buffer) in pickler.of_tensors) for buffer in pickler.buffers]
    with open(slot, "wb", closefd=False) as file:
        file.seek(0)
        pickle.dump((pickled.getvalue(), layout), file)
        file.writelines(buffer.raw() for buffer in pickler.buffers)


def read_item(slot: int, pins: bool) -> Packed:
    buffers = []
    with open(slot, "rb", closefd=False) as file:
        file.seek(0)
        pickled, layout = pickle.load(file)
        for nbytes, is_tensor in layout:
            memory = torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=pins and is_tensor)
            array = memory.numpy()
            file.readinto(array.data)
            if pins:
                setattr(memory, STAGED_ATTR, True)
            buffers.append(memory if is_tensor else array)
    return pickled, buffers
