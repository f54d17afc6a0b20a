"""One loader process: a ``DataLoader`` worker that runs a generator ahead of its consumer.

Items pass through a ring of anonymous memory files, and the ``DataLoader`` carries only their numbers. This bounds the
memory, needs no space in /dev/shm, and leaves no partial message if the loader is killed.
"""

from __future__ import annotations

import gc
import io
import multiprocessing
import os
import pickle
import signal
import traceback
from collections.abc import Callable, Iterator
from typing import Any, cast

import cloudpickle
import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, _utils

from weft.comm.collectives import as_bytes
from weft.comm.dead_end import open_dead_end
from weft.engine.training.batch_placement import is_plain_host_tensor
from weft.machine.child_processes import handle_stop_signals, kill_trees
from weft.machine.linux import die_with_parent, memory_file, open_descriptors, thread_usage, unshare_descriptors

AHEAD = 3  # items that a loader may have ready
POLL_S = 0.2
IDLE_CPU_SHARE = 0.02  # a loader that uses less of a core and does no I/O is stuck


class LoaderFailed(Exception):
    """Raised if a loader process raises an error, dies or hangs."""


class LoaderProcess(IterableDataset[int | str]):
    """A forked process that runs ``produce()``. It counts as stuck after ``timeout_s`` without any activity.

    Attributes:
        is_suspect: Whether the loader wrote to a broken connection, such as an inherited one, for the latest item.
            A dataset may hide that error and return a substitute.
    """

    def __init__(self, produce: Callable[[], Iterator[Any]], timeout_s: float) -> None:
        self.produce = produce
        self.timeout_s = timeout_s
        self.is_suspect = False
        self.worker_pid = os.getpid()
        self.inherited = open_descriptors()
        self.slots = [memory_file("batch") for _ in range(AHEAD + 1)]  # one more, which the worker is reading
        loader = DataLoader(
            self,
            batch_size=None,
            num_workers=1,
            prefetch_factor=AHEAD,
            timeout=POLL_S,
            multiprocessing_context="fork",
            generator=torch.Generator(),  # leave the global generator alone
        )
        self.iterator = cast(Any, iter(loader))
        self.process = self.iterator._workers[0]

        # Otherwise torch raises from a signal handler, at any point in the step, when the loader dies.
        torch._C._remove_worker_pids(id(self.iterator))

    def __iter__(self) -> Iterator[int | str]:
        """Yield the slot of each item, or the traceback of an error. This runs in the loader."""
        die_with_parent(self.worker_pid)
        handle_stop_signals(lambda *_: None)  # the worker may need more batches before it can save
        unshare_descriptors(self.inherited, open_dead_end())
        signal.signal(signal.SIGPIPE, lambda *_: setattr(self, "is_suspect", True))
        gc.freeze()

        # The dataset must behave as in the worker: it may start processes, and must not shard or seed itself by loader.
        multiprocessing.current_process().daemon = False
        _utils.worker._worker_info = None
        try:
            for number, item in enumerate(self.produce()):
                slot = self.slots[number % len(self.slots)]
                write_item(slot, (item, self.is_suspect))
                self.is_suspect = False
                yield slot
        except Exception:
            yield traceback.format_exc()

    def take(self) -> Any:
        """Wait for the next item, and return it."""
        activity = None
        idle_s = 0.0
        while idle_s < self.timeout_s:
            try:
                slot = next(self.iterator)
            except StopIteration:
                raise LoaderFailed("it ran out of batches.") from None
            except RuntimeError:  # the poll has timed out, or the loader has died
                if not self.process.is_alive():
                    raise LoaderFailed(f"it exited with status {self.process.exitcode}.") from None
                cpu_s, io_count = np.sum([(0, 0), *thread_usage(self.process.pid).values()], axis=0)
                previous = activity
                activity = (cpu_s // (IDLE_CPU_SHARE * self.timeout_s), io_count)
                idle_s = idle_s + POLL_S if activity == previous else 0.0
                continue
            if isinstance(slot, str):
                raise LoaderFailed(f"it raised an error that the worker did not.\n{slot}")
            item, self.is_suspect = read_item(slot)
            return item
        raise LoaderFailed(f"it was idle for {idle_s:.0f} s.")

    def close(self) -> None:
        if self.process.is_alive():
            kill_trees([self.process.pid])
        self.process.join(self.timeout_s)
        self.iterator._shutdown = True  # torch's shutdown would wait for a lock that the killed loader may hold
        del self.iterator
        for slot in self.slots:
            os.close(slot)


class TensorPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler that passes a tensor's elements as a buffer. torch's own would copy the whole storage several times."""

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
        return rebuild_tensor, (elements, tensor.dtype, tensor.shape, tensor.stride()), vars(value) or None


def rebuild_tensor(elements: Any, dtype: torch.dtype, shape: torch.Size, stride: tuple[int, ...]) -> Tensor:
    return torch.frombuffer(elements, dtype=dtype).as_strided(shape, stride)


def write_item(slot: int, item: Any) -> None:
    buffers: list[pickle.PickleBuffer] = []
    with open(slot, "wb", closefd=False) as file:
        pickled = io.BytesIO()
        TensorPickler(pickled, protocol=5, buffer_callback=buffers.append).dump(item)
        file.seek(0)
        pickle.dump((pickled.getvalue(), [buffer.raw().nbytes for buffer in buffers]), file)
        file.writelines(buffer.raw() for buffer in buffers)


def read_item(slot: int) -> Any:
    """Read an item. Unpickling is safe, because only this process and its fork can reach the file."""
    with open(slot, "rb", closefd=False) as file:
        file.seek(0)
        pickled, sizes = pickle.load(file)
        buffers = [torch.empty(size, dtype=torch.uint8).numpy() for size in sizes]  # aligned like any other tensor
        for buffer in buffers:
            file.readinto(buffer.data)
    return pickle.loads(pickled, buffers=buffers)
