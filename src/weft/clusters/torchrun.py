"""A cluster made of the processes that torchrun, srun, mpirun or a container runtime started.

Rank 0 (the leader) drives the run, and each process is an agent. There may be several on a host, because those
launchers give each process its own cores and GPUs.

The other ranks (the followers) connect to the master port. If torchrun's store occupies that port, rank 0 publishes
another one there. After a restart, the store may still hold the old one, so followers retry until they are admitted.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from weft.clusters import network_interfaces
from weft.clusters.agents.agent import RemoteAgent
from weft.clusters.agents.session import AgentSession, LocalSession, Node
from weft.clusters.agents.startup import Startup
from weft.clusters.base import Cluster, ProcessHandle, Session
from weft.clusters.channel import Channel, Inbox, silence_for
from weft.clusters.fork_server_client import ForkServerClient
from weft.clusters.launchers import MARK, PLAIN, ancestor_id, shared_ids, torchrun_variables
from weft.clusters.message_pipe import LIMIT, Pipe
from weft.clusters.port_token import REMEDY, PortToken, token_for
from weft.clusters.temporary_workers import call
from weft.clusters.torchrun_env import TorchrunEnv
from weft.comm.tcp import listen
from weft.comm.tls import secured
from weft.errors import AddressInUse, CommError, ConfigError, DeadlineExceeded, MemberFailed, from_wire
from weft.machine.descriptors import require_open_files, wait_ready
from weft.machine.linux import die_with_parent
from weft.utils.name_lists import abbreviate_names, format_ranges
from weft.utils.run_origin import ProcessEnvironment
from weft.utils.safe_text import escape_controls

if TYPE_CHECKING:
    from weft.config import Config

HELLO_S = 5.0  # timeout of one attempt to connect to rank 0
LINGER_S = 2.0  # how long rank 0 waits for followers to receive the outcome
RETRY_S = 0.1
MAX_HELLO = 1 << 20
MAX_UNIDENTIFIED = 64
BUSY_SILENCES = 12  # how much longer a follower waits for rank 0 while that host is reachable
MAX_RETRY_S = 1.0

_opened = itertools.count(1)  # numbers this program's runs, which repeat in the same order after a restart


def agents() -> tuple[str, ...]:
    """Return a tuple with the ID of this host's torchrun agent, or an empty tuple under another launcher."""
    return (ancestor_id(MARK),) if MARK in os.environ else ()


def use_store(handle: ProcessHandle) -> None:
    """Write rank 0's address to torchrun's store, or wait for it and report it. This runs in a helper process."""
    from weft.comm.torch_distributed import connect_store

    try:
        store = connect_store(**handle.spec.payload["store"])
        if handle.spec.payload["address"]:
            store.set("leader", handle.spec.payload["address"])
        handle.send({"address": store.get("leader").decode()})
    except RuntimeError as error:
        raise CommError(str(error)) from error


