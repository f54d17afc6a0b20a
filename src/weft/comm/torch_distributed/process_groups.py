"""The torch process groups behind a ``TorchDistLink``.

Torch's errors name at most a socket. The errors raised here name the ranks at fault where possible.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from weft.comm.endpoint import ranks_are
from weft.comm.grace_period import GRACE
from weft.comm.link import Op
from weft.comm.nccl_progress import RECORDER
from weft.comm.nccl_teardown import TEARDOWN
from weft.comm.torch_distributed.peers import Peers
from weft.errors import CommError, DeadlineExceeded, GpuSetupError
from weft.internals.links import PROCESS_GROUPS
from weft.machine.library_errors import FIX_NCCL, classify, look_up

if TYPE_CHECKING:
    import torch
    from torch._C._distributed_c10d import Store

SPIN_S = 1e-3  # how long to busy-poll GPU work
MAX_PAUSE_S = 1e-3  # the longest sleep after that
POLL_S = 0.03  # interval between checks for lost ranks
GLOO_THREADS = 4  # the collectives that a group can run at once
#: Groups with a call that never finished. Destroying one would block on that call, so they are kept until exit.
_ABANDONED: list[Any] = []


class Started(NamedTuple):
    """An asynchronous collective."""

    work: Any
    uses_nccl: bool


class ProcessGroups:
    """A Gloo process group and, for the "nccl" backend, an NCCL group of the same ranks for GPU tensors.

    The collectives are asynchronous and return a handle to pass to ``wait``. See ``TorchDistLink`` for ``store`` and
    ``host``.

    Args:
        join_s: Timeout for all ranks to connect, in seconds.
        call_s: Timeout that Gloo applies to each collective, in seconds.
        nccl_timeout: Timeout after which torch's NCCL watchdog aborts the process.
    """

    def __init__(
        self,
        rank: int,
        world: int,
        backend: Literal["gloo", "nccl"],
        *,
        store: Store | str | Path,
        host: str | None,
        join_s: float,
        call_s: float,
        nccl_timeout: timedelta,
    ) -> None:
        PROCESS_GROUPS.require()
        dist = _torch_distributed()
        shared = store if isinstance(store, dist.Store) else dist.FileStore(str(store), world)
        self._store = dist.PrefixStore("weft", shared)
        self._store.set_timeout(timedelta(seconds=join_s))
        self._peers = Peers(self._store, rank, world)
        self._interruption: CommError | None = None
        self._gloo: Any = None
        self._nccl: Any = None
        timeout = timedelta(seconds=call_s)
        try:
            self._peers.rendezvous()
            self._gloo = self._connect_gloo(rank, world, host, timeout)
        except RuntimeError as error:
            missing = self._peers.absent
            cause = f"{ranks_are(missing)} missing" if missing else str(error)
            raise DeadlineExceeded(
                f"Rank {rank} could not join the group within {join_s:g} s: {cause}.", missing
            ) from error
        if backend == "nccl":
            RECORDER.start()
            options = dist.ProcessGroupNCCL.Options()
            options._timeout = nccl_timeout
            self._nccl = dist.ProcessGroupNCCL(dist.PrefixStore("nccl", self._store), rank, world, options)

    def _connect_gloo(self, rank: int, world: int, host: str | None, timeout: timedelta) -> Any:
        dist = _torch_distributed()
        if host is None:
            return dist.ProcessGroupGloo(self._store, rank, world, timeout)
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname=host)]
        options._timeout = timeout
        options._threads = GLOO_THREADS
        return dist.ProcessGroupGloo(self._store, rank, world, options)

    def _start(self, tensor: torch.Tensor, method: str, *args: Any) -> Started:
        uses_nccl = tensor.is_cuda and self._nccl is not None
        return Started(getattr(self._nccl if uses_nccl else self._gloo, method)(*args), uses_nccl)

    def all_reduce(self, flat: torch.Tensor, op: Op) -> Started:
        dist = _torch_distributed()
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.SUM if op == "sum" else dist.ReduceOp.MAX
        return self._start(flat, "allreduce", [flat], options)

    def all_gather(self, gathered: torch.Tensor, mine: torch.Tensor) -> Started:
        """Start an all-gather of the tensor ``mine`` into ``gathered``.

        All ranks must pass tensors of the same size.
        """
        return self._start(mine, "_allgather_base", gathered, mine)

    def all_to_all(
        self,
        received: torch.Tensor,
        given: torch.Tensor,
        received_sizes: Sequence[int] = (),
        given_sizes: Sequence[int] = (),
    ) -> Started:
        """Start an all-to-all of two tensors that consist of one part per rank. Without sizes, the parts are equal."""
        options = _torch_distributed().AllToAllOptions()
        return self._start(given, "alltoall_base", received, given, received_sizes, given_sizes, options)

    def broadcast(self, flat: torch.Tensor, root: int) -> Started:
        options = _torch_distributed().BroadcastOptions()
        options.rootRank = root
        options.rootTensor = 0
        return self._start(flat, "broadcast", [flat], options)

    @contextmanager
    def blaming(self, describe_call: Callable[[], str], deadline_s: float) -> Iterator[None]:
        """Convert torch's communication errors to a CommError that names the ranks at fault."""
        import torch

        try:
            yield
        except RuntimeError as error:
            if isinstance(error, torch.AcceleratorError) or classify(error) not in (None, "lost peer"):
                raise
            raise self._peers.blame(error, describe_call(), deadline_s) from error

    def check_nccl(self, deadline_s: float, describe_call: Callable[[], str]) -> None:
        """Run NCCL's first all-reduce, in which it connects the GPUs. Raise GpuSetupError if it fails on all ranks."""
        import torch

        ones = torch.ones(1, device="cuda")
        with self.blaming(describe_call, deadline_s):
            try:
                started = self.all_reduce(ones, "sum")
            except RuntimeError as error:
                if not self._peers.have_all_failed():
                    raise
                known = look_up(str(error))
                raise GpuSetupError(
                    f"NCCL cannot start on any of the {self._gloo.size()} workers, so no single GPU is at fault.\n"
                    f"{error}\n{known.remedy if known and known.remedy else FIX_NCCL}"
                ) from error
        self.wait([started], deadline_s, describe_call)

    def wait(self, works: list[Started], deadline_s: float, describe_call: Callable[[], str]) -> None:
        """Wait for all ``works`` to finish, and empty the list even if one fails.

        Otherwise a traceback could keep a Work alive, and with it the group's sockets. Those sockets must close,
        because that is the only way some ranks learn of a failure.
        """
        with self.blaming(describe_call, deadline_s):
            try:
                while works:
                    if works[0].uses_nccl:
                        self.wait_for_gpu(works[0].work.is_completed, works[:1], deadline_s, describe_call)
                        works[0].work.wait(timedelta(seconds=deadline_s))  # raises the error, if there is one
                    else:
                        self._wait_for_gloo(works, describe_call)
                    del works[0]
            finally:
                works.clear()

    def wait_for_gpu(
        self, is_done: Callable[[], bool], works: Sequence[Started], deadline_s: float, describe_call: Callable[[], str]
    ) -> None:
        """Wait until ``is_done`` returns True, which depends on the NCCL operations ``works``."""
        poll_gpu(
            is_done,
            lambda: all(started.work.is_completed() for started in works),
            deadline_s,
            lambda: self._interruption or self._peers.find_lost(describe_call()),
        )

    def _wait_for_gloo(self, works: list[Started], describe_call: Callable[[], str]) -> None:
        """Wait for the first of ``works``, while polling for lost ranks.

        Gloo occasionally misses a rank's death and then waits for its full timeout. A detected loss is raised only if
        the work is still unfinished at the next poll.
        """
        lost: CommError | None = None
        while True:
            has_ended = works[0].work.is_completed()
            try:
                works[0].work.wait(timedelta(seconds=POLL_S))
                return
            except RuntimeError:
                if has_ended:  # otherwise this may just be the poll timing out, even if the work is done by now
                    raise
            if lost is not None:
                _ABANDONED.append(self._gloo)
                raise lost
            lost = self._interruption or self._peers.find_lost(describe_call())

    def new_store(self) -> Store:
        number = self._store.add(f"stores/{self._gloo.rank()}", 1)
        store: Store = _torch_distributed().PrefixStore(f"store {number}", self._store)
        return store

    def interrupt(self, error: CommError) -> None:
        """Make a ``wait`` raise ``error`` shortly. Call this from another thread."""
        self._interruption = error

    def close(self, error: CommError | None) -> None:
        """Notify the other ranks that this one is leaving, with ``error`` if any, and release the groups."""
        if error is not None:
            self._peers.report_error(error)
        else:
            self._peers.report_closed()
        if self._nccl is not None:
            TEARDOWN.release(self._nccl.shutdown, self._nccl.abort, has_failed=error is not None)
        self._gloo = self._nccl = None  # stops their threads and closes their sockets


def poll_gpu(
    is_done: Callable[[], bool],
    has_communicated: Callable[[], bool],
    deadline_s: float,
    find_lost: Callable[[], CommError | None],
) -> None:
    """Poll until ``is_done`` returns True. Torch's own waits cannot be interrupted, or are too slow for small calls.

    Until ``has_communicated`` returns True, a timeout raises RuntimeError, and a loss that persists for two checks is
    raised. After that, the GPU is only computing, which may take any time.

    Args:
        find_lost: Returns the error for a lost peer, or None if there is none.
    """
    begin = time.monotonic()
    checked_s = 0.0
    lost: CommError | None = None
    while not is_done():
        waited_s = time.monotonic() - begin
        if waited_s >= checked_s + POLL_S and not has_communicated():
            if lost is not None:
                raise lost
            if waited_s >= deadline_s and GRACE.is_over:
                raise RuntimeError("NCCL timed out")
            lost = find_lost()
            checked_s = waited_s
        time.sleep(0 if waited_s < SPIN_S else min(MAX_PAUSE_S, waited_s / 100))  # sleep(0) lets other threads run


def _torch_distributed() -> Any:
    """Return torch.distributed without types, because its stubs are incomplete."""
    import torch.distributed

    return torch.distributed
