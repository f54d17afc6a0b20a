"""The launcher's server for workers that join a run in progress.

``JoinListener`` handles a client until it has sent its Hello. The client then receives the job and the addresses to
connect to. From then on, it is a remote process of the run: its events arrive over this connection, and it counts as
lost when the connection closes.

Under gossip, every `weft join` has such a server too, so that peers can still join after the first machine is lost.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Literal

import msgspec

from weft.clusters.base import Exited, LinkSpec, MemberSpec, Message, Output, SessionEvent
from weft.clusters.message_pipe import Closed, Pipe
from weft.comm.tcp import ANY_HOST
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.planning.prepare import Prepared
from weft.driver.supervision.join_listener import JoinListener, JoinRequest, Redirect, Refusal, reply_and_close
from weft.errors import Interrupted, WeftError
from weft.events import Event
from weft.job.spec import AttemptStart, Job
from weft.job.validation import join_address
from weft.plan import Plan
from weft.storage.run_folder import RunFolder
from weft.utils.run_origin import Origin

MEMBER_BYTES = 16 << 20  # maximum message size for an admitted worker
#: Only the first launcher counts its workers. The others cannot agree on numbers, so they sample them from this range.
RANDOM_MEMBERS = range(10**7, 10**8)


class Swarm(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a gossip peer needs in order to reach the others, keep a run folder, and admit peers itself."""

    plan: Plan
    origin: Origin
    step: int
    is_first: bool = True  # whether this comes from the launcher that has started the run
    present: int = 0  # the number of peers


