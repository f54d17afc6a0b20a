"""All-gathers and reduce-scatters that run in order on a background thread, each with its own future.

Over TCP, a collective is sent while the earlier ones are still on their way, so latency does not idle the link.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING

from weft.comm.collectives import sum_in_order
from weft.comm.link import Link, piece_slices
from weft.comm.torch_distributed.sums import sum_like_gloo
from weft.comm.trace_spans import SECOND_THREAD
from weft.errors import CommError

if TYPE_CHECKING:
    from torch import Tensor

Finish = Callable[[], None]
MAX_STARTED = 32  # well below the number of frames at which an endpoint blocks its sender


class BackgroundCollectives:
    """A queue of collectives on CPU tensors. All ranks must queue the same ones in the same order.

    The queue owns ``link``, and it owns each tensor until its future is done. The link's timeout bounds every wait for
    a future. After an error, all later futures raise that error.

    Args:
        sums_like: The transport whose reduce-scatter gives the same bits.
    """

    def __init__(self, link: Link, sums_like: str) -> None:
        self.link = link
        self.sums_like = sums_like
        self._can_start = link.transport == "tcp"
        self._thread = ThreadPoolExecutor(1, initializer=_name_thread)
        self._queued: deque[Callable[[], Finish]] = deque()
        self._started: deque[Finish] = deque()
        self._error: BaseException | None = None

    def all_gather(self, whole: Tensor, mine: Tensor) -> Future[None]:
        """Queue ``Link.all_gather_into``. ``mine`` must be this rank's row of ``whole``."""
        if not self._can_start:
            return self._submit_whole(partial(self.link.all_gather_into, whole, mine))
        return self._submit(lambda: partial(self.link.start_exchange("all_gather", [mine] * len(whole)), whole))

    def reduce_scatter(self, mine: Tensor, given: Tensor) -> Future[None]:
        """Queue ``Link.reduce_scatter``."""
        if not self._can_start:
            return self._submit_whole(partial(self.link.reduce_scatter, mine, given))
        parts = piece_slices(mine, self.link.world)
        futures = [self._submit(partial(self._start_sum, mine[part], given[:, part])) for part in parts]
        return futures[-1]

    def barrier(self) -> Future[None]:
        """Queue a collective that raises Mismatch if the ranks have not queued the same number of them."""
        import torch

        if not self._can_start:
            return self._submit_whole(self.link.barrier)
        rows = torch.empty(self.link.world, 0, device="cpu")
        return self._submit(lambda: partial(self.link.start_exchange("barrier", list(rows)), rows))

    def close(self) -> None:
        """Abort any unfinished collectives, and stop the thread."""
        self.link.interrupt(CommError("This worker stopped during a collective."))
        self._thread.shutdown(cancel_futures=True)

    def _start_sum(self, total: Tensor, rows: Tensor) -> Finish:
        rank = self.link.rank
        receive = self.link.start_exchange("reduce_scatter", list(rows))

        def finish() -> None:
            received = rows.new_empty(rows.shape)
            receive(received)
            received[rank] = rows[rank]
            if self.sums_like == "gloo":
                sum_like_gloo(received, rank, total)
            else:
                sum_in_order(list(received), total)

        return finish

    def _submit_whole(self, collective: Finish) -> Future[None]:
        return self._submit(lambda: collective)

    def _submit(self, start: Callable[[], Finish]) -> Future[None]:
        self._queued.append(start)
        return self._thread.submit(self._finish_oldest)

    def _finish_oldest(self) -> None:
        if self._error is not None:
            raise self._error
        try:
            while self._queued and len(self._started) < MAX_STARTED:
                self._started.append(self._queued.popleft()())
            self._started.popleft()()
        except BaseException as error:
            self._error = error
            raise


def _name_thread() -> None:
    threading.current_thread().name = SECOND_THREAD
