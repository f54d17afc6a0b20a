"""The interface of clusters, which start, signal and stop a run's processes and relay their messages.

Each process runs an entry point, given as "module:function", and passes it a ``ProcessHandle``. Throughout this
package, ``member`` is a process's ID within the run.
"""

from __future__ import annotations

import importlib
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, Self

import msgspec

from weft.comm.flight_recorder import LastCall
from weft.comm.link import WORLD
from weft.cost import AUTO, LinkSpeed, all_reduce_bytes
from weft.internals.training import TRAINING
from weft.utils.name_lists import abbreviate_names
from weft.utils.run_origin import ProcessEnvironment

if TYPE_CHECKING:
    from weft.comm.endpoint import Endpoint
    from weft.comm.link import Link
    from weft.config import Config

NO_TIMEOUT_S = 1e6  # effectively unlimited, for calls that are bounded by another timeout

#: What a process has done since its previous heartbeat. "saving" includes loading, and "waiting" is for its peers.
Activity = Literal["advancing", "transferring", "saving", "busy", "waiting", "idle"]


@dataclass(frozen=True)
class LinkSpec:
    """The description of how the processes of one group are connected.

    A process may belong to several groups with different names, such as all workers and its island. ``speed`` and
    ``collective`` must be the same on all ranks, because they determine the all-reduce algorithm.

    Attributes:
        nbytes: Bytes of shared memory that each process allocates in the transport.
        host: Address on which this process listens.
        rendezvous: The group's name in the launcher's store.
        gateway: The socket through which this process reaches that store.
        is_local: Whether the launcher's own fork server starts the whole group, which then needs no store.
    """

    transport: str
    world: int
    deadline_s: float
    nbytes: int = 0
    port: int = 0  # for tcp, rank r listens on port + r; 0 picks free ports
    device: str = "cpu"
    host: str = "127.0.0.1"
    announced_host: str = ""  # the address by which gossip peers know this process, such as that of its router
    rendezvous: str = ""
    gateway: str = ""
    is_local: bool = False
    group: str = WORLD
    aside: bool = False  # messages are sent in the background during compute, so calls have no timeout
    pipelined: bool = False  # several collectives are in flight at once
    nccl_s: float | None = None  # the timeout of torch's NCCL watchdog, unless it follows from ``deadline_s``
    members: tuple[int, ...] = ()  # process IDs in rank order; if empty, IDs equal ranks
    speed: LinkSpeed | None = None  # speed of the slowest connection, if measured
    collective: str = AUTO  # all-reduce algorithm
    hosts: tuple[tuple[int, ...], ...] = ()  # ranks grouped by host, for the hierarchical transport
    frames: bool = False  # use an Endpoint instead of a Link, so that processes may leave individually
    insecure: bool = False  # allow a ``host`` that is not a loopback address
    key: str = ""  # path of the shared TLS key file; empty disables encryption
    token: str = ""  # what TCP peers must know, including those that join later; if empty, the group creates its own
    reconnects: bool = False  # a peer may replace its connection
    open_from: int | None = None  # processes with this ID or higher may join later
    addresses: dict[int, tuple[str, int]] = field(default_factory=dict)  # the peers that a late joiner dials

    @property
    def call_s(self) -> float:
        """The timeout of each call on this link, in seconds."""
        return NO_TIMEOUT_S if self.aside else self.deadline_s

    @property
    def member_ids(self) -> tuple[int, ...]:
        return self.members or tuple(range(self.world))

    def rank_of(self, member: int) -> int | None:
        """Return the rank of process ``member``, or None if it is not in this group."""
        return self.member_ids.index(member) if member in self.member_ids else None

    def port_of(self, rank: int) -> int:
        return self.port + rank if self.port else 0


@dataclass(frozen=True)
class Streams:
    """The properties of the launcher's standard streams, which are reproduced for a user's program.

    Attributes:
        terminals: Whether stdin, stdout and stderr are terminals.
        size: The rows and columns of the terminal.
        is_merged: Whether stdout and stderr lead to the same place, so that their order must be kept.
    """

    terminals: tuple[bool, bool, bool] = (False, False, False)
    size: tuple[int, int] = (24, 80)
    is_merged: bool = False


