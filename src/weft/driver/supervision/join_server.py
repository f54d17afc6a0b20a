"""The launcher's server for workers that join a run in progress.

``JoinListener`` handles a client until it has sent its Hello. The client then receives the job and the addresses to
connect to. From then on, it is a remote process of the run: its events arrive over this connection, and it counts as
lost when the connection closes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Literal

import msgspec

from weft.clusters.base import Exited, LinkSpec, MemberSpec, Message, Output, SessionEvent
from weft.clusters.message_pipe import Closed, Pipe
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.planning.prepare import Prepared
from weft.driver.supervision.join_listener import ANY_HOST, JoinListener, JoinRequest, Refusal, reply_and_close
from weft.errors import WeftError
from weft.events import Event
from weft.job.spec import AttemptStart, Job
from weft.job.validation import join_address
from weft.storage.run_folder import RunFolder

MEMBER_BYTES = 16 << 20  # maximum message size for an admitted worker


class Admission(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The reply to a client that may join, with its process ID, its role, the job and how to reach its peers."""

    member: int
    role: str
    job: Job
    link: LinkSpec
    name: str  # the run's name


class Reservation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The reply of a synchronous run, whose launcher runs one more worker while the client stays connected."""

    member: int
    name: str  # the run's name


class EndNotice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A notice that the run or its current attempt has ended. If ``again`` is True, the worker may rejoin."""

    why: str
    again: bool = False
    failed: bool = False


