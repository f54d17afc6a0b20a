"""This process's progress in NCCL, according to torch's flight recorder.

The host only enqueues NCCL's operations. It waits for them later, in any call that needs the GPU, and CUDA spins while
it waits. Neither the stack nor the CPU time can therefore distinguish a rank that waits from one that computes.
"""

from __future__ import annotations

import os
from collections.abc import Callable

import msgspec

from weft.internals.links import NCCL_TRACE

BUFFER_SIZES = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")


class Operation(msgspec.Struct):
    profiling_name: str
    collective_seq_id: int
    p2p_seq_id: int
    is_p2p: bool
    retired: bool


class Trace(msgspec.Struct):
    """The part of the recorder's JSON that Weft reads.

    Attributes:
        pg_status: The sequence numbers of each group's last enqueued and last completed operations.
        entries: The operations that are not known to be complete, oldest first.
    """

    pg_status: dict[str, object] = {}
    entries: list[Operation] = []

    @property
    def pending(self) -> str:
        """The name and sequence number of the oldest unfinished operation, or "" if there is none."""
        for entry in self.entries:
            if not entry.retired:
                number = entry.p2p_seq_id if entry.is_p2p else entry.collective_seq_id
                return f"{entry.profiling_name.removeprefix('nccl:')} #{number}"
        return ""


class NcclRecorder:
    """A reader of the flight recorder. Without one, the trace is empty, and torch's watchdog still ends a hang."""

    _dump: Callable[..., bytes] | None = None

    def start(self) -> None:
        """Turn the recorder on, unless the user has configured it. Call this before creating an NCCL group."""
        import torch

        if not any(name in os.environ for name in BUFFER_SIZES):
            os.environ[BUFFER_SIZES[0]] = "2000"  # the default of torch 2.13
        self._dump = getattr(torch._C._distributed_c10d, NCCL_TRACE, None)

    def read(self, with_entries: bool) -> Trace:
        """Return the current trace. For the entries, torch queries the CUDA events of unfinished operations."""
        if self._dump is None:
            return Trace()
        try:
            return msgspec.json.decode(self._dump(includeCollectives=with_entries, onlyActive=True), type=Trace)
        except (RuntimeError, TypeError, msgspec.MsgspecError):  # the GPU has failed, or torch's format has changed
            return Trace()


RECORDER = NcclRecorder()
