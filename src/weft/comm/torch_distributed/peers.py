"""Identification of the rank that caused a torch.distributed call to fail.

Torch's errors name at most a socket. To find the rank, each process checks the other processes on its host and reads
the errors that other ranks wrote to the group's store.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from weft.comm.endpoint import ranks_are
from weft.comm.link import timeout_error
from weft.errors import CommError, DeadlineExceeded, PeerLost, from_wire, to_wire
from weft.machine.library_errors import classify
from weft.machine.linux import pid_namespace_id, process_state

if TYPE_CHECKING:
    from torch._C._distributed_c10d import Store

GRACE_S = 1.0  # how long a failing rank waits for the other ranks' reports
START_GRACE_S = 10.0  # the same for NCCL's start, which takes seconds


class Peers:
    """A monitor that reports which of a group's other ranks have failed, exited or stalled."""

    def __init__(self, store: Store, rank: int, world: int) -> None:
        self._store = store
        self._rank = rank
        self._world = world
        self._others = set(range(world)) - {rank}
        self._pids: dict[int, int] = {}  # ranks on this host only

    def rendezvous(self) -> None:
        """Exchange host IDs and PIDs with all ranks through the store. Raise RuntimeError if the store times out."""
        here = pid_namespace_id()
        self._store.set(f"process/{self._rank}", f"{here} {os.getpid()}")
        values = self._store.multi_get([f"process/{k}" for k in range(self._world)])
        names = [value.decode().split() for value in values]
        self._pids = {k: int(pid) for k, (host, pid) in enumerate(names) if host == here and k != self._rank}

    @property
    def absent(self) -> tuple[int, ...]:
        """The ranks that have not called ``rendezvous``."""
        return tuple(k for k in range(self._world) if not self._store.check([f"process/{k}"]))

    def report_error(self, error: CommError) -> None:
        """Record ``error``, unless another rank has reported one first."""
        with suppress(RuntimeError):
            self._store.compare_set("error", "", msgspec.json.encode(to_wire(error)).decode())

    def report_closed(self) -> None:
        """Record that this rank closed its link without an error."""
        self._add_to("left")

    def find_lost(self, doing: str) -> CommError | None:
        """Return an error if another rank has reported a failure or a rank on this host has exited, or else None."""
        dead = self._in_state("XZ")  # checked first, because a rank reports its error before it exits
        if report := self._read("error"):
            return _error_in(report)
        return PeerLost(f"{doing}: {ranks_are(dead)} gone (the process has exited).", dead) if dead else None

    def blame(self, error: RuntimeError, doing: str, deadline_s: float) -> CommError:
        """Convert torch's ``error`` to a CommError that names the rank at fault, if that rank can be identified.

        This waits up to ``GRACE_S`` for the other ranks' reports.
        """
        late = any(word in str(error).lower() for word in ("timed out", "timeout"))
        self._add_to("failing")
        until = time.monotonic() + GRACE_S
        while True:
            dead = self._in_state("XZ")  # first, as in find_lost
            stopped = self._in_state("T")
            if report := self._read("error"):
                return _error_in(report)
            if left := tuple(sorted(self._others & self._ranks_in("left"))):
                return PeerLost(f"{doing}: {ranks_are(left)} gone (it closed its link while it was needed).", left)
            if dead:
                return PeerLost(f"{doing}: {ranks_are(dead)} gone (the process has exited).", dead)
            if stopped:
                return timeout_error(stopped, deadline_s, doing, "the process is stopped")
            missing = tuple(sorted(self._others - self._ranks_in("failing")))
            if time.monotonic() >= until or not missing:
                break
            time.sleep(0.01)
        if late and missing:
            return timeout_error(missing, deadline_s, doing)
        if late:
            return DeadlineExceeded(
                f"{doing} did not finish within {deadline_s:g} s, although no rank is missing ({error}). Use a longer "
                "deadline."
            )
        if classify(error) == "lost peer":  # healthy ranks may be blocked inside NCCL, and cannot answer
            return PeerLost(f"{doing}: NCCL failed on rank {self._rank} ({error}).", (self._rank,))
        status = f"{ranks_are(missing)} missing" if missing else "no rank is missing"
        return PeerLost(f"{doing}: {status} ({error}).", missing)

    def have_all_failed(self) -> bool:
        """Report that NCCL has failed to start on this rank, and return True if all other ranks soon report that too.

        A collective could not find this out, because the others may be blocked inside NCCL.
        """
        self._add_to("not started")
        until = time.monotonic() + START_GRACE_S
        while not self._others <= self._ranks_in("not started"):
            if time.monotonic() >= until or self._read("error") or self._in_state("XZ"):
                return self._others <= self._ranks_in("not started")
            time.sleep(0.01)
        return True

    def _in_state(self, letters: str) -> tuple[int, ...]:
        return tuple(k for k, pid in self._pids.items() if process_state(pid) in letters)

    def _add_to(self, key: str) -> None:
        """Add this rank to a list. It has one key, so that a poll costs the same for any number of ranks."""
        with suppress(RuntimeError):  # the store may have died with its host
            self._store.append(key, f"{self._rank} ")  # type: ignore[attr-defined]

    def _ranks_in(self, key: str) -> set[int]:
        return set(map(int, self._read(key).split()))

    def _read(self, key: str) -> bytes:
        try:
            return self._store.get(key) if self._store.check([key]) else b""
        except RuntimeError:
            return b""


def _error_in(note: bytes) -> CommError:
    error = from_wire(msgspec.json.decode(note))
    return error if isinstance(error, CommError) else CommError(str(error))
