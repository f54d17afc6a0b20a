"""The launcher's session with the agents of a run. The driver uses it like a session on one host."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import signal
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec

from weft.clusters.agents import placement
from weft.clusters.agents.agent import Agent
from weft.clusters.agents.remote_storage import StorageServer
from weft.clusters.base import Exited, LinkSpec, MemberSpec, Message, Session, SessionEvent, StopRequested
from weft.clusters.channel import Channel, Inbox
from weft.clusters.fork_server import STOP, encode_start
from weft.clusters.fork_server_client import ProcessSession, here, translate
from weft.config import DATA, RunFolder
from weft.errors import CommError, MemberFailed, from_wire
from weft.machine.descriptors import wait_ready
from weft.utils.run_origin import ProcessEnvironment, hash_seed_for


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
        is_on_trial: Whether it joined a run in progress and has not trained yet. An error there only drops the host.
    """

    rank: int
    host: int
    name: str
    slots: int
    channel: Channel | None = None
    running: set[int] = field(default_factory=set)
    is_on_trial: bool = False


class AgentSession(Session):
    """Places a run's processes on agents, and relays commands and events. Subclasses find the agents.

    Attributes:
        nodes: The agents that are connected, in order of rank.
        change: What has happened to the agents since ``place`` was last called, or "" if nothing has.
        shares_stdin: Whether process 0 reads the launcher's standard input, if it runs on this machine.
        keeps_copy: Whether another host keeps a copy of each run.
    """

    shares_stdin = False
    keeps_copy = True
    _is_aborted = False

    def __init__(self, preload: Sequence[str] | None, env: Mapping[str, str] | None = None) -> None:
        self.nodes: list[Node] = []
        self.change, self.inbox = "", Inbox[tuple[Any, Any]]()
        self.hash_seed = hash_seed_for(os.environ)
        self.cleanup = contextlib.ExitStack()
        self.cleanup.callback(self.inbox.close)
        self._preload, self._env = preload, env
        self._agent: Agent | None = None
        self._where: list[Node] = []  # by process ID
        self._started: list[Node] = []
        self._lost: list[SessionEvent] = []
        self._storage: StorageServer | None = None
        self._store, self._changed = dict[str, str](), threading.Condition()
        self._starts = itertools.count()
        self._standing: dict[str, dict[str, Any]] = {}  # the latest commands that every new agent needs too
        self._sources: dict[str, bytes] = {}

    # The agents

    @cached_property
    def local(self) -> ProcessSession:
        """This machine's fork server, which is started when it is first needed."""
        session = ProcessSession(self._preload, self._env, self.shares_stdin)
        self.cleanup.enter_context(session)
        return session

    def add_own_agent(self, node: Node, address: str, key: str) -> None:
        agent = Agent(self.local, lambda op, **args: self.handle(None, op, args), address, key)
        self._agent = self.cleanup.enter_context(agent)
        self.add(node)

    def add(self, node: Node) -> None:
        """Admit an agent. Other threads must put ``(node, None)`` into the inbox instead."""
        for replaced in [each for each in self.nodes if each.rank == node.rank]:
            self._drop(replaced, "its agent was replaced")
        self.nodes = sorted([*self.nodes, node], key=lambda each: each.rank)
        self.change = f"host {node.name} joined"
        if node.channel is not None:
            node.channel.handle = self.handle
            for command in list(self._standing.values()):
                node.channel.send(command)
            if node.channel.lost:
                self._drop(node, node.channel.lost)

    def _drop(self, node: Node, why: str, may_return: bool = True) -> None:
        assert node.channel is not None
        node.channel.close()
        self.nodes = [each for each in self.nodes if each is not node]
        self.change = f"host {node.name} was lost"
        self._lose(node, why)
        if may_return:
            self.on_lost(node)

    def _lose(self, node: Node, why: str) -> None:
        self._lost += [Exited(member, 1, signal.SIGKILL, host=node.name, lost=why) for member in sorted(node.running)]
        node.running.clear()

    def on_lost(self, node: Node) -> None:
        """Called after an agent has been lost. A subclass may look for a replacement."""

    @property
    def capacity(self) -> int:
        return sum(node.slots for node in self.nodes)

    @property
    def spans_hosts(self) -> bool:
        return len({node.host for node in self._where}) > 1

    def is_on_first_host(self, member: int) -> bool:
        return self._where[member].host == self._where[0].host

    @property
    def is_first_worker_here(self) -> bool:
        return self._where[0].channel is None

    def copy_holder(self) -> Node | None:
        """Return an agent on another host that can keep a copy of the run, preferably not on the first one listed."""
        nodes = self.nodes if self.keeps_copy else []
        own = {node.host for node in nodes if node.channel is None}
        return min((node for node in nodes if node.host not in own), key=lambda n: n.host == 0, default=None)

    def place(self, workers: int, servers: int = 0, replicas: int = 1) -> tuple[list[str], list[str]]:
        if workers > self.capacity:
            raise MemberFailed(f"The hosts have room for {self.capacity} of {workers} workers, because {self.change}.")
        self.change, nodes = "", self.nodes
        self._where = [nodes[agent] for agent in placement.place_workers([node.slots for node in nodes], workers)]
        by_host = itertools.groupby(range(workers), key=lambda member: self._where[member].host)
        self.hosts = tuple(tuple(members) for _, members in by_host)
        firsts = list({node.host: node for node in reversed(nodes)}.values())[::-1]
        chosen = placement.place_servers([node.slots > 0 for node in firsts], servers, replicas)
        self._where += [firsts[host] for host in chosen]
        warnings = [
            f"Host {node.name} is not used, because it has no workers and the run has no server for it."
            for node in nodes
            if not node.slots and node not in self._where
        ]
        if len(firsts) > 1 and placement.shares_hosts(chosen, replicas):
            warnings.append(
                f"Some replicas of a shard are on the same host, because {servers} servers with replicas={replicas} "
                f"cannot be separated on {len(firsts)} hosts. Use at least as many hosts as replicas, and a multiple "
                "of the replicas as the number of servers."
            )
        is_plain = len(firsts) == 1 and firsts[0].channel is None
        return [] if is_plain else [node.name for node in self._where], warnings

    # Calls from the workers

    @contextlib.contextmanager
    def serving(self, slots: Sequence[str], folder: RunFolder) -> Iterator[None]:
        """Let the workers use the launcher's snapshot slots and run folder."""
        self._storage = StorageServer(slots, folder)
        try:
            yield
        finally:
            self._storage.close()
            self._storage = None

    def handle(self, channel: Channel | None, op: str, args: dict[str, Any]) -> Any:
        if op not in ("set", "get"):
            return self._storage and self._storage.handle((channel, args["client"]), op, args)
        with self._changed:
            store = self._store
            if op == "set":
                store[args["key"]] = args["value"]
                self._changed.notify_all()
            self._changed.wait_for(lambda: args["key"] in store or store is not self._store, args.get("wait_s"))
            return store.get(args["key"])

    # Commands and events

    def start(self, members: Sequence[MemberSpec], links: Sequence[LinkSpec]) -> None:
        self._reset()
        prefix = next(self._starts)
        links = [dataclasses.replace(link, rendezvous=f"{prefix}/{number}") for number, link in enumerate(links)]
        by_node: dict[Node, list[MemberSpec]] = {}
        for spec in members:  # a preflight has a negative ID, and runs next to the first worker
            by_node.setdefault(self._where[max(0, spec.member)], []).append(spec)
        self._started = list(by_node)
        for node, own in by_node.items():
            self._start_on(node, encode_start(own, links))

    def respawn_process(self, member: MemberSpec) -> bool:
        self._start_on(self._where[member.member], encode_start([member], ()) | {"do": "start again"})
        return True

    def _start_on(self, node: Node, command: dict[str, Any]) -> None:
        node.running.update(member["member"] for member in command["members"])
        if node not in self.nodes:
            return self._lose(node, "the connection was closed")
        for member in command["members"] if node.channel is not None else ():
            payload = member["payload"]
            task = payload["config"]["task"]
            task["pickled"] = b""  # unpickling can run any code, so an agent uses its own instance
            command["source"] = self.source_of(task["target"])
            if member["member"] < 0 and payload.get("run_dir"):
                with contextlib.suppress(FileNotFoundError):
                    command["indexes"] = Path(payload["run_dir"], DATA).read_bytes()
        self._tell(node, command)

    def source_of(self, target: str) -> bytes:
        """Return the content of a task's file as local workers would read it now, or nothing if there is no file."""
        place = target.rpartition(":")[0]
        if place.endswith(".py"):
            with contextlib.suppress(OSError):  # loading the task reports it
                self._sources[place] = Path(place).read_bytes()
        return self._sources.get(place, b"")

    def _reset(self) -> None:
        """Forget the previous processes' addresses and locks."""
        if self._storage is not None:
            self._storage.close()
        with self._changed:
            self._store = {}
            self._changed.notify_all()

    def restore_environment(self, wanted: ProcessEnvironment) -> list[str]:
        self.hash_seed = self.hash_seed if wanted.hash_seed is None else wanted.hash_seed
        wanted = ProcessEnvironment(hash_seed=self.hash_seed, folder=wanted.folder)
        started_in = here() if self.launch else ""  # only an external launcher chooses the agents' directories
        self.announce({"do": "surround", "wanted": msgspec.to_builtins(wanted), "here": started_in})
        return self.local.restore_environment(wanted) if self._agent is not None else []

    def announce(self, command: dict[str, Any]) -> None:
        """Send a command to all remote agents, including those that join later."""
        self._standing[command["do"]] = command
        for node in self.nodes:
            if node.channel is not None:
                node.channel.send(command)

    def request_stop(self) -> None:
        self.signal(STOP)

    def signal(self, number: int) -> None:
        self._tell_all({"do": "signal", "signal": int(number)})

    def ask(self) -> None:
        self._tell_all({"do": "ask"})

    def kill(self, member: int | None = None) -> None:
        self._tell_all({"do": "signal", "signal": int(signal.SIGKILL), "member": member})

    def _tell_all(self, command: dict[str, Any]) -> None:
        for node in self._started:
            self._tell(node, command)

    def _tell(self, node: Node, command: dict[str, Any]) -> None:
        if node.channel is not None:
            node.channel.send(command)
        else:
            assert self._agent is not None
            self._agent.obey(command)

    def abort(self) -> None:
        """Make ``poll`` raise, after which the session must be closed. This is safe to call from any thread."""
        self._is_aborted = True
        if "local" in vars(self):
            self.local.abort()

    def poll(self, timeout_s: float) -> list[SessionEvent]:
        if self._is_aborted:
            raise MemberFailed("The run was aborted.")
        wait_ready(
            [self.inbox.fileno(), *([self.local.fileno()] if self._agent else ())], 0 if self._lost else timeout_s
        )
        own = [(None, message) for message in self.local.messages()] if self._agent else []
        events: list[SessionEvent] = []
        for sender, message in [*own, *self.inbox.take()]:
            if isinstance(sender, Node):
                sender.is_on_trial = self._storage is not None
                self.add(sender)
            elif (node := next((each for each in self.nodes if each.channel is sender), None)) is None:
                continue
            elif message is None:
                self._drop(node, sender.lost)
            elif node.is_on_trial and (error := message.get("error")) and not isinstance(from_wire(error), CommError):
                self._drop(node, f"it cannot train: {error['message']}", may_return=False)
            else:
                events.append(self._translate(node, message))
        events, self._lost = [*events, *self._lost], []
        return events

    def _translate(self, node: Node, message: dict[str, Any]) -> SessionEvent:
        event = StopRequested(node.rank) if message["event"] == "stop" else translate(message)
        if isinstance(event, Message) and event.data.get("event", {}).get("kind") == "ticks":
            node.is_on_trial = False
        if isinstance(event, Exited):
            node.running.discard(event.member)
            return dataclasses.replace(event, host=node.name if node.channel or self.spans_hosts else "")
        return event

    def close(self) -> None:
        self._reset()
        for node in self.nodes:
            if node.channel is not None:
                node.channel.close()
        self.cleanup.close()
