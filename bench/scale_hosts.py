"""Stand-ins for the agents and workers of a cluster. They reach a real launcher over TLS, but compute nothing."""

from __future__ import annotations

import contextlib
import queue
import signal
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import msgspec
import scale_storage as storage
from scale_events import StandInWorker

from weft.clusters.base import Exited, Message, Output
from weft.clusters.channel import Channel, Inbox
from weft.clusters.message_pipe import Pipe
from weft.clusters.torchrun import Hello
from weft.comm.tls import secured
from weft.machine.descriptors import wait_ready

PER_HOST = 8
WAIT_S = 300.0
KEEPERS = threading.Lock()  # the stand-ins share one GIL, so many busy keepers would starve their own heartbeats


class StandInAgent:
    """One connection to the launcher."""

    def __init__(self, port: int, key: str, inbox: Inbox[Any], hello: Hello) -> None:
        self.host = hello.group
        self.keeper = storage.StandInKeeper(storage.CheckpointLayout({}, 0))
        self.running: list[int] = []
        until = time.monotonic() + WAIT_S
        while True:
            with contextlib.suppress(ConnectionRefusedError):
                sock = socket.create_connection(("127.0.0.1", port), WAIT_S)
                break
            assert time.monotonic() < until, "the launcher does not listen"
            time.sleep(0.5)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.channel = Channel(Pipe(secured(sock, key, server_side=False)), inbox, self._answer)
        self.channel.patience_s = WAIT_S
        assert self.channel.call("hello", **msgspec.to_builtins(hello))
        self.channel.patience_s = 0.0  # unlike a real agent, so that any late heartbeat shows

    def _answer(self, channel: Channel, op: str, args: dict[str, Any]) -> Any:
        if op == "stored runs":
            return []
        if op != "keeper":
            return ""  # it shares the run folder, so it keeps no copy
        with KEEPERS:
            return self.keeper(**args)

    def send(self, member: int, data: dict[str, Any]) -> None:
        self.channel.send(Message(member, data))

    def exit(self, by_signal: int = 0) -> None:
        running = self.running
        self.running = []
        for member in running:
            self.channel.send(Exited(member, code=int(by_signal > 0), signal=by_signal))


class StandInCluster:
    """Answers the launcher's preflights and measurements by itself, and trains when the caller says so.

    Args:
        facts: The result of a real preflight.
    """

    def __init__(self, port: int, key: str, ranks: int, per_agent: int, facts: dict[str, Any]) -> None:
        self.facts = facts
        self.inbox: Inbox[Any] = Inbox()
        self.pool = ThreadPoolExecutor(ranks)  # all workers call at once
        self.workers: list[StandInWorker] = []
        self._starts: queue.Queue[tuple[StandInAgent, dict[str, Any]]] = queue.Queue()
        self._is_closed = False

        count = ranks // per_agent
        hosts = [number * per_agent // PER_HOST for number in range(count)]
        hellos = [Hello(1, number + 1, count + 1, host, f"node{host}", (), {}) for number, host in enumerate(hosts)]
        with ThreadPoolExecutor(16) as dialers:
            self.agents = list(dialers.map(partial(StandInAgent, port, key, self.inbox), hellos))
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        by_channel = {agent.channel: agent for agent in self.agents}
        while not self._is_closed:
            wait_ready([self.inbox.fileno()], 0.2)
            for channel, command in self.inbox.take():
                match command:
                    case {"do": "start"}:
                        self._start(by_channel[channel], command)
                    case {"do": "signal", "signal": signal.SIGKILL}:
                        by_channel[channel].exit(signal.SIGKILL)
                    case {"do": "end"}:
                        self._starts.put((by_channel[channel], command))
                        channel.close()
            for worker in self.workers:
                worker.poll()

    def _start(self, agent: StandInAgent, command: dict[str, Any]) -> None:
        agent.running = [member["member"] for member in command["members"]]
        first = command["members"][0]
        config = first["payload"]["config"]
        match first["entry"].partition(":")[2]:
            case "work":
                self._starts.put((agent, command))
                return
            case "learn_facts":
                agent.send(first["member"], {"facts": self.facts, "config": config, "seconds": 1.0})
            case "measure" if first["member"] == 0:
                link = {"members": list(range(config["workers"])), "latency_s": 1e-5, "bytes_per_s": 2.5e10}
                agent.send(0, {"link": link, "ways": []})
        agent.exit()

    def on_all_ranks(self, work: Callable[[Callable[..., Any], int], object]) -> None:
        list(self.pool.map(lambda rank: work(self._caller(rank), rank), self.agent_of))

    def _caller(self, rank: int) -> Callable[..., Any]:
        return partial(self.agent_of[rank].channel.call, client=rank)

    def start(self, world: int, step: int) -> None:
        """Wait for the launcher to start ``world`` workers, which then connect, and load the state of ``step``."""
        self.agent_of: dict[int, StandInAgent] = {}
        self.layout = storage.CheckpointLayout(storage.llama_shapes(), world)
        while len(self.agent_of) < world:
            agent, command = self._starts.get(timeout=WAIT_S)
            assert command["do"] == "start", command
            agent.keeper.layout = self.layout
            self.agent_of |= dict.fromkeys(agent.running, agent)
            job = command["members"][0]["payload"]
            assert job["config"]["workers"] == world, "a host was lost"
        assert bool(job["resume_from"]) == bool(step), "the state was lost"

        def connect(call: Callable[..., Any], rank: int) -> None:
            self.agent_of[rank].channel.send(Output(rank, "UserWarning: a library's usual notice\n"))
            if rank == 0:
                call("set", key="store", value="127.0.0.1 1")
            assert call("get", keys=["store"], wait_s=WAIT_S)
            call("close")
            if step:
                storage.load(call, rank, job["resume_from"])

        self.on_all_ranks(connect)
        workers = [StandInWorker(partial(self.agent_of[rank].send, rank), rank, world) for rank in range(world)]
        for worker in workers:
            worker.start(step)
        self.workers = workers

    def step(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        for worker in self.workers:
            worker.step(seconds)
        time.sleep(max(0.0, until - time.monotonic()))

    def save(self, to_disk: bool) -> None:
        sequence = storage.begin(self._caller(0), to_disk)
        if not sequence:
            return
        self.on_all_ranks(lambda call, rank: storage.write(call, self.layout, sequence, rank))
        saved = storage.commit(self._caller(0), self.layout, sequence, self.workers[0].reporter.step, to_disk) or {}
        for worker in self.workers:
            worker.save(*saved.values())

    def lose_last_host(self) -> None:
        self.workers = []
        last = self.agents[-1].host
        while self.agents[-1].host == last:
            self.agents.pop().channel.close()

    def finish(self) -> None:
        self.save(to_disk=True)
        lost = [agent.channel.lost for agent in self.agents if agent.channel.lost]
        assert not lost, f"{len(lost)} agents were lost: {lost[0]}"
        for worker in self.workers:
            worker.evaluate()
            worker.end()
        self.workers = []
        for agent in self.agents:
            agent.exit()

    def close(self) -> None:
        self._is_closed = True
        for agent in self.agents:
            agent.channel.close()
        self.pool.shutdown()
