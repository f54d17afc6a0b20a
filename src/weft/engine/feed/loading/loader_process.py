"""One loader process: a ``DataLoader`` worker that runs a generator ahead of its consumer.

Items pass through an ``ItemRing``, and the ``DataLoader`` carries only their numbers. A loader that is killed therefore
leaves no partial message.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import traceback
from collections.abc import Callable, Iterator
from typing import Any, cast

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, _utils

from weft.comm.dead_end import open_dead_end
from weft.engine.feed.loading.item_ring import ItemRing
from weft.machine.child_processes import handle_stop_signals, kill_trees
from weft.machine.linux import die_with_parent, open_descriptors, thread_usage, unshare_descriptors

AHEAD = 3  # items that a loader may have ready
POLL_S = 0.2
IDLE_CPU_SHARE = 0.02  # a loader that uses less of a core and does no I/O is stuck


class LoaderFailed(Exception):
    """Raised if a loader process raises an error, dies or hangs."""


class LoaderProcess(IterableDataset[int | str]):
    """A forked process that runs ``produce()``. It counts as stuck after ``timeout_s`` without any activity.

    Args:
        gpu: The GPU for which the tensors of the items are pinned, if any.

    Attributes:
        is_suspect: Whether the loader wrote to a broken connection, such as an inherited one, for the latest item.
            A dataset may hide that error and return a substitute.
    """

    def __init__(self, produce: Callable[[], Iterator[Any]], timeout_s: float, gpu: torch.device | None = None) -> None:
        self.produce = produce
        self.timeout_s = timeout_s
        self.is_suspect = False
        self.worker_pid = os.getpid()
        self.inherited = open_descriptors()
        loader = DataLoader(
            self,
            batch_size=None,
            num_workers=1,
            prefetch_factor=AHEAD,
            timeout=POLL_S,
            multiprocessing_context="fork",
            generator=torch.Generator(),  # leave the global generator alone
        )
        self.ring = ItemRing(AHEAD + 1, gpu)  # one more, which the worker is reading
        try:
            self.iterator = cast(Any, iter(loader))
        except OSError:
            self.ring.close()
            raise
        self.process = self.iterator._workers[0]

        # Otherwise torch raises from a signal handler, at any point in the step, when the loader dies.
        torch._C._remove_worker_pids(id(self.iterator))

    def __iter__(self) -> Iterator[int | str]:
        """Yield the number of each item, or the traceback of an error. This runs in the loader."""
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
                self.ring.put((item, self.is_suspect))
                self.is_suspect = False
                yield number
        except Exception:
            yield traceback.format_exc()

    def take(self) -> Any:
        """Wait for the next item, and return it."""
        activity = None
        idle_s = 0.0
        while idle_s < self.timeout_s:
            try:
                message = next(self.iterator)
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
            if isinstance(message, str):
                raise LoaderFailed(f"it raised an error that the worker did not.\n{message}")
            item, self.is_suspect = self.ring.get()
            return item
        raise LoaderFailed(f"it was idle for {idle_s:.0f} s.")

    def close(self) -> None:
        if self.process.is_alive():
            kill_trees([self.process.pid])
        self.process.join(self.timeout_s)
        self.iterator._shutdown = True  # torch's shutdown would wait for a lock that the killed loader may hold
        del self.iterator
        self.ring.close()