class WorkerMessage(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A message from a joined worker. One of ``event``, ``output`` and ``exited`` is set."""

    event: dict[str, Any] | None = None
    output: str | None = None
    exited: dict[str, Any] | None = None
    left: bool = False  # the worker exited because its user asked it to


@dataclass
class JoinedWorker:
    pipe: Pipe
    member: int
    role: str
    ended: bool = False


@dataclass(frozen=True)
class JoinOffer:
    """The job and the connection details that the current attempt gives to workers that join.

    Attributes:
        first: The lowest process ID that a joining worker can get.
        present: A function that returns the current number of processes with the role ``role``.
        connects_peers: Whether joining workers also connect to each other.
    """

    job: Job
    addresses: Mapping[int, tuple[str, int]]
    first: int
    role: str
    name: str
    present: Callable[[], int]
    connects_peers: bool


class JoinServer:
    """The server that admits joining workers, up to ``most`` workers in total, and relays their events."""

    def __init__(self, address: tuple[str, int], insecure: bool, most: int, key: str = "") -> None:
        self.listener = JoinListener(address, insecure, key)
        self.most = most
        self.joined: dict[int, JoinedWorker] = {}
        self.left: set[int] = set()  # workers that left at their user's request
        self.offer: JoinOffer | None = None
        self.next = 0

    @property
    def address(self) -> str:
        return self.listener.address

    def open(self, offer: JoinOffer) -> None:
        """Start admitting workers."""
        self.offer, self.next = offer, max(self.next, offer.first)

    def withdraw(self, over: EndNotice) -> None:
        """Stop admitting workers, and tell those that have joined to exit."""
        self.offer = None
        for joined in list(self.joined.values()):
            with suppress(Closed):
                send_notice(joined.pipe, {"over": over})
            self._lose(joined)

    def close(self) -> None:
        for joined in self.joined.values():
            joined.pipe.close()
        self.listener.close()

    def poll(self) -> list[tuple[JoinRequest, JoinedWorker] | SessionEvent]:
        """Return the newly admitted workers and the events of those already admitted, without blocking."""
        asking = self.listener.poll()  # poll first, so that a worker that left before these requests frees its place
        events: list[tuple[JoinRequest, JoinedWorker] | SessionEvent] = []
        for joined in list(self.joined.values()):
            events += self._read_events(joined)
        change = -sum(isinstance(event, Exited) for event in events)
        for pipe, hello in asking:
            if (refusal := self._refusal(hello, change)) is not None:
                reply_and_close(pipe, refusal)
                continue
            try:
                events.append((hello, self._admit(pipe)))
                change += 1
            except (Closed, OSError):  # the client has disconnected
                pipe.close()
        return events

    def _admit(self, pipe: Pipe) -> JoinedWorker:
        assert self.offer is not None
        offer, joined = self.offer, JoinedWorker(pipe, self.next, self.offer.role)
        self.next += 1
        own = pipe.sock.getsockname()[0]  # the local address that the client reached
        spec = LinkSpec(
            "tcp",
            1,
            offer.job.config.deadline_s,
            frames=True,
            members=(joined.member,),
            host=pipe.sock.getpeername()[0] if offer.connects_peers else "127.0.0.1",
            insecure=offer.job.config.insecure,
            open_from=offer.first if offer.connects_peers else None,
            addresses={m: (own if host in ANY_HOST else host, port) for m, (host, port) in offer.addresses.items()},
        )
        send_notice(pipe, {"place": Admission(joined.member, joined.role, offer.job, spec, offer.name)})
        pipe.limit = MEMBER_BYTES
        self.joined[joined.member] = joined
        return joined

    def _refusal(self, hello: JoinRequest, change: int) -> Refusal | None:
        """Return the reason to reject a client, or None to admit it.

        ``change`` is the number of workers that have joined, minus those that have left, during the current poll.
        """
        if self.offer is None:
            return Refusal("the run is restarting or about to end.", waits=True)
        if self.offer.present() + change >= self.most:
            return Refusal(f"the run already has the maximum of {self.most} workers (--max-workers {self.most}).")
        config = self.offer.job.config
        if not (config.task.target or hello.task):
            return Refusal(
                f"the run's task ({config.task.name}) was passed as an instance, which is not sent over the network. "
                "Use weft.join(address, task=...) in Python."
            )
        if hello.task and hello.task != config.task.name:
            return Refusal(f"the run trains {config.task.name}, but this client passed {hello.task}.")
        return None

    def _read_events(self, joined: JoinedWorker) -> list[SessionEvent]:
        events: list[SessionEvent] = []
        try:
            message = joined.pipe.read() if joined.pipe.ready(0) else []
            events.extend(self._translate(joined, msgspec.convert(each, WorkerMessage)) for each in message)
        except (Closed, msgspec.ValidationError):
            events += self._lose(joined)
        return events

    def _translate(self, joined: JoinedWorker, message: WorkerMessage) -> SessionEvent:
        if message.event is not None:
            event = msgspec.convert(message.event, Event)
            own = msgspec.structs.replace(event, member=joined.member, role=joined.role)
            return Message(joined.member, {"event": msgspec.to_builtins(own)})
        if message.output is not None:
            return Output(joined.member, message.output)
        joined.ended = True  # keep the connection, so that the client learns whether the run restarts
        if message.left:
            self.left.add(joined.member)
        return msgspec.convert({**(message.exited or {}), "member": joined.member}, Exited)

    def _lose(self, joined: JoinedWorker) -> list[SessionEvent]:
        """Close a worker's connection. Return an exit event unless the worker has already reported one."""
        self.joined.pop(joined.member, None)
        joined.pipe.close()
        if joined.ended:
            return []
        joined.ended = True
        gone = {"kind": "PeerLost", "message": "its connection to the run was closed", "traceback": "", "ranks": []}
        return [Exited(joined.member, 1, error=gone)]


def offer_of(
    job: Job,
    members: Sequence[MemberSpec],
    listens: Mapping[int, tuple[str, int]],
    found: NewestCheckpoint | None,
    folder: RunFolder,
    count: Callable[[str], int],
) -> JoinOffer:
    """Build the ``JoinOffer`` that workers receive when they join this attempt.

    A joining worker gets the same role as the first process. It connects to all processes with a different role, or to
    all processes if there is only one role.

    Args:
        members: The processes that the attempt started.
        listens: The address of each process, by ID.
        found: The checkpoint that the attempt resumed from, if any.
        count: A function that returns the current number of processes with a given role.
    """
    role = members[0].role
    others = {m.member for m in members if m.role != role}
    meets = others or {m.member for m in members}
    config = msgspec.structs.replace(job.config.without_pickle(), faults=[])
    begun = AttemptStart(step=found.step, sampler=found.sampler) if found else AttemptStart()
    environment = folder.origin().surroundings
    job = msgspec.structs.replace(job, config=config, run_dir="", resume_from="", joins=begun, surroundings=environment)
    addresses = {member: address for member, address in listens.items() if member in meets}
    return JoinOffer(
        job, addresses, len(members), role, folder.path.name, lambda: count(role), connects_peers=not others
    )


@contextmanager
def open_join_server(prepared: Prepared) -> Iterator[JoinServer | None]:
    """Yield a join server, or None if the run is not elastic. On exit, tell joined workers how the run ended."""
    config = prepared.config
    if not (config.max_workers and prepared.pattern.capabilities.is_elastic):
        yield None
        return
    server = JoinServer(join_address(config.join_at), config.insecure, config.max_workers, config.key)
    over = EndNotice("it has ended", failed=True)
    try:
        yield server
        over = EndNotice("it has finished")
    except WeftError as error:
        over = EndNotice(error.message.partition("\n")[0], failed=True)
        raise
    finally:
        server.withdraw(over)
        server.close()


def send_notice(pipe: Pipe, what: Mapping[Literal["place", "seat", "over"], msgspec.Struct]) -> None:
    pipe.send({kind: msgspec.to_builtins(message) for kind, message in what.items()})
