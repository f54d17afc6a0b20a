"""A cluster made of the processes that torchrun, srun or mpirun started.

Rank 0 (the leader) drives the run, and the other ranks are followers. Each process runs one worker through its own fork
server, as the local cluster does. Each follower has one TCP connection to rank 0, over which it receives commands for
its fork server and sends back events.

Rank 0 publishes its address in torchrun's rendezvous store. After a restart, the store may still hold the old address,
so followers retry until the listener replies with the expected secret. All other store keys get a new random prefix
after each restart.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hmac
import itertools
import os
import secrets
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import msgspec
import psutil

from weft.clusters import network_interfaces
from weft.clusters.base import (
    Cluster,
    Exited,
    LinkSpec,
    ListenAddresses,
    MemberSpec,
    Message,
    ProcessHandle,
    SessionEvent,
    StopRequested,
    StoreSpec,
    WorkerCall,
)
from weft.clusters.fork_server import STOP, encode_start
from weft.clusters.fork_server_client import ProcessSession, here, translate
from weft.clusters.launchers import MARK, WHO, ancestor_id, torchrun_variables
from weft.clusters.message_pipe import LIMIT, Closed, Pipe
from weft.cost import HIERARCHICAL
from weft.errors import CommError, ConfigError, DeadlineExceeded, Incompatible, MemberFailed, from_wire, to_wire
from weft.machine.child_processes import die_with_parent
from weft.machine.descriptors import allow_open_files, wait_ready
from weft.utils.run_origin import ProcessEnvironment
from weft.utils.safe_text import escape_controls

NUMBERS = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_PORT", "TORCHELASTIC_RESTART_COUNT")
NEEDED = (*NUMBERS, "MASTER_ADDR", MARK)

STORE_KEEPER = -2  # ID of the process that publishes rank 0's address
WHERE = "weft/where"
HELLO_S = 5.0  # timeout of one attempt to connect to rank 0
LINGER_S = 2.0  # how long rank 0 waits for followers to receive the outcome
WAKE_S = 0.5  # interval at which a follower checks for a stop signal
MAX_HELLO = 1 << 20
MAX_UNIDENTIFIED = 64
OTHER_FILES = 1024  # descriptors that rank 0 may need besides its connection to each rank

_opened = itertools.count(1)  # numbers this program's runs, which repeat in the same order after a restart


@dataclass(frozen=True)
class TorchrunEnv:
    """This process's rank and rendezvous settings, read from torchrun's environment variables.

    ``job`` identifies the job and stays the same across restarts. ``group`` identifies the host. It cannot be derived
    from ``local_rank``, which is always 0 under --virtual-local-rank.
    """

    rank: int
    world: int
    local_rank: int
    local_world: int
    master_addr: str
    master_port: int
    restart: int
    agent_store: bool  # whether torchrun's agent hosts the store; otherwise rank 0 does
    job: str
    group: int = 0
    launcher: str = "torchrun"  # or srun, mpirun

    @classmethod
    def read(cls, environ: Mapping[str, str]) -> TorchrunEnv:
        """Parse torchrun's variables. Raise ConfigError if they are missing or inconsistent."""
        if MARK not in environ:
            raise ConfigError(
                f"--cluster torchrun was requested, but torchrun did not start this process ({MARK} is not set). "
                "Launch with `torchrun --nproc-per-node 2 -m weft run TASK`, or use --cluster local."
            )
        if missing := [name for name in NEEDED if not environ.get(name)]:
            raise ConfigError(
                f"Incomplete torchrun environment: {MARK} is set but {', '.join(missing)} "
                f"{'is' if len(missing) == 1 else 'are'} not. Launch with torchrun, or unset {MARK} and use --cluster "
                "local."
            )
        numbers = {}
        for name in NUMBERS:
            if not environ[name].isdecimal():
                raise ConfigError(
                    f"The environment variable {name}={environ[name]!r} must be a non-negative integer. Let torchrun "
                    "set it."
                )
            numbers[name] = int(environ[name])
        rank, world, local_rank, local_world, port, restart = numbers.values()
        for name, value, limit_name, limit, fits in (
            ("RANK", rank, "less than WORLD_SIZE", world, rank < world),
            ("LOCAL_RANK", local_rank, "less than LOCAL_WORLD_SIZE", local_world, local_rank < local_world),
            ("LOCAL_WORLD_SIZE", local_world, "at most WORLD_SIZE", world, local_world <= world),
        ):
            if not fits:
                raise ConfigError(
                    f"Inconsistent torchrun environment: {name}={value} must be {limit_name}={limit}. Let torchrun "
                    "set these variables."
                )
        run_id = environ[MARK]
        if run_id == "none":  # without --rdzv-id, use the torchrun process, which outlives restarts
            parent = psutil.Process(os.getppid())
            run_id = f"{datetime.fromtimestamp(parent.create_time()):%Y%m%d-%H%M%S}-{parent.pid}"
        job = "".join(c if c.isalnum() or c in "-_." else "_" for c in run_id)
        agent_store = environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
        group = environ.get("GROUP_RANK", "")
        host = int(group) if group.isdecimal() else rank - local_rank
        known = (rank, world, local_rank, local_world, environ["MASTER_ADDR"], port, restart, agent_store, job, host)
        return cls(*known, environ.get(WHO, "torchrun"))

    @property
    def process_count_hint(self) -> str:
        """A hint for error messages that names the launcher options that set the process count."""
        return " (--nnodes times --nproc-per-node)" if self.launcher == "torchrun" else f" ({self.launcher} -n)"

    @property
    def on_one_host(self) -> bool:
        return self.local_world == self.world

    def store(self, deadline_s: float) -> dict[str, Any]:
        """Return the settings that ``publish`` and ``look_up`` need to connect to the rendezvous store."""
        return {
            "host": self.master_addr,
            "port": self.master_port,
            "deadline_s": deadline_s,
            "prefix": f"weft/{self.job}",
        }

    def address(self, environ: Mapping[str, str]) -> str:
        """Return the address at which the other hosts can reach this one.

        This is the address of the interface named in GLOO_SOCKET_IFNAME, or else of the interface that routes to
        MASTER_ADDR. On the master host itself, that is often the loopback interface, so the default route's interface
        is used instead.
        """
        if self.on_one_host:
            return "127.0.0.1"
        if wanted := environ.get("GLOO_SOCKET_IFNAME"):
            return network_interfaces.address_of(wanted)
        try:
            known = socket.getaddrinfo(self.master_addr, self.master_port, type=socket.SOCK_DGRAM)
            family, kind, _, _, target = known[0]
            with socket.socket(family, kind) as probe:
                probe.connect(target)  # sends nothing: the kernel only chooses the route
                found = str(probe.getsockname()[0])
        except OSError as error:
            raise ConfigError(
                f"This host cannot reach MASTER_ADDR={self.master_addr!r} ({error}). Set torchrun's --rdzv-endpoint "
                "to an address that all hosts can reach. On the first host, also pass that address as --local-addr."
            ) from error
        return network_interfaces.outward_address() if _is_loopback(found) else found


