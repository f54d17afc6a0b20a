"""Supervised processes on this machine, forked from one fork server. The default cluster."""

from __future__ import annotations

import importlib.util
import os
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache

from weft.clusters.base import Cluster
from weft.clusters.fork_server_client import ProcessSession
from weft.cost import HIERARCHICAL
from weft.errors import ConfigError, Incompatible


class Local(Cluster):
    name = "local"

    def open(self, preload: Sequence[str]) -> ProcessSession:
        pools = [pool for pool in POOLS if pool.owner == os.getpid()]  # a child of a fork has no processes of ours
        return pools[-1].take(preload) if pools else ProcessSession(preload)

    def check(self, transport: str) -> None:
        if transport == "inproc":
            raise Incompatible("link 'inproc' joins threads, not processes: use --cluster inprocess, or --link shm.")
        if transport == HIERARCHICAL:
            raise Incompatible("link 'hierarchical' joins several hosts, and there is one: use --link shm.")
        if transport == "shm":
            from weft.comm.shm import supported

            if why := supported():
                raise Incompatible(f"link 'shm' does not work here ({why}): use --link tcp.")

    def default_transport(self, world: int, device: str) -> tuple[str, str]:
        from weft.comm.shm import supported

        if world == 1:
            return "none", "one worker has nobody to talk to"
        if device == "cuda":
            return "nccl", "gradients on GPUs"
        if why := supported():
            return "tcp", f"no shared memory: {why}"
        return "shm", "all workers on one host: gradients live in shared memory"


# -- many runs

MOST_IDLE = 3  # fork servers at rest; each holds some 300 MB


@contextmanager
def warm(preload: Sequence[str] = ()) -> Iterator[None]:
    """Runs that this program begins inside it, on this machine, keep the process that their workers are forked from.

    Starting Python and importing torch is most of what a short run takes, and is done once. Each run still has processes of its own, and runs at the
    same time (in threads, or the trials of a search) have a kept one each. That is let go when the environment changes, after a run that left something
    running, and at the end.

    ``preload``: modules that your tasks import and that take long to (``["transformers"]``): imported once, too. Not those that you edit meanwhile, nor
    any that computes or starts threads when it is imported: workers are forked from there. ``ConfigError``: one of them cannot be found.

        with weft.warm():
            results = [weft.run("digits-mlp", seed=seed) for seed in range(10)]
    """
    if isinstance(preload, str):
        raise ConfigError(f"preload={preload!r}: a list of modules is wanted: preload=[{preload!r}].")
    for module in preload:
        if not is_there(module):
            raise ConfigError(f"preload: there is no module {module!r} to import here: check its name, or install it.")
    POOLS.append(pool := ForkServerPool(preload))
    try:
        yield
    finally:
        POOLS.remove(pool)
        pool.close()


def is_there(module: str) -> bool:
    """It is not imported, but the package that it is in is."""
    try:
        return importlib.util.find_spec(module) is not None
    except (ImportError, ValueError):  # of its package; a name that none can have
        return False


class ForkServerPool:
    """Fork servers at rest, for runs of any thread."""

    def __init__(self, preload: Sequence[str]) -> None:
        self.preload, self.owner = preload, os.getpid()
        self.idle: list[WarmSession] = []
        self._room, self._lock = MOST_IDLE, threading.Lock()

    def take(self, preload: Sequence[str]) -> ProcessSession:
        preload = [*preload, *self.preload]
        while session := self._pop():
            if session.started_in == surroundings() and session.wake(preload):
                session.lent = True
                return session
            session.end()
        return WarmSession(preload, self)

    def _pop(self) -> WarmSession | None:
        with self._lock:
            return self.idle.pop() if self.idle else None

    def give_back(self, session: WarmSession) -> None:
        if len(self.idle) < self._room and session.rest():
            with self._lock:
                if len(self.idle) < self._room:
                    self.idle.append(session)
                    return
        session.end()

    def close(self) -> None:
        """Runs that are under way go on."""
        self._room = 0
        while session := self._pop():
            session.end()


class WarmSession(ProcessSession):
    """Closing it gives it back."""

    def __init__(self, preload: Sequence[str], pool: ForkServerPool) -> None:
        self.pool, self.started_in, self.lent = pool, surroundings(), True
        super().__init__(preload)

    def _spawn(self, hash_seed: int) -> None:
        starter(os.getpid()).submit(super()._spawn, hash_seed).result()

    def close(self) -> None:
        if self.lent:
            self.lent = False
            self.pool.give_back(self)

    def end(self) -> None:
        super().close()


POOLS: list[ForkServerPool] = []  # of each ``warm`` that has not ended, the innermost last


@cache
def starter(pid: int) -> ThreadPoolExecutor:
    """Processes die with the thread that started them. This one lives as long as process ``pid``."""
    return ThreadPoolExecutor(1, "fork-servers")


def surroundings() -> dict[str, str]:
    """What a process takes over as it starts, and cannot be told later, as it is its folder."""
    return dict(os.environ)
