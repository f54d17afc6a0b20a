"""A cluster that runs every worker as a thread of this process, for notebooks, debuggers and tests.

Random number generators are global to the process, so only one rank computes at a time, with its own generator state. A
rank holds a lock (``Baton``) while it computes, and releases the lock while it waits for communication.
"""

from __future__ import annotations

import contextlib
import math
import os
import queue
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from weft.clusters.agents.keeper import KeeperProcess
from weft.clusters.agents.session import SnapshotHandler
from weft.clusters.base import (
    Cluster,
    Exited,
    LinkSpec,
    MemberSpec,
    Message,
    ProcessHandle,
    ProcessSnapshot,
    Session,
    SessionEvent,
    resolve,
)
from weft.clusters.gateway import Gateway
from weft.clusters.links import open_link
from weft.comm.endpoint import Endpoint
from weft.comm.flight_recorder import LastCall
from weft.comm.inproc import inproc_endpoints
from weft.comm.link import WORLD, Link
from weft.errors import CommError, Incompatible, to_wire
from weft.storage.run_folder import RunFolder
from weft.utils.run_origin import HASH_SEED, ProcessEnvironment

if TYPE_CHECKING:
    from weft.engine.inspection.rng_state import SavedCpuRng

GIVE_UP_S = 5.0  # how long to wait for a thread that was told to stop
TRANSPORTS = ("inproc", "none")


class FairLock:
    """A first-in, first-out lock, so that a thread that releases and reacquires it cannot starve the others."""

    def __init__(self) -> None:
        self._guard = threading.Lock()
        self._turns: deque[threading.Event] = deque()  # the first entry belongs to the holder

    def acquire(self, timeout: float) -> bool:
        turn = threading.Event()
        with self._guard:
            self._turns.append(turn)
            if len(self._turns) == 1:
                return True
        turn.wait(timeout if timeout >= 0 else None)
        with self._guard:
            if not turn.is_set():
                self._turns.remove(turn)
            return turn.is_set()

    def release(self) -> None:
        with self._guard:
            self._turns.popleft()
            if self._turns:
                self._turns[0].set()


class Baton:
    """A lock that lets one worker thread compute at a time, and gives each thread its own random state.

    Releasing the lock saves the global random state, and acquiring it restores the state that this thread saved.
    ``release`` does nothing after an ``acquire`` that timed out.
    """

    def __init__(self) -> None:
        self.holder: int | None = None  # the holder's process ID
        self._lock = FairLock()
        self._local = threading.local()

    def begin(self, member: int) -> None:
        """Register the current thread as ``member`` and acquire the baton. Each thread calls this first."""
        self._local.member = member
        self.acquire()

    def acquire(self, *, timeout: float = -1) -> bool:
        """Acquire the baton. Return False after ``timeout`` seconds, or wait indefinitely if it is negative."""
        self._local.holds = self._lock.acquire(timeout=timeout)
        if self._local.holds:
            self.holder = self._local.member
            if (state := getattr(self._local, "state", None)) is not None:
                state.restore()
        return bool(self._local.holds)

    def release(self) -> None:
        if self._local.holds:
            self._local.state = _save_rng()
            self._local.holds = False
            self._lock.release()


def _save_rng() -> SavedCpuRng:
    from weft.engine.inspection.rng_state import SavedCpuRng  # it imports torch

    return SavedCpuRng()


def _num_threads() -> int:
    import torch

    return torch.get_num_threads()


def _set_num_threads(number: int) -> None:
    import torch

    torch.set_num_threads(number)


class ThreadHandle(ProcessHandle):
    def __init__(self, spec: MemberSpec, session: InProcessSession, links: Mapping[str, Link | Endpoint]) -> None:
        self.spec = spec
        self._session = session
        self._links = links

    def send(self, message: dict[str, Any]) -> None:
        self._session.events.put(Message(self.spec.member, message))

    def stop_requested(self) -> bool:
        return self._session.stop.is_set()

    def record_call(self, call: LastCall) -> None:
        self._session.calls[self.spec.member] = call

    def link(self, group: str = WORLD) -> Link:
        link = self._links[group]
        assert isinstance(link, Link)
        return link

    def endpoint(self, group: str = WORLD) -> Endpoint:
        endpoint = self._links[group]
        assert isinstance(endpoint, Endpoint)
        return endpoint