def agents() -> tuple[str, ...]:
    """Return a tuple with the ID of this host's torchrun agent, or an empty tuple under srun or mpirun."""
    return (ancestor_id(MARK),) if MARK in os.environ else ()


def publish(seat: ProcessHandle) -> None:
    """Write rank 0's address to the rendezvous store. This runs in a helper process.

    If the payload sets ``serve``, the process also hosts the store until it is killed.
    """
    from weft.comm.torch_distributed import connect_store

    given = seat.spec.payload
    store = connect_store(
        given["host"], given["port"], prefix=given["prefix"], deadline_s=given["deadline_s"], serve=given["serve"]
    )
    store.set(WHERE, given["where"])
    seat.send({"published": True})
    while given["serve"]:
        signal.pause()


def look_up(seat: ProcessHandle) -> None:
    """Wait for rank 0's address to appear in the rendezvous store, and report it. This runs in a helper process."""
    from weft.comm.torch_distributed import connect_store

    given = seat.spec.payload
    store = connect_store(given["host"], given["port"], prefix=given["prefix"], deadline_s=given["deadline_s"])
    seat.send({"where": store.get(WHERE).decode()})


class TorchrunSession(ProcessSession):
    """The base class of the leader's and the followers' sessions."""

    def __init__(self, place: TorchrunEnv, preload: Sequence[str]) -> None:
        # The parent may be a wrapper script that dies of the job's SIGTERM at once, so save before exiting.
        die_with_parent(os.getppid(), by=signal.SIGTERM)
        self.place = place
        self.host = place.address(os.environ)
        number = next(_opened)
        self.launch = place.job if number == 1 else f"{place.job}-{number}"
        self.agents = agents()
        super().__init__(preload, env=_nccl_interface(self.host))

    def _check_network(self, insecure: bool) -> None:
        if _is_loopback(self.host):
            return
        if not insecure:
            raise ConfigError(
                f"The {self.place.world} processes run on several hosts (this one is {self.host}), and traffic "
                "between them (the rendezvous, Gloo or NCCL, and Weft's own messages) is neither encrypted nor "
                "authenticated. If you trust the network, add --insecure."
            )
        self.notes = (
            (
                "Traffic between hosts is neither encrypted nor authenticated (--insecure). This includes torchrun's "
                "rendezvous, gradients and Weft's own messages."
            ),
        )


