"""The torch process groups behind a ``TorchDistLink``.

Torch's errors name at most a socket. The errors raised here name the ranks at fault where possible.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from weft.comm.endpoint import ranks_are
from weft.comm.link import Op
from weft.comm.torch_distributed.peers import Peers
from weft.errors import CommError, DeadlineExceeded

if TYPE_CHECKING:
    import torch
    from torch._C._distributed_c10d import Store

SPIN_S, MAX_PAUSE_S = 1e-3, 1e-3  # how long to busy-poll GPU work, and the longest sleep after that
LOOK_S = 0.03  # interval between checks for lost ranks
#: Groups with a call that never finished. Destroying one would block on that call, so they are kept until exit.
_ABANDONED: list[Any] = []


class ProcessGroups:
    """A Gloo process group and, for the "nccl" backend, an NCCL group of the same ranks for GPU tensors.

    The collectives are asynchronous and return a Work to pass to ``wait``. See ``TorchDistLink`` for ``store`` and
    ``host``.

    Args:
        join_s: Timeout for all ranks to connect, in seconds.
        call_s: Timeout that torch applies to each collective, in seconds.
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
    ) -> None:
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
            self._peers.meet()
            self._gloo = self._connect_gloo(rank, world, host, timeout)
        except RuntimeError as error:
            missing = self._peers.absent
            who = f"{ranks_are(missing)} missing" if missing else str(error)
            raise DeadlineExceeded(
                f"Rank {rank} could not join the group within {join_s:g} s: {who}.", missing
            ) from error
        if backend == "nccl":
            options = dist.ProcessGroupNCCL.Options()
            options._timeout = timeout
            self._nccl = dist.ProcessGroupNCCL(dist.PrefixStore("nccl", self._store), rank, world, options)

    def _connect_gloo(self, rank: int, world: int, host: str | None, timeout: timedelta) -> Any:
        dist = _torch_distributed()
        if host is None:
            return dist.ProcessGroupGloo(self._store, rank, world, timeout)
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname=host)]
        options._timeout = timeout
        return dist.ProcessGroupGloo(self._store, rank, world, options)

    def _group_of(self, tensor: torch.Tensor) -> Any:
        return self._nccl if tensor.is_cuda and self._nccl is not None else self._gloo

    def all_reduce(self, flat: torch.Tensor, op: Op) -> Any:
        dist = _torch_distributed()
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.SUM if op == "sum" else dist.ReduceOp.MAX
        return self._group_of(flat).allreduce([flat], options)

    def all_gather(self, gathered: torch.Tensor, mine: torch.Tensor) -> Any:
        """Start an all-gather of the tensor ``mine`` into ``gathered``.

        All ranks must pass tensors of the same size.
        """
        return self._group_of(mine)._allgather_base(gathered, mine)

    def broadcast(self, flat: torch.Tensor, root: int) -> Any:
        options = _torch_distributed().BroadcastOptions()
        options.rootRank, options.rootTensor = root, 0
        return self._group_of(flat).broadcast([flat], options)

    def wait(self, works: list[Any], deadline_s: float, describe_call: Callable[[], str]) -> None:
        """Wait for all ``works`` to finish, and empty the list even if one fails.

        Otherwise a traceback could keep a Work alive, and with it the group's sockets. Those sockets must close,
        because that is the only way some ranks learn of a failure.
        """
        try:
            while works:
                if self._nccl is not None:
                    wait_for_nccl(works[0], deadline_s)
                else:
                    self._wait_for_gloo(works, describe_call)
                del works[0]
        except RuntimeError as error:
            works.clear()
            raise self._peers.blame(error, describe_call(), deadline_s) from error

    def _wait_for_gloo(self, works: list[Any], describe_call: Callable[[], str]) -> None:
        """Wait for the first of ``works``, while polling for lost ranks.

        Gloo occasionally misses a rank's death and then waits for its full timeout. A detected loss is raised only if
        the work is still unfinished at the next poll.
        """
        lost: CommError | None = None
        while True:
            has_ended = works[0].is_completed()
            try:
                works[0].wait(timedelta(seconds=LOOK_S))
                return
            except RuntimeError:
                if has_ended:  # otherwise this may just be the poll timing out, even if the work is done by now
                    raise
            if lost is not None:
                works.clear()
                _ABANDONED.append(self._gloo)
                raise lost
            lost = self._interruption or self._peers.find_lost(describe_call())

    def new_store(self) -> Any:
        number = self._store.add(f"stores/{self._gloo.rank()}", 1)
        return _torch_distributed().PrefixStore(f"store {number}", self._store)

    def interrupt(self, error: CommError) -> None:
        """Make a ``wait`` on Gloo raise ``error`` shortly. Call this from another thread."""
        self._interruption = error

    def close(self, error: CommError | None) -> None:
        """Notify the other ranks that this one is leaving, with ``error`` if any, and release the groups."""
        if error is not None:
            self._peers.report_error(error)
        else:
            self._peers.report_closed()
        if self._nccl is not None:
            self._nccl.abort() if error is not None else self._nccl.shutdown()
        self._gloo = self._nccl = None  # stops their threads and closes their sockets


def wait_for_nccl(work: Any, deadline_s: float) -> None:
    """Wait until the GPU has finished ``work``.

    Without a timeout, ``work.wait`` returns as soon as the work is queued. With a timeout, it polls too slowly for
    small exchanges. This function therefore does its own polling, and calls ``work.wait`` only at the end to raise any
    error.
    """
    begin = now = time.monotonic()
    while not work.is_completed() and now - begin < deadline_s:
        waited = now - begin
        time.sleep(0 if waited < SPIN_S else min(MAX_PAUSE_S, waited / 100))  # sleep(0) lets other threads run
        now = time.monotonic()
    work.wait(timedelta(seconds=deadline_s))


def _torch_distributed() -> Any:
    """Return torch.distributed without types, because its stubs are incomplete."""
    import torch.distributed

    return torch.distributed
