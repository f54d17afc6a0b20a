"""The launcher's session with the agents of a run. A run on one host has one agent, which is part of the launcher."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

import msgspec

from weft.clusters.agents import placement
from weft.clusters.agents.address_store import AddressStore
from weft.clusters.agents.agent import Agent
from weft.clusters.agents.remote_storage import receive_file
from weft.clusters.agents.startup import Startup
from weft.clusters.base import (
    Exited,
    Frozen,
    HostLoss,
    LinkSpec,
    MemberSpec,
    Message,
    Session,
    SessionEvent,
    StopRequested,
    describe_losses,
)
from weft.clusters.channel import Channel, Inbox
from weft.clusters.fork_server_client import ForkServerClient, here
from weft.clusters.forked_process import STOP
from weft.clusters.network_namespace import NetworkNamespace
from weft.config import Config
from weft.engine.machines import Machines
from weft.errors import CommError, DeadlineExceeded, Interrupted, MemberFailed, PeerLost, from_wire
from weft.machine.descriptors import wait_ready
from weft.storage.run_folder import DATA, RunFolder
from weft.utils.run_origin import ProcessEnvironment, hash_seed_for
from weft.utils.start_timeline import record_phase

logger = logging.getLogger(__name__)

CHECK = -2  # the ID of the process that checks a host

SnapshotHandler = Callable[[Hashable, str, dict[str, Any]], Any]  # takes the client, the operation and its arguments


@dataclass(eq=False)
class Node:
    """The launcher's record of one agent.

    Attributes:
        rank: The agent's position among the agents, which a replacement keeps.
        host: A number that is equal for the agents of one host. An external launcher may start several on each.
        name: The host's name, for messages.
        slots: The number of workers that the agent can run.
        channel: The connection to the agent, or None if it is part of the launcher.
        running: The processes that the agent has started and that have not exited.
        is_on_probation: Whether it joined late and has not trained yet. An error there only drops the host.
        state: Only a "ready" agent gets processes. One that joins a running job is "new" until it has passed a check.
        check_events: The events of its latest check.
        machines: What a check has found out about its host's memory and GPUs, if any has.
        speed: The speed that its check has shown, relative to the first host.
    """

    rank: int
    host: int
    name: str
    slots: int
    channel: Channel | None = None
    running: set[int] = field(default_factory=set)
    is_on_probation: bool = False
    state: Literal["new", "ready", "faulty"] = "ready"
    faulty_gpus: set[int] = field(default_factory=set)
    check_events: list[Message | Exited] = field(default_factory=list)
    machines: Machines | None = None
    speed: float = 1.0

    @property
    def capacity(self) -> int:
        return self.slots - len(self.faulty_gpus) if self.state == "ready" else 0


class AgentSession(Session):
    """Places a run's processes on agents, and relays commands and events. Subclasses find the agents.

    Attributes:
        num_agents: The number of agents that the run expects, if they connect from elsewhere.
        startup: The wait for the hosts, if they may be late.
        started_without: The hosts that the run is planned without, if any. They must pass a check when they arrive.
        shares_stdin: Whether process 0 reads the launcher's standard input, if it runs on this machine.
        keeps_copy: Whether another host keeps a copy of each run.
    """

    is_local = False
    shares_stdin = False
    keeps_copy = True
    num_agents = 0
    _is_aborted = False

    def __init__(self, preload: Sequence[str] | None = None, env: Mapping[str, str] | None = None) -> None:
        self.nodes = []
        self.startup: Startup | None = None
        self.started_without = ""
        self.inbox = Inbox[tuple[Any, Any]]()
        self.hash_seed = hash_seed_for(os.environ)
        self.cleanup = contextlib.ExitStack()
        self.cleanup.callback(self.inbox.close)
        self.on_check_message: Callable[[Node, dict[str, Any]], None] = lambda node, message: None
        self._on_early_event: Callable[[SessionEvent], None] | None = None
        self._preload = preload
        self._env = env
        self._agent: Agent | None = None
        self._placement: list[Node] = []  # by process ID
        self._started: list[Node] = []
        self._lost: list[SessionEvent] = []
        self._storage: tuple[SnapshotHandler, RunFolder] | None = None
        self._store = AddressStore()
        self._encoded: tuple[dict[str, Any], msgspec.Raw] | None = None
        self._starts = itertools.count()
        self._announcements: dict[str, dict[str, Any]] = {}  # the latest commands that every new agent needs too

    # The agents

    @property
    def nodes(self) -> list[Node]:
        """The agents that are connected, in order of rank. Other threads read the list, so replace it to change it."""
        return self._nodes

    @nodes.setter
    def nodes(self, nodes: list[Node]) -> None:
        self._by_channel = {node.channel: node for node in nodes}
        self._first_on_host = {node.host: node for node in reversed(nodes)}
        self._nodes = nodes

    @property
    def absent(self) -> list[HostLoss]:
        """The latest loss of each agent that has not returned."""
        connected = {node.rank for node in self.nodes}
        return list({loss.rank: loss for loss in self.losses if loss.rank not in connected}.values())

    @property
    def late_ranks(self) -> list[int]:
        """The agents that are expected, and are neither connected nor known to be lost."""
        known = {node.rank for node in self.nodes} | {loss.rank for loss in self.losses}
        return [rank for rank in range(self.num_agents) if rank not in known]

    def describe_agents(self, ranks: Sequence[int]) -> str:
        """Name some agents that are not connected."""
        raise NotImplementedError

    def describe_missing(self) -> str:
        """Name the agents that are expected but not connected, or return "" if there are none."""
        ranks = sorted([*self.late_ranks, *(loss.rank for loss in self.absent)])
        return self.describe_agents(ranks) if ranks else ""

    def explain_missing(self, wait: str = "") -> str:
        """Return a clause that says what has happened to the missing agents. ``wait`` is such as " within 5 s"."""
        clauses = [describe_losses(self.absent) + (wait and f" and did not return{wait}")] if self.absent else []
        if late := self.late_ranks:
            clauses.append(f"{self.describe_agents(late)} did not join{wait}")
        return " and ".join(clauses)

    def restart_wait(self, config: Config) -> None:
        """Give the missing hosts the whole start timeout again."""
        self.startup = Startup(config)

    def admit_new_hosts(self) -> None:
        """Let the hosts that have arrived late get processes. Call this only before the run is planned."""
        for node in self.nodes:
            if node.state == "new":
                node.state = "ready"
                node.is_on_probation = False

    def wait_for_hosts(self, needed: int) -> None:
        """Wait until all hosts have joined, or until ``startup`` allows a start with ``needed`` or more workers.

        A host that has joined and was lost is awaited only if its workers are needed.
        """
        startup = self.startup
        assert startup is not None
        self.started_without = ""
        while missing := self.describe_missing():
            if self.capacity >= needed and not self.late_ranks:
                return
            decision = startup.decide(self.capacity, needed)
            if decision == "fail":
                raise DeadlineExceeded(
                    f"The run cannot start, because {self.explain_missing(f' within {startup.timeout_s:g} s')}, and "
                    f"{self.capacity} of {startup.config.available_workers} workers are too few. Check that the hosts "
                    "are up and have the same --key, or change --start-timeout or --min-workers."
                )
            if decision == "start":
                self.started_without = missing
                self.change = self.explain_missing()
                return
            startup.show(missing)
            if any(isinstance(event, StopRequested) for event in self.poll(min(1.0, startup.left_s))):
                raise Interrupted("Stopped while waiting for the hosts. Nothing was lost.")
            time.sleep(len(self.nodes) / 10_000)  # admit many agents at a time

    @cached_property
    def fork_server(self) -> ForkServerClient:
        """This machine's fork server, which is started when it is first needed."""
        client = ForkServerClient(self._preload, self._env, self.shares_stdin)
        self.cleanup.callback(client.close)
        return client

    @cached_property
    def local(self) -> Session:
        return self if self.is_local else self.cleanup.enter_context(LocalSession(self.fork_server))

    def add_own_agent(self, node: Node, address: str, key: str) -> None:
        agent = Agent(self.fork_server, lambda op, **args: self.handle(None, op, args), address, key)
        self._agent = self.cleanup.enter_context(agent)
        self.add(node)

    def add(self, node: Node) -> None:
        """Admit an agent. Other threads must put ``(node, None)`` into the inbox instead."""
        for replaced in [each for each in self.nodes if each.rank == node.rank]:
            self._drop(replaced, "its agent was replaced")
        self.nodes = sorted([*self.nodes, node], key=lambda each: each.rank)
        if node.state == "ready":
            self.change = f"host {node.name} joined"
        logger.debug("Agent %d on %s is ready", node.rank, node.name)
        if node.channel is not None:
            node.channel.handle = self.handle
            node.channel.peer = f"Host {node.name}"
            for command in list(self._announcements.values()):
                node.channel.send(command)
            if node.channel.lost:
                self._drop(node, node.channel.lost)

    def _drop(self, node: Node, why: str, may_return: bool = True) -> None:
        assert node.channel is not None
        node.channel.close()
        self.nodes = [each for each in self.nodes if each is not node]
        if node.state == "ready":
            self.change = f"host {node.name} was lost"
            self.losses = [*self.losses, HostLoss(node.rank, node.name, why)]
        logger.debug("Dropping agent %d on %s: %s", node.rank, node.name, why)
        self._lose(node, why)
        if may_return:
            self.on_lost(node)

    def _lose(self, node: Node, why: str) -> None:
        for member in sorted(node.running):
            events = node.check_events if member == CHECK else self._lost
            events.append(Exited(member, 1, signal.SIGKILL, host=node.name, lost=why))
        node.running.clear()

    def on_lost(self, node: Node) -> None:
        """Handle the loss of an agent. The default does nothing, but a subclass may look for a replacement."""

    @property
    def capacity(self) -> int:
        return sum(node.capacity for node in self.nodes)

    @property
    def spans_hosts(self) -> bool:
        return len({node.host for node in self._placement}) > 1

    def is_on_first_host(self, member: int) -> bool:
        return self._placement[member].host == self._placement[0].host

    @property
    def is_first_worker_here(self) -> bool:
        return self._placement[0].channel is None

    @property
    def connected_hosts(self) -> list[int]:
        return sorted(self._first_on_host)

    @property
    def own_host(self) -> int | None:
        """The launcher's host, if it has an agent."""
        return next((node.host for node in self.nodes if node.channel is None), None)

    def host_of(self, member: int) -> int:
        return self.node_of(member).host

    def call_keeper(self, host: int, method: str, args: dict[str, Any]) -> Any:
        """Call the keeper of the first agent on ``host``, from any thread. Raise PeerLost if it is lost."""
        node = self._first_on_host.get(host)
        if node is None:
            raise PeerLost("A host that keeps snapshots was lost.")
        if node.channel is not None:
            return node.channel.call("keeper", method=method, args=args)
        assert self._agent is not None
        return self._agent.keeper(method, args)

    def copy_holder(self) -> Node | None:
        """Return an agent on another host that can keep a copy of the run, preferably not on the first one listed."""
        nodes = self.nodes if self.keeps_copy else []
        launcher_hosts = {node.host for node in nodes if node.channel is None}
        return min((node for node in nodes if node.host not in launcher_hosts), key=lambda n: n.host == 0, default=None)

    def place(
        self, workers: int, servers: int = 0, replicas: int = 1, idle: Collection[int] = ()
    ) -> tuple[list[str], list[str]]:
        if workers > self.capacity:
            raise MemberFailed(f"The hosts have room for {self.capacity} of {workers} workers, because {self.change}.")
        self.change = ""
        nodes = [node for node in self.nodes if node.state == "ready"]

        # Place the workers, and give each a GPU.
        offered = dict.fromkeys(node.host for node in nodes if node.capacity)
        unused = {host for number, host in enumerate(offered) if number in idle and not self.is_local}
        slots = [0 if node.host in unused else node.capacity for node in nodes]
        self._placement = [nodes[agent] for agent in placement.place_workers(slots, workers)]
        by_host = itertools.groupby(range(workers), key=lambda member: self._placement[member].host)
        self.hosts = tuple(tuple(members) for _, members in by_host)
        free = {node: self._gpus_of(node) for node in nodes}
        self.gpus = tuple(next(free[node]) for node in self._placement)

        # Place the servers on the first agent of their hosts.
        firsts = list({node.host: node for node in reversed(nodes)}.values())[::-1]
        chosen = placement.place_servers([node.slots > 0 for node in firsts], servers, replicas)
        self._placement += [firsts[host] for host in chosen]
        logger.debug("Placing the processes on agents %s", [node.rank for node in self._placement])
        warnings = self._unused_host_warnings(nodes)
        if len(firsts) > 1 and placement.shares_hosts(chosen, replicas):
            warnings.append(
                f"Some replicas of a shard are on the same host, because {servers} servers with replicas={replicas} "
                f"cannot be separated on {len(firsts)} hosts. Use at least as many hosts as replicas, and a multiple "
                "of the replicas as the number of servers."
            )
        is_plain = len(firsts) == 1 and firsts[0].channel is None
        return [] if is_plain else [node.name for node in self._placement], warnings

    def _unused_host_warnings(self, nodes: list[Node]) -> list[str]:
        return [
            f"Host {node.name} is not used, because it has no workers and the run has no server for it."
            for node in nodes
            if not node.slots and node not in self._placement
        ]

    def _gpus_of(self, node: Node) -> Iterator[int]:
        first = sum(each.slots for each in self.nodes if each.host == node.host and each.rank < node.rank)
        return (gpu for gpu in itertools.count(first) if gpu not in node.faulty_gpus)

    def set_aside(self, member: int, whole_host: bool, why: str) -> None:
        """Stop using the GPU or the host of a process. The host stays connected, because it holds snapshots."""
        node = self.node_of(member)
        self.change = why
        if whole_host:
            for each in self.nodes:
                if each.host == node.host:
                    each.state = "faulty"
            return
        if self.is_local:  # this machine's other GPUs may belong to other jobs
            node.slots = max(*self.gpus, *node.faulty_gpus, 0) + 1
        node.faulty_gpus.add(self.gpus[member])

    def start_check(self, node: Node, job: dict[str, Any]) -> None:
        """Start a preflight on an agent without processes. Its events go to ``node.check_events``."""
        node.check_events = []
        job["gpu"] = next(self._gpus_of(node))
        job["host_gpus"] = [gpu for gpu, each in zip(self.gpus, self._placement) if each.host == node.host]
        self._start_on(node, "start", [MemberSpec(CHECK, "preflight", "weft.runtime.main:learn_facts", job)], [])

    def forward_import(self, node: Node, message: dict[str, Any]) -> None:
        """Let an agent import what the preflight has reported."""
        self._send(node, {"do": "follow", "report": message["import"], "is_first": message["is_first"]})

    def drop_forwarded_imports(self, node: Node) -> None:
        self._send(node, {"do": "drop forwarded imports"})

    def stand_by(self, members: Sequence[MemberSpec]) -> None:
        """Start workers without links. The next start with the same entry point and IDs on their host takes them."""
        for node, own in itertools.groupby(members, key=lambda spec: self.node_of(spec.member)):
            if node in self.nodes:
                self._send(node, self._command_for(node, "stand by", list(own), []))

    def dismiss(self) -> None:
        for node in self.nodes:
            self._send(node, {"do": "dismiss"})

    def kill_check(self, node: Node) -> None:
        self._send(node, {"do": "signal", "signal": signal.SIGKILL, "member": CHECK})

    # Calls from the workers

    @contextlib.contextmanager
    def serving(self, snapshots: SnapshotHandler, folder: RunFolder) -> Iterator[None]:
        """Pass the workers' calls about snapshots to ``snapshots``, and accept files for the run folder."""
        self._storage = snapshots, folder
        try:
            yield
        finally:
            self._storage = None

    def handle(self, channel: Channel | None, op: str, args: dict[str, Any]) -> Any:
        client = channel, args.pop("client", None)
        if op == "set":
            return self._store.set(**args)
        if op == "get":
            return self._store.get(**args)
        if self._storage is None:
            return None
        snapshots, folder = self._storage
        return receive_file(folder.path, **args) if op == "put" else snapshots(client, op, args)

    # Commands and events

    def start(
        self,
        members: Sequence[MemberSpec],
        links: Sequence[LinkSpec],
        on_event: Callable[[SessionEvent], None] | None = None,
    ) -> None:
        """Start the processes. With ``on_event``, they run next to a preflight, and ``poll`` passes it their events."""
        self._on_early_event = on_event
        self._reset()
        prefix = next(self._starts)
        links = [
            dataclasses.replace(link, rendezvous=f"{prefix}/{number}", is_local=self.is_local)
            for number, link in enumerate(links)
        ]
        by_node: dict[Node, list[MemberSpec]] = {}
        for spec in members:
            by_node.setdefault(self.node_of(spec.member), []).append(spec)
        self._started = list(by_node)
        groups: dict[Node, list[dict[str, Any]]] = {node: [] for node in by_node}
        for link in links:
            encoded = msgspec.to_builtins(link)
            for node in set(map(self.node_of, link.member_ids)) & by_node.keys():
                groups[node].append(dict(encoded))
        for node, node_members in by_node.items():
            self._start_on(node, "start", node_members, groups[node])

    def respawn_process(self, member: MemberSpec) -> bool:
        self._start_on(self.node_of(member.member), "respawn", [member], [])
        return True

    def node_of(self, member: int) -> Node:
        if self.is_local:
            return self.nodes[0]
        return self._placement[max(0, member)]  # a preflight has a negative ID, and runs next to the first worker

    def _start_on(self, node: Node, action: str, members: Sequence[MemberSpec], links: list[dict[str, Any]]) -> None:
        node.running.update(spec.member for spec in members)
        if node not in self.nodes:
            return self._lose(node, "the connection was closed")
        self._send(node, self._command_for(node, action, members, links))

    def _command_for(
        self, node: Node, action: str, members: Sequence[MemberSpec], links: list[dict[str, Any]]
    ) -> dict[str, Any]:
        command: dict[str, Any] = {"do": action, "members": [], "links": links, "sources": self.sources}
        command["is_early"] = action == "stand by" or (bool(links) and self._on_early_event is not None)

        # A payload describes every tensor, so an agent gets it once for all processes that share it.
        is_attended = node.channel is None and (self.shares_stdin or not self.runs_trials)
        previous = None
        for spec in members:
            member = vars(spec) | {"payload": None, "can_prompt": is_attended and spec.member != CHECK}
            if spec.payload is not previous:
                is_own = node.channel is None
                member["payload"] = msgspec.to_builtins(spec.payload) if is_own else self._encode(spec.payload)
            previous = spec.payload
            command["members"].append(member)

        first = members[0]
        if node.channel is not None and first.member < 0 and first.payload.get("run_dir"):
            with contextlib.suppress(FileNotFoundError):
                command["indexes"] = Path(first.payload["run_dir"], DATA).read_bytes()
        return command

    def _encode(self, payload: dict[str, Any]) -> msgspec.Raw:
        """Encode a payload for remote agents, once for all that share it."""
        if self._encoded is None or self._encoded[0] is not payload:
            copy = msgspec.to_builtins(payload)
            copy["config"]["task"]["pickled"] = b""  # unpickling can run any code, so an agent uses its own instance
            self._encoded = payload, msgspec.Raw(msgspec.msgpack.encode(copy))
        return self._encoded[1]

    def _reset(self) -> None:
        """Forget the previous processes' payload and addresses."""
        self._encoded = None
        self._store.close()
        self._store = AddressStore()

    def restore_environment(self, wanted: ProcessEnvironment) -> list[str]:
        self.hash_seed = self.hash_seed if wanted.hash_seed is None else wanted.hash_seed
        wanted = ProcessEnvironment(hash_seed=self.hash_seed, folder=wanted.folder)
        started_in = here() if self.launch else ""  # only an external launcher chooses the agents' directories
        self.announce({"do": "environment", "wanted": msgspec.to_builtins(wanted), "here": started_in})
        return self.fork_server.restore_environment(wanted) if self._agent is not None else []

    def announce(self, command: dict[str, Any]) -> None:
        """Send a command to all remote agents, including those that join later."""
        self._announcements[command["do"]] = command
        for node in self.nodes:
            if node.channel is not None:
                node.channel.send(command)

    def request_stop(self) -> None:
        self.signal(STOP)

    def signal(self, number: int, member: int | None = None) -> None:
        self._send_to_all({"do": "signal", "signal": int(number), "member": member})

    def tell(self, member: int, text: str) -> None:
        self.fork_server.send({"do": "tell", "member": member, "text": text})

    def request_stacks(self) -> None:
        self._send_to_all({"do": "dump stacks"})

    def kill(self, member: int | None = None) -> None:
        self.signal(signal.SIGKILL, member)

    def kill_agent(self, member: int) -> None:
        """Kill the remote agent that runs ``member``. Its processes die with it."""
        self._send(self.node_of(member), {"do": "die"})

    def _send_to_all(self, command: dict[str, Any]) -> None:
        for node in self._started:
            self._send(node, command)

    def _send(self, node: Node, command: dict[str, Any]) -> None:
        if node.channel is not None:
            node.channel.send(command)
        else:
            assert self._agent is not None
            self._agent.execute(command)

    def use_namespaces(self, namespaces: Sequence[NetworkNamespace]) -> None:
        """Place this machine's future processes in the given network namespaces, round-robin."""
        self.fork_server.send({"do": "namespaces", "namespaces": namespaces})
        self.is_virtual_network = True

    def abort(self) -> None:
        """Make ``poll`` raise, after which the session must be closed. This is safe to call from any thread."""
        self._is_aborted = True
        if "fork_server" in vars(self):
            self.fork_server.abort()

    def poll(self, timeout_s: float) -> list[SessionEvent]:
        if self._is_aborted:
            raise MemberFailed("The run was aborted.")
        wait_ready(
            [self.inbox.fileno(), *([self.fork_server.fileno()] if self._agent else ())], 0 if self._lost else timeout_s
        )
        local_messages = [(None, message) for message in self.fork_server.messages()] if self._agent else []
        events: list[SessionEvent] = []
        for sender, message in [*local_messages, *self.inbox.take()]:
            if isinstance(sender, Node):
                sender.is_on_probation = self._storage is not None or bool(self.started_without)
                sender.state = "new" if sender.is_on_probation else "ready"
                self.add(sender)
            elif (node := self._by_channel.get(sender)) is None:
                continue
            elif message is None:
                self._drop(node, sender.lost)
            elif "log" in message:
                logger.debug("Host %s: %s", node.name, message["log"])
            elif message.get("member") == CHECK:
                self._on_check(node, self._translate(node, message))
            elif (
                node.is_on_probation and (error := message.get("error")) and not isinstance(from_wire(error), CommError)
            ):
                self._drop(node, f"it cannot train: {error['message']}", may_return=False)
            else:
                events.append(self._translate(node, message))
        events = [*events, *self._lost]
        self._lost = []
        return [event for event in events if not self._is_early(event)]

    def _is_early(self, event: SessionEvent) -> bool:
        """Pass on an event of the processes that run next to a preflight, and return True if it is one."""
        if self._on_early_event is None or getattr(event, "member", -1) < 0:
            return False
        self._on_early_event(event)
        return True

    def _on_check(self, node: Node, event: SessionEvent) -> None:
        match event:
            case Message(_, {"start_phase": phase}):
                if node is self.node_of(self.hosts[-1][0]):  # one host stands for all
                    record_phase(f"check of {node.name}", phase)
            case Message(_, data):
                node.check_events.append(event)
                self.on_check_message(node, data)
            case Exited():
                record_phase(f"check of {node.name}", "")
                node.check_events.append(event)
            case Frozen():
                self.kill_check(node)

    def _translate(self, node: Node, message: dict[str, Any]) -> SessionEvent:
        if message["event"] == "stop":
            return StopRequested(node.rank)
        if message["event"] == "rejected":
            raise from_wire(message["error"])
        event: SessionEvent = msgspec.convert(message, SessionEvent)
        if isinstance(event, Message) and event.data.get("event", {}).get("kind") == "ticks":
            node.is_on_probation = False
        if isinstance(event, Exited):
            node.running.discard(event.member)
            return msgspec.structs.replace(event, host=node.name if node.channel or self.spans_hosts else "")
        return event

    def close(self) -> None:
        self._reset()
        for node in self.nodes:
            if node.channel is not None:
                node.channel.close()
        self.cleanup.close()


class LocalSession(AgentSession):
    """A session whose only agent is part of the launcher. Closing it closes ``fork_server``."""

    is_local = True

    def __init__(self, fork_server: ForkServerClient) -> None:
        super().__init__()
        self.fork_server = fork_server
        self.cleanup.callback(fork_server.close)
        self.add_own_agent(Node(rank=0, host=0, name="this machine", slots=sys.maxsize), "127.0.0.1", key="")

    @property
    def pid(self) -> int:
        return self.fork_server.pid

    def reuse(self, preload: Sequence[str]) -> bool:
        """Prepare the session for another run. Return False if it cannot be reused and must be closed."""
        self.is_virtual_network = False
        self.runs_trials = False
        self.takes_faults = False
        return not self.nodes[0].faulty_gpus and self.fork_server.reset() and self.fork_server.wake(preload)