class Leader(TorchrunSession):
    """Rank 0's session. The driver uses it like a local session, and it forwards commands to the followers."""

    def __init__(self, place: TorchrunEnv, preload: Sequence[str]) -> None:
        super().__init__(place, preload)
        self._others: dict[int, Pipe] = {}
        self._alive: set[int] = set()  # ranks whose worker is running
        self._groups: dict[int, int] = {0: place.group}  # host ID of each rank
        self._token = secrets.token_hex(16)
        self._starts = itertools.count()

    def join(self, request: Mapping[str, str], deadline_s: float, insecure: bool) -> bool:
        from weft.comm.tcp import listen

        if self.place.world == 1:
            return True
        self._check_network(insecure)
        allow_open_files(self.place.world + OTHER_FILES)
        until = time.monotonic() + deadline_s
        with listen(self.host, insecure=insecure) as listener:
            answer = secrets.token_hex(16)
            where = LeaderAddress(self.host, listener.getsockname()[1], self._token, answer)
            self._publish(msgspec.json.encode(where).decode(), deadline_s)
            requests = self._gather(listener, answer, until, deadline_s)
        if words := differences(request, requests):
            raise ConfigError(words)
        by_host = itertools.groupby(sorted(self._groups), key=lambda rank: self._groups[rank])
        self.hosts = tuple(tuple(ranks) for _, ranks in by_host)
        self.restore_environment(
            ProcessEnvironment(hash_seed=self.hash_seed)
        )  # the user may have set it on one host only
        return True

    def _publish(self, where: str, deadline_s: float) -> None:
        self._where, self._store_s = where, deadline_s
        payload = self.place.store(deadline_s) | {"serve": not self.place.agent_store, "where": where}
        super().start([MemberSpec(STORE_KEEPER, "store keeper", f"{__name__}:publish", payload)], [])
        while True:
            for event in super().poll(1.0):
                if isinstance(event, Message):
                    return
                if isinstance(event, Exited):
                    raise _unreachable(event, self.place)

    def _gather(
        self, listener: socket.socket, answer: str, until: float, deadline_s: float
    ) -> dict[int, dict[str, str]]:
        """Accept connections until every follower has presented the token. Return each follower's request."""
        requests: dict[int, dict[str, str]] = {}
        strangers: list[Pipe] = []
        try:
            while missing := sorted(set(range(1, self.place.world)) - requests.keys()):
                left = until - time.monotonic()
                if left <= 0:
                    raise DeadlineExceeded(
                        f"Rank{'s' * (len(missing) > 1)} {', '.join(map(str, missing))} did not join within "
                        f"{deadline_s:g} s (the world size is {self.place.world}). Check the output of "
                        f"{self.place.launcher}, or use a longer --deadline.",
                        tuple(missing),
                    )
                waiting: list[socket.socket | Pipe] = [listener, *strangers]
                ready = wait_ready(waiting, left)
                for stranger in [s for s in strangers if s in ready]:
                    try:
                        hello = self._hello(stranger)
                    except Closed:
                        strangers.remove(stranger)
                        stranger.close()
                        continue
                    if hello is not None:
                        strangers.remove(stranger)
                        self._others[hello.rank] = stranger
                        requests[hello.rank] = hello.request
                        self._groups[hello.rank] = hello.group  # torchrun assigns consecutive ranks to each host
                        self.agents = tuple({*self.agents, *hello.agents})
                        self._tell(stranger, {"answer": answer})
                if listener in ready:
                    if len(strangers) == MAX_UNIDENTIFIED:
                        strangers.pop(0).close()
                    strangers.append(Pipe(_ready(listener.accept()[0], deadline_s), limit=MAX_HELLO))
            return requests
        finally:
            for stranger in strangers:
                stranger.close()

    def _hello(self, stranger: Pipe) -> Hello | None:
        """Read and validate the ``Hello`` message of a new connection.

        Return None if the message has not fully arrived yet. Raise Closed if it is invalid.
        """
        messages = stranger.read()
        if not messages:
            return None
        try:
            hello = msgspec.convert(messages[0], Hello)
        except msgspec.ValidationError as error:
            raise Closed(f"invalid hello: {error}") from error
        known = hmac.compare_digest(hello.token.encode(), self._token.encode())
        if not known or not 0 < hello.rank < self.place.world or hello.rank in self._others:
            raise Closed(f"rejected a connection for rank {hello.rank}: wrong token, or invalid or duplicate rank")
        stranger.limit = LIMIT
        return hello

    def start(self, members: Sequence[MemberSpec], links: Sequence[LinkSpec]) -> None:
        if not links:
            super().start(members, links)
            return
        if len(members) != self.place.world:
            raise ConfigError(
                f"The pattern needs {len(members)} processes, but {self.place.launcher} started {self.place.world}. "
                f"Set the number of processes to {len(members)}{self.place.process_count_hint}."
            )
        prefix = f"weft/{self._token}/{next(self._starts)}"
        links = [
            dataclasses.replace(
                link,
                host=self.host,
                store=StoreSpec(self.place.master_addr, self.place.master_port, f"{prefix}/{number}"),
            )
            for number, link in enumerate(links)
        ]
        self._alive = set(range(self.place.world))
        self._send(encode_start(members[:1], links))
        for rank, pipe in self._others.items():
            self._tell(pipe, encode_start([_without_task(members[rank])], links))

    def restore_environment(self, wanted: ProcessEnvironment) -> list[str]:
        keeps_store = bool(self._others) and not self.place.agent_store
        before = self.pid
        notes = super().restore_environment(wanted)
        if keeps_store and self.pid != before:
            self._publish(self._where, self._store_s)
        told = {"hash_seed": self.hash_seed, "folder": wanted.folder}
        self._send_to_followers({"do": "surround", "wanted": told, "here": here()})
        return notes

    def request_stop(self) -> None:
        super().request_stop()
        self._send_to_followers({"do": "signal", "signal": int(STOP)})

    def ask(self) -> None:
        super().ask()
        self._send_to_followers({"do": "ask"})

    def kill(self, member: int | None = None) -> None:
        super().kill(member)
        self._send_to_followers({"do": "signal", "signal": int(signal.SIGKILL), "member": member})

    def poll(self, timeout_s: float) -> list[SessionEvent]:
        events: list[SessionEvent] = []
        ready = wait_ready([self._pipe, *self._others.values()], timeout_s)
        if self._pipe in ready:
            events += [
                e for e in super().poll(0) if isinstance(e, StopRequested | ListenAddresses) or e.member != STORE_KEEPER
            ]
        for rank, pipe in list(self._others.items()):
            if pipe in ready:
                events += self._hear(rank, pipe)
        for event in events:
            if isinstance(event, Exited):
                self._alive.discard(event.member)
        return events

    def _hear(self, rank: int, pipe: Pipe) -> list[SessionEvent]:
        try:
            return [
                StopRequested(rank) if m["event"] == "stop" else translate(m | {"member": rank}) for m in pipe.read()
            ]
        except Closed:
            self._others.pop(rank).close()
            lost = MemberFailed(
                f"The process of rank {rank}, which {self.place.launcher} started, is gone.", member=rank
            )
            if rank not in self._alive:
                raise lost from None
            return [Exited(rank, 1, 0, to_wire(lost))]

    def finish(self, outcome: dict[str, Any]) -> None:
        self._send_to_followers({"do": "end", "outcome": outcome})
        until = time.monotonic() + LINGER_S  # closing with unread data would reset the connection and lose the outcome
        while self._others and (left := until - time.monotonic()) > 0:
            for pipe in wait_ready(self._others.values(), left):
                try:
                    pipe.read()
                except Closed:
                    self._others = {r: p for r, p in self._others.items() if p is not pipe}
                    pipe.close()

    def close(self) -> None:
        for pipe in self._others.values():
            pipe.close()
        self._others.clear()
        super().close()

    def _send_to_followers(self, command: dict[str, Any]) -> None:
        for pipe in self._others.values():
            self._tell(pipe, command)

    @staticmethod
    def _tell(pipe: Pipe, command: dict[str, Any]) -> None:
        with contextlib.suppress(Closed):  # the next poll reports the disconnect
            pipe.send(command)