class Hello(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The call with which a follower identifies itself to rank 0. ``number`` counts the runs of its program."""

    number: int
    rank: int
    world: int
    group: int
    address: str
    agents: tuple[str, ...]
    request: dict[str, str]
    job_ids: dict[str, str] = {}
    token: str = ""  # see port_token.py


msgspec.json.Decoder(Hello)  # msgspec crashes if two threads decode a type for the first time at once


class Launched:
    """What the leader and the followers know about their launch."""

    def __init__(self, place: TorchrunEnv) -> None:
        if place.launcher != PLAIN:
            # The parent may be a wrapper script that dies of the job's SIGTERM at once, so save before exiting.
            die_with_parent(os.getppid(), by=signal.SIGTERM)
        self.place = place
        self.address = place.address(os.environ)
        self.number = next(_opened)
        self.job_ids = shared_ids(os.environ)
        self.name = place.job if self.number == 1 else f"{place.job}-{self.number}"

    def check_network(self, config: Config) -> None:
        if not (network_interfaces.is_loopback(self.address) or config.insecure or config.key):
            raise ConfigError(
                f"The {self.place.world} processes run on several hosts (this one is {self.address}), and traffic "
                "between them would be neither encrypted nor authenticated. Create a key with `weft key FILE` and pass "
                "--key FILE on every host. If you trust the network, add --insecure instead."
            )

    def leader_address(self, session: Session, deadline_s: float, own: str = "") -> tuple[str, int]:
        """Return the address of rank 0, which passes its ``own`` to publish it."""
        place = self.place
        if not place.agent_store:
            return "127.0.0.1" if place.on_one_host else place.master_addr, place.master_port
        # Without --rdzv-id, place.job differs between hosts, so it cannot be the prefix.
        store = {"host": place.master_addr, "port": place.master_port, "prefix": f"weft/{os.environ[MARK]}"}
        payload = {"store": store | {"deadline_s": deadline_s}, "address": own}
        try:
            reply = call(session, self, f"{__name__}:use_store", payload, who="helper")
        except (CommError, MemberFailed) as error:
            raise DeadlineExceeded(
                f"Cannot use torchrun's store at {place.master_addr}:{place.master_port}: {error}"
            ) from error
        host, port = reply["address"].split()
        return host, int(port)

    def on_output(self, member: int, text: str) -> None:
        print(text, end="", file=sys.stderr)


class Leader(AgentSession):
    """Rank 0's session. It keeps listening, so that a restarted follower can replace one that was lost."""

    def __init__(self, place: TorchrunEnv, preload: Sequence[str]) -> None:
        self.launched = Launched(place)
        super().__init__(preload, network_interfaces.nccl_variables(self.launched.address))
        self.launch = self.launched.name
        self.num_agents = place.world
        self.agents = agents()
        self._requests: dict[int, dict[str, str]] = {}
        self._strangers: list[Channel] = []
        self._is_gathering = True
        self.fork_server.fileno()  # start the fork server now, so that it imports torch in the meantime

    def join(self, request: Mapping[str, str], config: Config) -> bool:
        place = self.launched.place
        address = self.launched.address
        self._request = request
        self._slots = config.available_workers // place.world
        self.launched.check_network(config)
        self.add_own_agent(self._node(0, place.group, address), address, config.key and os.path.abspath(config.key))
        if place.world > 1:
            self.startup = Startup(config)
            self._listen(config)
            self.wait_for_hosts(config.min_workers)
        self._is_gathering = False
        if words := differences(request, dict(self._requests)):
            raise ConfigError(words)
        self.restore_environment(ProcessEnvironment())  # the user may have set the hash seed on one host only
        return True

    def _node(self, rank: int, group: int, address: str, channel: Channel | None = None) -> Node:
        return Node(rank, group, address, self._slots, channel)

    def _listen(self, config: Config) -> None:
        place = self.launched.place
        address = self.launched.address
        require_open_files(place.world, f"Coordinating {place.world} processes")
        anywhere = "::" if ":" in address else "0.0.0.0"  # MASTER_ADDR may belong to another interface
        at = (address, 0) if place.agent_store else (address if place.on_one_host else anywhere, place.master_port)
        try:
            listener = self.cleanup.enter_context(listen(*at, insecure=True))
        except AddressInUse as error:
            raise AddressInUse(
                f"Port {place.master_port} is in use. Set MASTER_PORT to the same free port for all processes."
            ) from error
        self._token = self.cleanup.enter_context(contextlib.closing(PortToken(listener.getsockname(), config.key)))
        closing = threading.Event()

        def accept() -> None:
            while not closing.is_set():
                with contextlib.suppress(OSError):
                    if wait_ready([listener], RETRY_S):
                        self._greet(listener.accept()[0], config)

        thread = threading.Thread(target=accept, name="listener", daemon=True)
        thread.start()
        self.cleanup.callback(self._close_strangers)
        self.cleanup.callback(thread.join, HELLO_S)
        self.cleanup.callback(closing.set)
        self.launched.leader_address(self.local, config.deadline_s, f"{address} {listener.getsockname()[1]}")

    def _close_strangers(self) -> None:
        for stranger in self._strangers:
            stranger.close()

    def _greet(self, sock: socket.socket, config: Config) -> None:
        self._strangers = [each for each in self._strangers if not each.lost and each.pipe.limit == MAX_HELLO]
        if len(self._strangers) >= MAX_UNIDENTIFIED + self.launched.place.world:
            self._strangers.pop(0).close()
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        pipe = Pipe(secured(sock, config.key, server_side=True), limit=MAX_HELLO)
        self._strangers.append(Channel(pipe, self.inbox, self._admit, silence_for(config.deadline_s)))

    def _admit(self, channel: Channel, op: str, args: dict[str, Any]) -> bool:
        """Answer a new connection's ``Hello``. Return False if it belongs to another run."""
        hello = msgspec.convert(args, Hello)
        if not self._token.admits(hello.token):
            raise CommError(f"this process does not have the token of rank 0. {REMEDY.removesuffix('.')}")
        world = self.launched.place.world
        for name, value in self.launched.job_ids.items():
            if hello.job_ids.get(name, value) != value:  # it keeps trying, because its own rank 0 may be next
                raise CommError(f"the port belongs to {name} {value}, so give this job another MASTER_PORT")
        if hello.number != self.launched.number:
            return False
        if hello.world != world or not 0 < hello.rank < world:
            raise ConfigError(f"This process is rank {hello.rank} of {hello.world}, but rank 0 expects {world}.")
        if any(node.rank == hello.rank for node in self.nodes):
            return False  # its predecessor is still connected, or has not been noticed as lost yet
        if not self._is_gathering and (words := differences(self._request, {hello.rank: hello.request})):
            raise ConfigError(words)
        self._requests[hello.rank] = hello.request
        channel.pipe.limit = LIMIT
        self.agents = tuple({*self.agents, *hello.agents})
        self.inbox.put((self._node(hello.rank, hello.group, escape_controls(hello.address), channel), None))
        return True

    def describe_agents(self, ranks: Sequence[int]) -> str:
        place = self.launched.place
        noun = "rank" if len(ranks) == 1 else "ranks"
        text = f"{noun} {format_ranges(ranks)}"
        if place.host_names:
            text += f" on {abbreviate_names(sorted({place.host_names[rank] for rank in ranks}), most=16)}"
        return text

    def finish(self, outcome: dict[str, Any]) -> None:
        self.announce({"do": "end", "outcome": outcome})
        until = time.monotonic() + LINGER_S  # closing with unread data would reset the connection and lose the outcome
        for node in self.nodes:
            if node.channel is not None:
                node.channel.wait_until_lost(until - time.monotonic())


class Follower(LocalSession):
    """The session of a rank other than 0, which only acts as an agent."""

    def __init__(self, place: TorchrunEnv, preload: Sequence[str]) -> None:
        self.launched = Launched(place)
        super().__init__(ForkServerClient(preload, network_interfaces.nccl_variables(self.launched.address)))
        self.launch = self.launched.name
        self.agents = agents()
        self._remote_agent: RemoteAgent | None = None

    def join(self, request: Mapping[str, str], config: Config) -> bool:
        self.launched.check_network(config)
        place = self.launched.place
        startup = Startup(config)
        hello = Hello(
            self.launched.number,
            place.rank,
            place.world,
            place.group,
            self.launched.address,
            self.agents,
            dict(request),
            self.launched.job_ids,
        )
        retry_s = RETRY_S
        while True:
            try:
                self._connect(hello, config, max(RETRY_S, startup.left_s))
                return False
            except (OSError, CommError) as error:
                if startup.left_s <= 0:
                    raise DeadlineExceeded(
                        f"Rank {place.rank} could not reach rank 0 within {startup.timeout_s:g} s ({error}). Check "
                        "that rank 0 is running, is reachable and has the same --key, or use a longer --start-timeout.",
                        (0,),
                    ) from error
                if place.local_rank == 0:
                    startup.show(f"rank 0 at {place.master_addr} ({error})")
                time.sleep(retry_s)
                retry_s = min(MAX_RETRY_S, 1.1 * retry_s)

    def _connect(self, hello: Hello, config: Config, left_s: float) -> None:
        host, port = self.launched.leader_address(self, left_s)
        if network_interfaces.is_loopback(hello.address) and not network_interfaces.is_loopback(host):
            raise CommError(f"torchrun's store lists rank 0 at {host}, but this run uses only loopback addresses")
        sock = socket.create_connection((host, port), timeout=HELLO_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        hello = msgspec.structs.replace(hello, token=token_for(sock.getpeername()))
        pipe = Pipe(secured(sock, config.key, server_side=False))
        silence_s = silence_for(config.deadline_s)
        channel = Channel(pipe, Inbox(), lambda *_: None, silence_s)
        channel.patience_s = min(BUSY_SILENCES * silence_s, left_s)  # a thousand ranks may be ahead in the queue
        agent = RemoteAgent(
            self.fork_server, channel, hello.address, config.key and os.path.abspath(config.key), task=None
        )
        try:
            if not channel.call("hello", **msgspec.to_builtins(hello)):
                raise CommError("the process at that address did not admit it")
        except BaseException:
            agent.close()
            raise
        channel.patience_s = BUSY_SILENCES * silence_s
        self._remote_agent = agent

    def follow(self, task: dict[str, Any], stop_asked: Callable[[], bool]) -> dict[str, Any]:
        assert self._remote_agent is not None
        self._remote_agent.task = task if task["name"] else None
        with self._remote_agent:
            outcome = self._remote_agent.serve(stop_asked)
        if "error" in outcome:
            error = from_wire(outcome["error"])
            error.already_reported = True
            raise error
        return dict(outcome["result"])


def differences(mine: Mapping[str, str], theirs: Mapping[int, Mapping[str, str]]) -> str:
    """Compare the settings of the other ranks (``theirs``) with those of rank 0 (``mine``).

    A rank that resumes without the run folder knows neither the task nor the settings, and sends only its versions.

    Returns:
        An error message that lists the differences, or "" if there are none.
    """
    ranks_by_difference: dict[str, list[int]] = {}
    for rank, request in sorted(theirs.items()):
        for name in sorted(mine.keys() | request.keys() if "task" in request else request):
            here = mine.get(name, "nothing")
            there = request.get(name, "nothing")
            if here != there:
                ranks_by_difference.setdefault(f"{name}: {there} (rank 0: {here})", []).append(rank)
    if not ranks_by_difference:
        return ""
    values = "; ".join(f"rank {format_ranges(ranks)} has {what}" for what, ranks in ranks_by_difference.items())
    return (
        f"The processes were started with different settings: {values}. Start all of them with the same command and "
        "the same code, or use --cluster local to train in each independently. If they belong to different jobs, give "
        "each job its own MASTER_PORT."
    )


class Torchrun(Cluster):
    """A cluster that runs workers in the processes started by torchrun, srun, mpirun or with RANK and WORLD_SIZE.

    It is the default under those launchers. By default, each process runs one worker. It is also the default in a pod
    of Kubeflow Trainer, where each process runs PET_NPROC_PER_NODE workers.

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
        world = self.place.world
        if workers is not None and workers % world:
            raise ConfigError(
                f"workers={workers} conflicts with {self.place.launcher}, which started {world} processes. Omit "
                f"--workers, use a multiple of {world}, or set the number of processes to "
                f"{workers}{self.place.process_count_hint}."
            )
        return world * self.place.workers_per_process() if workers is None else workers

    def open(self, preload: Sequence[str]) -> Session:
        return Leader(self.place, preload) if self.place.rank == 0 else Follower(self.place, preload)
