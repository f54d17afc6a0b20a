"""The default cluster, which forks workers on this machine from a fork server."""

from __future__ import annotations

import importlib.util
import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from weft.clusters.agents.session import LocalSession
from weft.clusters.base import Cluster
from weft.clusters.early_start import take_early_server
from weft.clusters.fork_server_client import ForkServerClient, spawner_thread
from weft.cost import HIERARCHICAL
from weft.errors import ConfigError, Incompatible


class Local(Cluster):
    """The default cluster, which runs workers as supervised processes on this machine.

    Example:
        >>> weft.run("digits-mlp", workers=2, cluster=weft.Local())
    """

    name = "local"

    def open(self, preload: Sequence[str]) -> LocalSession:
        pools = [pool for pool in POOLS if pool.owner == os.getpid()]  # a forked child must not use its parent's pools
        if pools:
            return LocalSession(pools[-1].acquire(preload))
        return LocalSession(take_early_server(preload) or ForkServerClient(preload))

    def check(self, transport: str) -> None:
        if transport == "inproc":
            raise Incompatible(
                "--link inproc connects threads, but --cluster local runs the workers as separate processes. Use "
                "--cluster inprocess or --link shm."
            )
        if transport == HIERARCHICAL:
            raise Incompatible(
                "--link hierarchical connects several hosts, but --cluster local runs all workers on this host. Use "
                "--link shm."
            )
        if transport == "shm":
            from weft.comm.shm import supported

            if why := supported():
                raise Incompatible(
                    f"--link shm (shared memory) is not supported on this machine: {why}. Use --link tcp."
                )

    def default_transport(self, world: int, device: str) -> tuple[str, str]:
        from weft.comm.shm import supported

        if world == 1 or device == "cuda":
            return super().default_transport(world, device)
        if why := supported():
            return "tcp", f"no shared memory: {why}"
        return "shm", "all workers on one host: gradients are kept in shared memory"


# Reusing fork servers across runs

MOST_IDLE = 3  # maximum number of idle fork servers; each uses about 300 MB


@contextmanager
def warm(preload: Sequence[str] = ()) -> Iterator[None]:
    """Speed up the local runs in a ``with`` block by reusing the process that workers are forked from.

    Starting Python and importing torch takes most of a short run's time. Inside this block, it happens only once. Each
    run still gets new worker processes, and concurrent runs (threads or tuning trials) each get their own fork server.
    A fork server is reused only by runs with the same environment variables, and is stopped when the block ends.

    Args:
        preload: Slow modules that your tasks import, such as ``["transformers"]``, to import only once as well. Do not
            list modules that you edit in the meantime, or that compute or start threads on import.

    Raises:
        ConfigError: If ``preload`` is a string or names a module that cannot be found.

    Example:
        >>> with weft.warm():
        ...     results = [weft.run("digits-mlp", seed=seed) for seed in range(10)]
    """
    if isinstance(preload, str):
        raise ConfigError(f"preload={preload!r} is invalid. Use a list of module names: preload=[{preload!r}].")
    for module in preload:
        if not module_exists(module):
            raise ConfigError(f"Cannot find the module {module!r} listed in preload. Check its name, or install it.")
    POOLS.append(pool := ForkServerPool(preload))
    try:
        yield
    finally:
        POOLS.remove(pool)
        pool.close()


def module_exists(module: str) -> bool:
    """Return True if ``module`` can be found. This imports its parent package, but not the module itself."""
    try:
        return importlib.util.find_spec(module) is not None
    except (ImportError, ValueError):  # the parent package failed to import, or the name is invalid
        return False


class ForkServerPool:
    """A thread-safe pool of idle fork servers, keyed by their environment. It evicts the least recently used one."""

    def __init__(self, preload: Sequence[str]) -> None:
        self.preload = preload
        self.owner = os.getpid()
        self.idle: list[PooledForkServer] = []  # the most recently used one is last
        self._max_idle = MOST_IDLE
        self._lock = threading.Lock()

    def acquire(self, preload: Sequence[str]) -> ForkServerClient:
        preload = [*preload, *self.preload]
        while server := self._pop(surroundings()):
            if server.wake(preload):
                server.is_acquired = True
                return server
            server.end()
        return PooledForkServer(preload, self)

    def _pop(self, environment: dict[str, str]) -> PooledForkServer | None:
        with self._lock:
            for server in reversed(self.idle):
                if server.started_in == environment:
                    self.idle.remove(server)
                    return server
        return None

    def release(self, server: PooledForkServer) -> None:
        if self._max_idle == 0 or not server.reset():
            server.end()
            return
        with self._lock:
            self.idle.append(server)
        self._evict()

    def _evict(self) -> None:
        with self._lock:
            excess = max(0, len(self.idle) - self._max_idle)
            evicted = self.idle[:excess]
            del self.idle[:excess]
        for server in evicted:
            server.end()

    def close(self) -> None:
        """Stop the idle fork servers. Runs in progress are not affected."""
        self._max_idle = 0
        self._evict()


class PooledForkServer(ForkServerClient):
    """A fork server that returns to the pool when it is closed."""

    def __init__(self, preload: Sequence[str], pool: ForkServerPool) -> None:
        self.pool = pool
        self.started_in = surroundings()
        self.is_acquired = True
        super().__init__(preload)

    def _spawn(self, hash_seed: int) -> None:
        spawner_thread(os.getpid()).submit(super()._spawn, hash_seed).result()

    def close(self) -> None:
        if self.is_acquired:
            self.is_acquired = False
            self.pool.release(self)

    def end(self) -> None:
        super().close()


POOLS: list[ForkServerPool] = []  # one per active ``warm`` block, innermost last


def surroundings() -> dict[str, str]:
    """Return a copy of the environment variables. A fork server can be reused only while they stay the same."""
    return dict(os.environ)