@dataclass(frozen=True)
class MemberSpec:
    """The description of one process to start.

    With ``streams``, the process behaves like a program of its own. It has default signal handlers,
    its output arrives unchanged as ``Printed`` events, and it ends with Python's normal shutdown.
    """

    member: int
    role: str
    entry: str
    payload: dict[str, Any]
    incarnation: int = 0  # number of times this process has been respawned
    imports: tuple[str, ...] = ()  # modules to import once in the fork server, before forking
    streams: Streams | None = None
    uses_gpu: bool = True  # False keeps the process on the CPU in a run on GPUs
    can_prompt: bool = False  # whether its debugger may use the launcher's terminal; the session sets this

    @property
    def device(self) -> str:
        """The device type chosen by the preflight check, or the configured one if that check has not run yet."""
        described = self.payload.get("facts") or self.payload
        source = described.get("machines") or self.payload.get("config") or {}
        return str(source.get("device", "auto")) if self.uses_gpu else "cpu"


class ProcessHandle(ABC):
    """The handle through which a worker process reports to the launcher and connects to other processes."""

    spec: MemberSpec
    last_call: LastCall | None = None
    is_leaving = False  # set before a stop request that the run's other machines must not follow
    is_switch_requested = False  # set by the launcher under --pattern auto, and cleared by the process

    @abstractmethod
    def send(self, message: dict[str, Any]) -> None:
        """Send a message to the launcher. This may block until the launcher has read earlier messages."""

    @abstractmethod
    def stop_requested(self) -> bool: ...

    @abstractmethod
    def record_call(self, call: LastCall) -> None:
        """Record the current communication call, so that it can be reported if this process hangs or dies."""

    def sharing_imports(self) -> AbstractContextManager[None]:
        """Let the task's later processes start with the libraries that this block imports."""
        return nullcontext()

    def awaiting_start(self) -> Callable[[], None]:
        """In a process that stands by, return a function that waits until it has its real ``spec`` and its links."""
        raise NotImplementedError

    def remember(self, data: bytes) -> None:
        """Save ``data`` for the process that replaces this one if it is killed."""

    @property
    def remembered(self) -> bytes | None:
        """The data saved by the process that this one replaces, or None if this is not a replacement."""
        return None

    @abstractmethod
    def link(self, group: str = WORLD) -> Link:
        """Join the process group ``group`` and return its link.

        This may block until the other processes have joined.
        """

    @abstractmethod
    def endpoint(self, group: str = WORLD) -> Endpoint:
        """Return this process's point-to-point endpoint in ``group``. The group's ``LinkSpec`` must set ``frames``."""


class _Event(msgspec.Struct, frozen=True, tag_field="event", tag=str.lower):
    """The base class of a session's events, which fork servers and agents send as they are."""


class Message(_Event, frozen=True):
    member: int
    data: dict[str, Any]


class Output(_Event, frozen=True):
    """Text that a process printed."""

    member: int
    text: str


class Printed(_Event, frozen=True):
    """Bytes that a process with ``Streams`` wrote to stdout (``stream`` is 1) or stderr (2)."""

    member: int
    stream: int
    data: bytes


class Exited(_Event, frozen=True):
    """An event that reports that a process has exited.

    Attributes:
        signal: The signal that killed the process, or 0.
        error: The exception that the process raised, serialized by ``errors.to_wire``, or None.
        host: The name of the process's host, in a run on several.
        lost: Why that host no longer counts as reachable, if that is what ended the process.
        stack: The Python stacks at a crash in native code.
        abort_reason: The class and message of the exception in torch's C++ code that has aborted the process.
        is_oom_kill: Whether the counter of the process's cgroup attributes its SIGKILL to a lack of memory.
    """

    member: int
    code: int
    signal: int = 0
    error: dict[str, Any] | None = None
    host: str = ""
    lost: str = ""
    stack: str = ""
    abort_reason: str = ""
    is_oom_kill: bool = False

    @property
    def failed(self) -> bool:
        return self.code != 0 or self.signal != 0 or self.error is not None


class ProcessSnapshot(_Event, frozen=True):
    """A snapshot of a process, taken by ``Session.request_stacks``.

    Attributes:
        state: Kernel state: R (running), S (sleeping), D (waiting for disk), T (stopped) or X (exited). It is empty for
            a running thread.
        stack: Stack in faulthandler's format, innermost frame first. It is empty if the process did not respond.
        call: The most recent communication call, if any.
        began_s: Seconds since that call began.
        ended_s: Seconds since that call ended, or None if it is still running.
    """

    member: int
    pid: int
    state: str
    stack: str
    call: LastCall | None = None
    began_s: float = 0.0
    ended_s: float | None = None

    @classmethod
    def take(cls, member: int, pid: int, state: str, stack: str, call: LastCall | None) -> Self:
        """Build a snapshot on the process's host, whose clock the times in ``call`` refer to."""
        if call is None:
            return cls(member, pid, state, stack)
        now = time.monotonic()
        ended_s = now - call.ended if call.ended else None
        return cls(member, pid, state, stack, call, began_s=now - call.began, ended_s=ended_s)

    @property
    def is_stopped(self) -> bool:
        """Whether a signal or a debugger has stopped the process."""
        return self.state in ("T", "t")