class LeaderAddress(msgspec.Struct, frozen=True):
    """The store entry that holds rank 0's address and the secrets for mutual authentication."""

    host: str
    port: int
    token: str
    answer: str


class Hello(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The handshake message with which a follower identifies itself to rank 0."""

    token: str
    rank: int
    group: int
    agents: tuple[str, ...]
    request: dict[str, str]


class Follower(TorchrunSession):
    """The session of a rank other than 0. It relays commands and events between rank 0 and the local fork server."""

    def join(self, request: Mapping[str, str], deadline_s: float, insecure: bool) -> bool:
        self._check_network(insecure)
        until = time.monotonic() + deadline_s
        while True:
            try:
                self._leader = self._meet(request, until, deadline_s)
                return False
            except (OSError, Closed, CommError) as error:
                if time.monotonic() >= until:
                    raise DeadlineExceeded(
                        f"Rank {self.place.rank} could not reach rank 0 within {deadline_s:g} s ({error}). Check that "
                        "rank 0 is running and reachable from this host, or use a longer --deadline.",
                        (0,),
                    ) from error
                time.sleep(0.1)

    def _meet(self, request: Mapping[str, str], until: float, deadline_s: float) -> Pipe:
        """Try once to connect to rank 0. This fails if the store still holds the address of an earlier attempt."""
        left = max(0.1, until - time.monotonic())
        ask = WorkerCall(self, lambda output: print(output.text, end="", file=sys.stderr))
        ended = ask(f"{__name__}:look_up", self.place.store(left))
        if ended.failed:
            raise _unreachable(ended, self.place)
        where = msgspec.json.decode(ask.reply["where"], type=LeaderAddress)
        if _is_loopback(self.host) and not _is_loopback(where.host):
            raise Closed(
                f"the rendezvous store lists rank 0 at {where.host}, but this run uses only loopback addresses"
            )
        pipe = Pipe(_ready(socket.create_connection((where.host, where.port), timeout=HELLO_S), deadline_s))
        try:
            hello = Hello(where.token, self.place.rank, self.place.group, self.agents, dict(request))
            pipe.send(msgspec.to_builtins(hello))
            if not pipe.ready(HELLO_S) or not (said := pipe.read()) or said[0] != {"answer": where.answer}:
                raise Closed("the listener at that address is not rank 0")
            self._early = said[1:]
            return pipe
        except BaseException:
            pipe.close()
            raise

    def follow(self, task: dict[str, Any], stop_asked: Callable[[], bool]) -> dict[str, Any]:
        told = False
        commands = self._early  # commands that arrived together with the handshake reply
        while True:
            for command in commands:
                if command["do"] == "end":
                    return _outcome(command["outcome"])
                self._obey(command, task)
            ready = wait_ready([self._pipe, self._leader], WAKE_S)
            try:
                if stop_asked() and not told:
                    told = True
                    self._leader.send({"event": "stop"})
                if self._pipe in ready:
                    for message in self._heard():
                        self._leader.send(message)
                commands = self._leader.read() if self._leader in ready else []
            except Closed as error:
                raise MemberFailed(
                    f"Rank {self.place.rank} is exiting because it lost its connection to rank 0, which coordinates "
                    "the run. Check the output of rank 0 for the cause.",
                    member=0,
                ) from error

    def _heard(self) -> list[dict[str, Any]]:
        try:
            return self._pipe.read()
        except Closed:
            raise self._gone() from None

    def _obey(self, command: dict[str, Any], task: dict[str, Any]) -> None:
        """Pass a command from rank 0 to the fork server, after filling in host-specific values."""
        if command["do"] == "start":
            for link in command["links"]:
                link["host"] = self.host
            for member in command["members"]:
                member["payload"]["config"]["task"] = task
        elif command["do"] == "surround":
            wanted = msgspec.convert(command["wanted"], ProcessEnvironment)
            if command["here"] != here():  # this host was started in a different directory, so keep it
                wanted = msgspec.structs.replace(wanted, folder="")
            for note in self.restore_environment(wanted):
                print(f"rank {self.place.rank}: {escape_controls(note)}", file=sys.stderr)
            return
        else:
            assert command["do"] in ("signal", "ask"), command["do"]
        self._send(command)

    def close(self) -> None:
        if (leader := getattr(self, "_leader", None)) is not None:
            leader.close()
        super().close()


def _outcome(outcome: dict[str, Any]) -> dict[str, Any]:
    if "error" in outcome:
        error = from_wire(outcome["error"])
        error.already_reported = True
        raise error
    result: dict[str, Any] = outcome["result"]
    return result


def _without_task(spec: MemberSpec) -> MemberSpec:
    """Return a copy of ``spec`` without the task, for sending to a follower.

    Each follower fills in its own task, because paths differ between hosts and pickles must not be sent over the
    network.
    """
    config = {**spec.payload["config"], "task": None}
    return dataclasses.replace(spec, payload={**spec.payload, "config": config})


def _unreachable(ended: Exited, place: TorchrunEnv) -> CommError:
    cause = ended.error["message"] if ended.error else f"its process exited with {ended.signal or ended.code}"
    whose, hint = "torchrun's store", ""
    if place.launcher != "torchrun":
        whose, hint = (
            "rank 0's store",
            ". If another program uses this port, set MASTER_PORT to the same free port for all processes",
        )
    address = f"{place.master_addr}:{place.master_port}"
    return DeadlineExceeded(f"Cannot use {whose} at {address}: {cause.rstrip('.')}{hint}.")


def _ready(sock: socket.socket, deadline_s: float) -> socket.socket:
    """Set the socket's timeout, disable Nagle's algorithm, and enable keepalive to detect a vanished host."""
    from weft.comm.tcp import keep_alive

    sock.settimeout(deadline_s)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return keep_alive(sock)


def _is_loopback(host: str) -> bool:
    return host.startswith("127.") or host == "::1"


def _nccl_interface(host: str) -> dict[str, str]:
    """Return the environment that makes NCCL use the network interface with the address ``host``.

    The result is empty for a loopback address, or if the user has already set NCCL_SOCKET_IFNAME.
    """
    if _is_loopback(host) or "NCCL_SOCKET_IFNAME" in os.environ:
        return {}
    names = [name for name, of in psutil.net_if_addrs().items() if any(a.address == host for a in of)]
    return {"NCCL_SOCKET_IFNAME": f"={names[0]}"} if names else {}


def differences(mine: Mapping[str, str], theirs: Mapping[int, Mapping[str, str]]) -> str:
    """Compare the settings of the other ranks (``theirs``) with those of rank 0 (``mine``).

    Returns:
        An error message that lists the differences, or "" if there are none.
    """
    found: dict[str, list[int]] = {}
    for rank, request in sorted(theirs.items()):
        for name in sorted(mine.keys() | request.keys()):
            here, there = mine.get(name, "nothing"), request.get(name, "nothing")
            if here != there:
                found.setdefault(f"{name}: {there} (rank 0: {here})", []).append(rank)
    if not found:
        return ""
    said = "; ".join(f"rank {', '.join(map(str, ranks))} has {what}" for what, ranks in found.items())
    return (
        f"The processes were started with different settings: {said}. Start all of them with the same command and the "
        "same code, or use --cluster local to train in each independently."
    )


class Torchrun(Cluster):
    """A cluster that runs one worker in each process started by torchrun, srun or mpirun.

    It is the default under those launchers, and the number of workers is their number of processes.

    Raises:
        ConfigError: If no such launcher started this process, or if its environment is incomplete.

    Example:
        >>> # Launched with: torchrun --nproc-per-node 2 train.py
        >>> weft.run("digits-mlp", cluster=weft.Torchrun())
    """

    name = "torchrun"

    def __init__(self) -> None:
        self.place = TorchrunEnv.read(torchrun_variables(os.environ))
        self.agents = agents()

    def world(self, workers: int | None) -> int:
        if workers not in (None, self.place.world):
            raise ConfigError(
                f"workers={workers} conflicts with {self.place.launcher}, which started {self.place.world} "
                f"process{'es' * (self.place.world != 1)}. Omit --workers, or set the number of processes to "
                f"{workers}{self.place.process_count_hint}."
            )
        return self.place.world

    def open(self, preload: Sequence[str]) -> TorchrunSession:
        return (Leader if self.place.rank == 0 else Follower)(self.place, preload)

    def check(self, transport: str) -> None:
        if transport == HIERARCHICAL and not self.place.on_one_host:
            return
        if transport not in ("gloo", "nccl", "none"):
            raise Incompatible(
                f"--link {transport} is not supported for the processes that {self.place.launcher} started. Omit the "
                "option, or use --link gloo, --link nccl (on GPUs) or --link hierarchical (on several hosts)."
            )

    def default_transport(self, world: int, device: str) -> tuple[str, str]:
        if world == 1:
            return "none", "a single worker needs no communication"
        from weft.comm.shm import supported

        if device == "cuda":
            return "nccl", "gradients on GPUs"
        if 1 < self.place.local_world < world and supported() is None:
            return (
                HIERARCHICAL,
                "several hosts with several workers each: shared memory within a host, tcp between them",
            )
        return "gloo", f"processes started by {self.place.launcher}"
