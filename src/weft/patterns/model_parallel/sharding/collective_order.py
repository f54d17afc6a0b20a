"""A check that all workers issue the same FSDP collectives, without communication in the steady state.

NCCL hangs or corrupts memory if its ranks disagree. Each worker therefore predicts the next collective from the last
two, and all make the same prediction. A collective that matches it is issued at once, and any other is first compared
on the host. If only some workers compare, all of them stall, and a thread detects that through the store.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import torch

from weft.comm.link import Link
from weft.errors import Mismatch

BOUNDARY = -1  # stands for the start or the end of a micro-batch
STEP = -2  # stands for the start of a step, whose first micro-batch also gathers the root
STALL_S = 0.4
VERSION = "version"  # the key that counts the writes to the store


class CollectiveOrder:
    """Raises Mismatch before this worker issues a collective that differs from that of its peers.

    Args:
        shards: Connects the workers that shard one replica.
        link: Connects the workers that share collectives in training, which may be those of several replicas.
    """

    def __init__(self, shards: Link, link: Link) -> None:
        self._shards = shards
        self._link = link
        self._successors: dict[tuple[int, int], int] = {}
        self._latest = (BOUNDARY, BOUNDARY)
        self._is_training = False
        self._progress = (0, 0)  # the collectives that this worker has reached in training, and the compared ones
        self._is_comparing = False

        self._inspected = (0, 0)
        self._store = link.new_store()
        self._publish(self._progress)
        self._closed = threading.Event()
        threading.Thread(target=self._watch, name="weft-collective-order", daemon=True).start()

    @contextmanager
    def training(self) -> Iterator[None]:
        """Provide the context for a step's passes. Outside of it, every collective is compared."""
        self._is_training = True
        self._latest = (BOUNDARY, STEP)
        try:
            yield
        finally:
            self._is_training = False

    def end_microbatch(self) -> None:
        self.check(BOUNDARY)
        self._latest = (BOUNDARY, BOUNDARY)

    def check(self, collective: int) -> None:
        """Check the next collective, given a number that identifies it."""
        if not self._is_training:
            compare(self._shards, collective)
            return

        expected = self._successors.get(self._latest)
        self._successors[self._latest] = collective
        self._latest = (self._latest[1], collective)
        reached, compared = self._progress
        if collective == expected:
            self._progress = (reached + 1, compared)
            return

        self._progress = (reached + 1, compared + 1)
        self._is_comparing = True
        compare(self._link, hash((reached, collective)))  # a host may be far ahead of its GPU
        self._is_comparing = False

    def close(self) -> None:
        self._closed.set()

    def _watch(self) -> None:
        seen = published = self._progress
        with suppress(RuntimeError):  # the store is gone, which the links report
            while not self._closed.wait(STALL_S):
                if self._progress != seen:
                    seen = self._progress
                    continue
                if seen != published:
                    self._publish(seen)
                    published = seen
                if self._is_comparing:
                    self._interrupt_if_skipped(*seen)

    def _publish(self, progress: tuple[int, int]) -> None:
        self._store.set(str(self._link.rank), " ".join(map(str, progress)))
        self._store.add(VERSION, 1)

    def _interrupt_if_skipped(self, reached: int, compared: int) -> None:
        # Constant reading of all keys would look like a transfer in progress to the watchdog.
        version = (self._store.add(VERSION, 0), reached)
        if version == self._inspected:
            return
        self._inspected = version

        keys = [str(rank) for rank in range(self._link.world)]
        if not self._store.check(keys):
            return
        for value in self._store.multi_get(keys):
            their_reached, their_compared = map(int, value.split())
            if their_reached >= reached and their_compared < compared:
                text = "This worker ran other blocks than in earlier steps, but another worker did not."
                self._link.interrupt(Mismatch(text))
                return


def compare(link: Link, collective: int) -> None:
    extremes = torch.tensor([collective, -collective], device="cpu")
    link.all_reduce([extremes], "max")
    if extremes.sum():
        raise Mismatch("The workers were about to gather or reduce different blocks.")