class Frozen(_Event, frozen=True):
    """A notice that a process has stayed suspended, for example by SIGSTOP, while its parent kept running."""

    member: int


class StopRequested(_Event, frozen=True):
    """A notice that another process of the run received a stop signal."""

    rank: int


class ListenAddresses(_Event, frozen=True):
    """The listening addresses of a group that other processes may join later."""

    addresses: dict[int, tuple[str, int]]


SessionEvent = Message | Output | Printed | Exited | Frozen | ProcessSnapshot | StopRequested | ListenAddresses


@dataclass(frozen=True)
class HostLoss:
    """The loss of the agent with ``rank``, on the host with the name ``host``."""

    rank: int
    host: str
    why: str


def describe_losses(losses: Sequence[HostLoss]) -> str:
    """Return a clause such as "host b was lost (no heartbeat for 5 s)"."""
    hosts = list(dict.fromkeys(loss.host for loss in losses))
    names = abbreviate_names(hosts, most=16)
    subject = f"host {names} was" if len(hosts) == 1 else f"hosts {names} were"
    return f"{subject} lost ({losses[-1].why})"


class Session(ABC):
    """A connection to a cluster, used to start and stop processes and to receive their events. Not thread-safe.

    Under an external launcher such as torchrun, one process drives the run and the others follow its commands. Each
    process learns its part by calling ``join``. ``AgentSession`` runs all processes, on one host or on several.
    The default implementations are for the threads of ``InProcessSession``.
    """

    launch: str = ""  # ID of the external launch, stable across restarts; empty if there is none
    agents: tuple[str, ...] = ()  # the external launcher's agent processes, if they can restart ours
    is_local: bool = True  # whether the launcher itself starts all processes, so that they can use the run folder
    hosts: tuple[tuple[int, ...], ...] = ()  # the workers grouped by host, after ``place``
    gpus: tuple[int, ...] = ()  # the GPU of each worker in a run on GPUs, after ``place``
    setup_s: float = 0.0  # the longest time that a preflight has taken
    host_names: Sequence[str] = ()  # by process; empty if all run here
    change: str = ""  # what has happened to the hosts since ``place`` was last called, if anything has
    losses: Sequence[HostLoss] = ()  # of the agents that were ready for processes, oldest first
    is_virtual_network: bool = False  # all workers are on one machine but communicate over a virtual network
    is_task_checked: bool = False  # an earlier preflight in this session has looked for mistakes in the task
    runs_trials: bool = False  # its runs are unattended, so a frozen worker is killed even without restarts
    sources: Mapping[str, bytes] = {}  # the files that new processes import from memory (see pinned_sources.py)
    takes_faults: bool = False  # its processes handle the signals of `weft chaos`
    hash_seed: int | None = None  # PYTHONHASHSEED of the processes; None means random

    def place(
        self, workers: int, servers: int = 0, replicas: int = 1, idle: Collection[int] = ()
    ) -> tuple[list[str], list[str]]:
        """Assign a run's processes to hosts. Return each one's host name, unless all are here, and any warnings.

        The workers are spread over the hosts that have room for any, except those at the positions ``idle``.
        """
        self.hosts = (tuple(range(workers)),)
        return [], []

    def dismiss(self) -> None:
        """End the workers that stand by for a start, if there are any."""

    @property
    def capacity(self) -> int:
        """The number of workers that the connected hosts can run."""
        return sys.maxsize

    @property
    def is_first_worker_here(self) -> bool:
        return True

    @property
    def spans_hosts(self) -> bool:
        """Whether the run's processes are on more than one host."""
        return False

    def is_on_first_host(self, member: int) -> bool:
        """Return True if process ``member`` runs on the same host as the first worker."""
        return True

    @property
    def local(self) -> Session:
        """A session whose processes can read this machine's files."""
        return self

    def restore_environment(self, wanted: ProcessEnvironment) -> list[str]:
        """Make new processes use the working directory and hash seed of the run that is being resumed.

        Call this only while no process is running.

        Returns:
            Notes for the user about any settings that could not be restored.
        """
        return []

    def join(self, request: Mapping[str, str], config: Config) -> bool:
        """Rendezvous with the other processes, which must all pass the same ``request``.

        Returns True if this process should drive the run, and False if it should call ``follow``.
        """
        return True

    def follow(self, task: dict[str, Any], stop_asked: Callable[[], bool]) -> dict[str, Any]:
        """Execute the driving process's commands until the run ends, and return the run's result.

        Args:
            task: This process's own task reference, which its worker uses to load the task.
            stop_asked: A function that returns True once this process has received a stop signal.
        """
        raise NotImplementedError

    def finish(self, outcome: dict[str, Any]) -> None:
        """Send the followers the run's outcome, which is {"result": ...} or {"error": ...}."""

    @abstractmethod
    def start(self, members: Sequence[MemberSpec], links: Sequence[LinkSpec]) -> None: ...

    def respawn_process(self, member: MemberSpec) -> bool:
        """Restart one exited process while the others keep running. Return False if the cluster does not support it."""
        return False

    @abstractmethod
    def request_stop(self) -> None:
        """Ask every process to stop at its next safe point."""

    def signal(self, number: int, member: int | None = None) -> None:
        """Send a signal to every process, or only to ``member``."""
        raise NotImplementedError

    def tell(self, member: int, text: str) -> None:
        """Answer a process that is waiting for the terminal."""
        raise NotImplementedError

    @abstractmethod
    def request_stacks(self) -> None:
        """Request the state and stack trace of every process from the last ``start`` call, even if it has exited.

        ``poll`` then returns a ``ProcessSnapshot`` for each process whose host is reachable. The processes keep
        running.
        """

    @abstractmethod
    def kill(self, member: int | None = None) -> None:
        """Kill every process, or only a ``member`` that was reported as ``Frozen``. Their ``Exited`` events are still
        delivered.
        """

    @abstractmethod
    def poll(self, timeout_s: float) -> list[SessionEvent]:
        """Return pending events, oldest first, or an empty list if none arrives within ``timeout_s``."""

    @abstractmethod
    def close(self) -> None:
        """Stop all processes and release resources. Safe to call twice."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


class Cluster(ABC):
    name: str
    agents: tuple[str, ...] = ()  # like Session.agents, but for this host only

    def world(self, workers: int | None) -> int:
        """Return the number of workers, given the requested number. Raise ConfigError if it cannot be provided."""
        return 1 if workers is None else workers

    @abstractmethod
    def open(self, preload: Sequence[str]) -> Session:
        """Open a session. ``preload`` lists the modules that every process will import."""

    def check(self, transport: str) -> None:
        """Raise Incompatible if ``transport`` cannot work on this cluster."""

    def default_transport(self, world: int, device: str) -> tuple[str, str]:
        """Return the best transport for this group and the reason for choosing it."""
        if world == 1:
            return "none", "a single worker needs no communication"
        return ("nccl", "gradients on GPUs") if device == "cuda" else ("tcp", "processes on several hosts")


def all_reduce_bytes_fn(specs: Sequence[LinkSpec]) -> Callable[[int, int], int]:
    """Return a function ``f(nbytes, world)`` that computes how many bytes one rank sends in an all-reduce.

    The function uses the transport and algorithm of the link in ``specs`` that has ``world`` ranks, or of the first
    link if there is none of that size.
    """
    by_world = {spec.world: spec for spec in reversed(specs)}

    def bytes_for(nbytes: int, world: int) -> int:
        spec = by_world.get(world, specs[0])
        return all_reduce_bytes(
            spec.transport, nbytes, world, spec.collective, spec.speed, [len(ranks) for ranks in spec.hosts]
        )

    return bytes_for


def hosts_of(members: Sequence[int], hosts: Sequence[Sequence[int]]) -> tuple[tuple[int, ...], ...]:
    """Return the ranks of a process group, grouped by the host on which they run.

    Args:
        members: Process IDs of the group, in rank order.
        hosts: Process IDs on each host.
    """
    rank_of = {member: rank for rank, member in enumerate(members)}
    by_host = [tuple(rank_of[m] for m in host if m in rank_of) for host in hosts]
    return tuple(ranks for ranks in by_host if ranks)


def resolve(entry: str) -> Callable[..., Any]:
    module, _, name = entry.partition(":")
    try:
        function: Callable[..., Any] = getattr(importlib.import_module(module), name)
    except ImportError:
        TRAINING.require()  # explains the error, if a private name of torch has caused it
        raise
    return function