class Admission(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The reply to a client that may join, with its process ID, its role, the job and how to reach its peers."""

    member: int
    role: str
    job: Job
    link: LinkSpec
    name: str  # the run's name
    swarm: Swarm | None = None


class Reservation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The reply of a synchronous run, whose launcher runs one more worker while the client stays connected."""

    member: int
    name: str  # the run's name


class EndNotice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A notice that the run or its current attempt has ended. If ``again`` is True, the worker may rejoin."""

    why: str
    again: bool = False
    failed: bool = False
    is_stopped: bool = False  # its user has stopped it, which also counts as ``failed``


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
        swarm: Set if joining workers also connect to each other.
    """

    job: Job
    addresses: Mapping[int, tuple[str, int]]
    first: int
    role: str
    name: str
    present: Callable[[], int]
    swarm: Swarm | None = None
    token: str = ""  # see LinkSpec.token


class JoinServer:
    """The server that admits joining workers, up to ``most`` workers in total, and relays their events."""

    def __init__(self, address: tuple[str, int], insecure: bool, most: int, key: str = "") -> None:
        self.listener = JoinListener(address, insecure, key)
        self.most = most
        self.joined: dict[int, JoinedWorker] = {}
        self.left: set[int] = set()  # workers that left at their user's request
        self.offer: JoinOffer | None = None
        self.next = 0
        # For gossip:
        self.redirect = ""  # the address of the launcher that clients should ask instead
        self.step = 0
        self._roster: dict[int, tuple[str, int]] = {}  # the peers that this machine can reach
        self._arrived: set[int] = set()  # those that have ever been in it
        self._exited: set[int] = set()
        self._group: set[int] = set()

    @property
    def address(self) -> str:
        return self.listener.address

    def open(self, offer: JoinOffer) -> None:
        """Start admitting workers."""
        self.offer = offer
        self.next = max(self.next, offer.first)
        self.step = offer.swarm.step if offer.swarm else 0
        self._roster = {}
        self._group = set()

    def on_event(self, event: Event) -> None:
        """Follow the progress and the membership of a gossip run, whose peers may also have joined elsewhere."""
        if event.member not in self.joined:
            self.step = max(self.step, event.step)
        if event.kind == "roster":
            self.step = max(self.step, event.values["step"])
            self._roster = {member: (host, port) for member, host, port in event.values["peers"]}
            self._arrived.update(self._roster)
        elif event.kind == "view":
            self._group = set(event.values.get("members", ()))

    @property
    def _reaches_first_machine(self) -> bool:
        return self.offer is None or min(self._roster, default=0) < self.offer.first

    @property
    def has_training_peers(self) -> bool:
        """Whether peers of other machines had the model when this one last saw them."""
        return self.offer is not None and max(self._group - self._exited, default=0) >= self.offer.first

    def withdraw(self, over: EndNotice | None = None) -> None:
        """Stop admitting workers, and disconnect those that have joined. Without a notice, gossip peers continue."""
        self.offer = None
        for joined in list(self.joined.values()):
            with suppress(Closed):
                if over is not None:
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
            if self.redirect and self._reaches_first_machine and not hello.is_direct:
                reply_and_close(pipe, Redirect(self.redirect))
                continue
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
        offer = self.offer
        present = len(self._roster) or offer.present()
        swarm = msgspec.structs.replace(offer.swarm, step=self.step, present=present) if offer.swarm else None
        member = secrets.choice(RANDOM_MEMBERS) if swarm and not swarm.is_first else self.next
        joined = JoinedWorker(pipe, member, offer.role)
        self.next += 1
        addresses = {**self._roster, **offer.addresses}
        local_address = pipe.sock.getsockname()[0]  # the local address that the client reached
        spec = LinkSpec(
            "tcp",
            1,
            offer.job.config.deadline_s,
            frames=True,
            members=(joined.member,),
            announced_host=pipe.sock.getpeername()[0] if swarm else "",
            insecure=offer.job.config.insecure,
            token=offer.token,
            reconnects=swarm is not None,
            open_from=offer.first if swarm else None,
            addresses={m: (local_address if host in ANY_HOST else host, port) for m, (host, port) in addresses.items()},
        )
        send_notice(pipe, {"place": Admission(joined.member, joined.role, offer.job, spec, offer.name, swarm)})
        pipe.limit = MEMBER_BYTES
        self.joined[joined.member] = joined
        return joined

    def _refusal(self, hello: JoinRequest, change: int) -> Refusal | None:
        """Return the reason to reject a client, or None to admit it.

        ``change`` is the number of workers that have joined, minus those that have left, during the current poll.
        """
        if self.offer is None:
            return Refusal("the run is restarting or about to end.", waits=True)
        present = self.offer.present() + change
        if self._roster:
            starting = self.joined.keys() - self._arrived
            present = len((self._roster.keys() | starting) - self._exited)
        if present >= self.most:
            return Refusal(f"the run already has the maximum of {self.most} workers (--max-workers {self.most}).")
        facts = self.offer.job.facts
        index = facts.data.indexes.get("training") if facts else None
        if self.offer.swarm and index and present >= len(index.shards()):
            return Refusal(f"each peer needs a shard of its own, and the run's data has only {len(index.shards())}.")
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
            attributed = msgspec.structs.replace(event, member=joined.member, role=joined.role)
            return Message(joined.member, {"event": msgspec.to_builtins(attributed)})
        if message.output is not None:
            return Output(joined.member, message.output)
        joined.ended = True  # keep the connection, so that the client learns whether the run restarts
        self._exited.add(joined.member)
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
    checkpoint: NewestCheckpoint | None,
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
    begun = AttemptStart(step=checkpoint.step, sampler=checkpoint.sampler) if checkpoint else AttemptStart()
    origin = folder.origin()
    environment = origin.surroundings
    assert job.facts is not None
    record = msgspec.structs.replace(job.facts.task.record, code=origin.record.code)  # for the admission check
    job = msgspec.structs.replace(job, facts=job.facts.with_task(record=record))
    job = msgspec.structs.replace(job, config=config, run_dir="", resume_from="", joins=begun, surroundings=environment)
    addresses = {member: address for member, address in listens.items() if member in meets}
    return JoinOffer(job, addresses, len(members), role, folder.path.name, lambda: count(role))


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
        over = EndNotice(error.message.partition("\n")[0], failed=True, is_stopped=isinstance(error, Interrupted))
        raise
    finally:
        server.withdraw(over)
        server.close()


def send_notice(pipe: Pipe, what: Mapping[Literal["place", "seat", "over"], msgspec.Struct]) -> None:
    pipe.send({kind: msgspec.to_builtins(message) for kind, message in what.items()})