class InProcessSession(Session):
    def __init__(self) -> None:
        self.events: queue.Queue[SessionEvent] = queue.Queue()
        self.stop = threading.Event()
        self.calls: dict[int, LastCall] = {}  # the most recent call of each worker
        self._threads: list[threading.Thread] = []
        self._members: dict[int, threading.Thread] = {}  # threads of the latest start
        self._running: dict[threading.Thread, int] = {}  # the code that removes an entry must emit its Exited event
        self._give_up_at = math.inf
        self._links: list[dict[str, Link | Endpoint]] = []
        given = os.environ.get(HASH_SEED, "")
        self.hash_seed = int(given) if given.isdecimal() and not sys.flags.ignore_environment else None
        self._before: tuple[SavedCpuRng, int] | None = (_save_rng(), _num_threads())  # restored on close
        self.own_host = 0
        self.connected_hosts = [0]
        self._gateway = ""
        self._keeper = KeeperProcess(lambda op, **args: None, "127.0.0.1", key="")

    def restore_environment(self, wanted: ProcessEnvironment) -> list[str]:
        """Return a note if the run was started in a different working directory.

        The working directory is not changed, because the workers share it with the calling program.
        """
        if not wanted.folder or os.path.realpath(wanted.folder) == os.path.realpath("."):
            return []
        return [
            f"The run was started in {wanted.folder}, but the task's relative paths are resolved against this "
            f"program's working directory, {os.getcwd()}."
        ]

    @contextlib.contextmanager
    def serving(self, snapshots: SnapshotHandler, folder: RunFolder) -> Iterator[None]:
        """Pass the workers' calls to ``snapshots``. They take one, and so start the keeper, only if the disk fails."""
        with contextlib.closing(Gateway(lambda op, client, **args: snapshots(client, op, args))) as gateway:
            self._gateway = gateway.name
            yield

    def host_of(self, member: int) -> int:
        return 0

    def call_keeper(self, host: int, method: str, args: dict[str, Any]) -> Any:
        return self._keeper(method, args)

    def start(self, members: Sequence[MemberSpec], links: Sequence[LinkSpec]) -> None:
        for member in members:
            if "gateway" in member.payload:
                member.payload["gateway"] = self._gateway
        baton = Baton()
        self._threads = [t for t in self._threads if t.is_alive()]
        made = [(link, self._make_links(link, baton)) for link in links]
        self._links = []
        self._give_up_at = math.inf
        self.calls.clear()
        self._members.clear()
        for spec in members:
            member_links = {
                link.group: ends[rank] for link, ends in made if (rank := link.rank_of(spec.member)) is not None
            }
            self._links.append(member_links)
            thread = threading.Thread(
                target=self._run_thread,
                args=(spec, member_links, baton),
                name=f"{spec.role} {spec.member}",
                daemon=True,
            )
            self._threads.append(thread)
            self._members[spec.member] = thread
            self._running[thread] = spec.member
            thread.start()

    @staticmethod
    def _make_links(spec: LinkSpec, baton: Baton) -> Sequence[Link | Endpoint]:
        endpoints = inproc_endpoints(spec.world, baton=baton, deadline_s=spec.deadline_s)
        if spec.frames and spec.transport != "none":
            return endpoints
        # Threads address each other by rank. They cannot be killed, so every call has a timeout.
        spec = replace(spec, members=(), aside=False)
        return [open_link(spec, rank, shared=endpoint) for rank, endpoint in enumerate(endpoints)]

    def _run_thread(self, spec: MemberSpec, links: Mapping[str, Link | Endpoint], baton: Baton) -> None:
        error: dict[str, Any] | None = None
        baton.begin(spec.member)
        try:
            resolve(spec.entry)(ThreadHandle(spec, self, links))
        except BaseException as raised:
            error = to_wire(raised, traceback.format_exc())
        finally:
            for link in links.values():
                link.close()
            baton.release()
            if self._running.pop(threading.current_thread(), None) is not None:  # None if the thread was abandoned
                self.events.put(Exited(spec.member, 1 if error else 0, 0, error))

    def request_stop(self) -> None:
        self.stop.set()

    def request_stacks(self) -> None:
        frames = sys._current_frames()
        for member, thread in self._members.items():
            frame = frames.get(thread.ident or 0)
            stack = traceback.extract_stack(frame) if frame is not None else []
            lines = [f'  File "{f.filename}", line {f.lineno} in {f.name}\n' for f in reversed(stack)]
            state = "" if thread.is_alive() else "X"
            self.events.put(ProcessSnapshot.take(member, os.getpid(), state, "".join(lines), self.calls.get(member)))

    def kill(self, member: int | None = None) -> None:
        """Make every thread's communication fail, because threads cannot be killed.

        A thread that has not exited after GIVE_UP_S is abandoned.
        """
        for member_links in self._links:
            for link in member_links.values():
                if isinstance(link, Endpoint):
                    link.interrupt(CommError("This worker was told to stop."))
                link.close()
        self._give_up_at = time.monotonic() + GIVE_UP_S

    def poll(self, timeout_s: float) -> list[SessionEvent]:
        if time.monotonic() > self._give_up_at:
            self._abandon_threads()
        try:
            events = [self.events.get(timeout=timeout_s)]
        except queue.Empty:
            return []
        while not self.events.empty():
            events.append(self.events.get_nowait())
        return events

    def _abandon_threads(self) -> None:
        self._give_up_at = math.inf
        for member, thread in self._members.items():
            if self._running.pop(thread, None) is not None:
                self._threads.remove(thread)
                error = CommError(
                    f"Worker {member} did not stop when told to. Its thread stays alive until this program exits."
                )
                self.events.put(Exited(member, 1, 0, to_wire(error)))

    def close(self) -> None:
        self.stop.set()
        self.kill()
        for thread in self._threads:
            thread.join(timeout=10)
        if self._before is not None:
            state, threads = self._before
            state.restore()
            _set_num_threads(threads)
            self._before = None


class InProcess(Cluster):
    """A cluster that runs workers as threads of the calling process, one at a time.

    Use it in notebooks, debuggers and tests. It supports only the "inproc" and "none" links.

    Example:
        >>> weft.run("digits-mlp", workers=2, cluster=weft.InProcess())
    """

    name = "inprocess"

    def open(self, preload: Sequence[str]) -> InProcessSession:
        return InProcessSession()

    def check(self, transport: str) -> None:
        if transport not in TRANSPORTS:
            raise Incompatible(
                f"--link {transport} connects separate processes, but --cluster inprocess runs the workers as "
                "threads. Use --link inproc or --cluster local."
            )

    def default_transport(self, world: int, device: str) -> tuple[str, str]:
        return ("inproc", "threads of one process") if world > 1 else ("none", "a single worker needs no communication")
