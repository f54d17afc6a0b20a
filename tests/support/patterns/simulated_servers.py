"""Deterministic simulation of a parameter-server run with kills, freezes and network partitions.

Workers and servers run their real code, each in a thread, and only one thread runs at a time. The endpoints, the clock
and the disk are simulated. Time is virtual, so minutes take about a second. The same key gives the same thread schedule
and the same order of frames.
"""

from __future__ import annotations

import dataclasses
import importlib
import random
import threading
import types
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pytest
import torch

from weft.comm.endpoint import Arrival, Event, Joined, Lost, Sending, Silent
from weft.comm.framing import FrameKind, Head
from weft.comm.link import SoloLink
from weft.config import Config, TaskRef
from weft.engine.context import Context, ElasticContext
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.errors import CommError, DeadlineExceeded, PeerLost
from weft.job.saving import Saving
from weft.job.spec import Job
from weft.patterns import registry
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.parameter_server.work_queue import Share
from weft.resilience.scoreboard import Scoreboard
from weft.runtime import safe_points
from weft.runtime.checkpointing import Saver
from weft.runtime.repeated_losses import RepeatedLosses

MODULES = ("server_role", "serving.server", "coordination.coordinator", "coordination.election", "worker")
DEADLINE_S = 20.0
SAVE_EVERY = 4
TIME_LIMIT_S = 120.0  # virtual seconds


class Killed(BaseException):
    """Raised in a simulated process to kill it."""


@dataclasses.dataclass
class Frame:
    head: Head
    payload: Sequence[Any]
    ready: float  # earliest arrival time
    sending: Sending


@dataclasses.dataclass
class Fault:
    """A fault that is injected when ``member`` sends its frame number ``at``."""

    kind: str  # "kill", "freeze", "cut"
    member: int
    at: int
    seconds: float = 0.0  # duration; for a kill, the delay until the restart, or 0 for no restart
    others: tuple[int, ...] = ()  # cut: the other side of the partition; kill: additional victims
    along: tuple[int, ...] = ()  # cut: the ranks on the same side as ``member``
    one_way: bool = False  # cut: block only the frames from this side to the other
    after: float = 0.0  # earliest injection time, in virtual seconds


class SimulatedEndpoint:
    """An ``Endpoint`` on the simulated network."""

    def __init__(self, net: Network, member: int) -> None:
        self.net, self.member, self.deadline_s = net, member, DEADLINE_S
        self.patience: dict[int, float] = {}
        self.lost: set[int] = set()
        self.reported_silent: set[int] = set()
        self.sent = 0
        self.closed = False

    @property
    def peers(self) -> tuple[int, ...]:
        return tuple(p for p in range(self.net.size) if p != self.member and p not in self.lost)

    @property
    def silent(self) -> frozenset[int]:
        return frozenset(p for p in self.peers if self.net.is_silent(self.member, p))

    def memory(self, nbytes: int) -> memoryview:
        return np.zeros(nbytes, np.uint8).data

    def poll(self, peers: Any, doing: object) -> None: ...

    def reach(self, peers: Any, wait_s: float = 0.0) -> set[int]:
        refused = {peer for peer in peers if peer in self.net.ended}
        for peer in {*peers} - refused - {self.member}:
            for here, there in ((self.member, peer), (peer, self.member)):
                self.net.endpoints[here].lost.discard(there)
                self.net.inbox[here].append(Joined(there, self.net.incarnations[there]))
        return refused

    def isend(self, peer: int, seq: int, meta: bytes, payload: Sequence[Any] = ()) -> Sending:
        sending = Sending(peer)
        if self.closed:  # closing a generator sends a goodbye, which a killed process would not
            return sending
        self.sent += 1
        self.net.inject_faults(self)
        head = Head(FrameKind.DATA, self.member, 0, seq, meta, sum(memoryview(p).nbytes for p in payload))
        self.net.put(self.member, peer, Frame(head, list(payload), 0.0, sending))
        return sending

    def recv_any(self, timeout_s: float | None, place: Callable[[Head], Sequence[memoryview]]) -> Event:
        return self.net.wait(self, self.deadline_s if timeout_s is None else timeout_s, place)


class Network:
    def __init__(self, size: int, key: int, faults: Sequence[Fault]) -> None:
        self.size, self.rng, self.faults = size, random.Random(key), list(faults)
        self.now = 0.0
        self.channels: dict[tuple[int, int], deque[Frame]] = {(a, b): deque() for a in range(size) for b in range(size)}
        self.endpoints = [SimulatedEndpoint(self, k) for k in range(size)]
        # Each lock is released when it is that thread's turn. A Semaphore is pure Python and would dominate the run
        # time.
        self.turns = [threading.Lock() for _ in range(size)]
        self.scheduler_turn = threading.Lock()
        for turn in (*self.turns, self.scheduler_turn):
            turn.acquire()
        self.waiting: dict[int, float] = {}  # wake-up time per rank
        self.ended: dict[int, BaseException | None] = {}
        self.left: dict[int, CommError | None] = {}  # ranks that closed their endpoint, with the error
        self.frozen: dict[int, float] = {}  # end of the freeze per rank
        self.cuts: list[tuple[frozenset[int], frozenset[int], float]] = []  # senders, receivers, end time
        self.quiet_since: dict[tuple[int, int], float] = {}
        self.partial: dict[tuple[int, int], tuple[Frame, Sequence[memoryview]]] = {}  # partially received
        self.inbox: list[deque[Event]] = [deque() for _ in range(size)]
        self.restart_at: dict[int, float] = {}  # restart time per killed rank
        self.incarnations = [0] * size  # number of restarts per rank
        self.kept: dict[int, bytes] = {}
        self.log: list[tuple[Any, ...]] = []

    # -- called by the simulated processes

    def put(self, sender: int, receiver: int, frame: Frame) -> None:
        if receiver in self.ended:
            return
        frame.ready = self.now + self.rng.expovariate(1000.0)
        self.channels[sender, receiver].append(frame)

    def inject_faults(self, endpoint: SimulatedEndpoint) -> None:
        for fault in [
            p for p in self.faults if p.member == endpoint.member and endpoint.sent >= p.at and self.now >= p.after
        ]:
            self.faults.remove(fault)
            self.log.append(
                (
                    round(self.now, 3),
                    fault.kind,
                    fault.member,
                    fault.others,
                    *fault.along,
                    *("one way",) * fault.one_way,
                )
            )
            if fault.kind == "kill":
                for member in {endpoint.member, *fault.others}:
                    self.endpoints[member].closed, self.waiting[member] = True, 0.0
                    if fault.seconds:
                        self.restart_at[member] = self.now + fault.seconds
                del self.waiting[endpoint.member]
                raise Killed
            if fault.kind == "freeze":
                self.frozen[endpoint.member] = self.now + fault.seconds
                self.yield_turn(endpoint.member, self.now)
            else:
                side, others = frozenset({fault.member, *fault.along}), frozenset(fault.others)
                self.cuts.append((side, others, self.now + fault.seconds))
                if not fault.one_way:
                    self.cuts.append((others, side, self.now + fault.seconds))

    def wait(
        self, endpoint: SimulatedEndpoint, timeout_s: float, place: Callable[[Head], Sequence[memoryview]]
    ) -> Event:
        until, me = self.now + timeout_s, endpoint.member
        while True:
            if self.inbox[me]:
                return self.inbox[me].popleft()
            self.deliver(endpoint, place)
            if self.inbox[me]:
                continue
            if self.now >= until:
                raise DeadlineExceeded("nothing")
            self.yield_turn(me, until)

    def deliver(self, endpoint: SimulatedEndpoint, place: Callable[[Head], Sequence[memoryview]]) -> None:
        """Deliver one or more pending frames. A frame's payload may arrive later than its header."""
        me = endpoint.member
        for peer in endpoint.peers:
            quiet = self.is_silent(me, peer)
            if quiet and peer not in endpoint.reported_silent:
                self.inbox[me].append(Silent(peer, 0, 1.0))
            (endpoint.reported_silent.add if quiet else endpoint.reported_silent.discard)(peer)
        while senders := [p for p in range(self.size) if self.arrives(p, me)]:
            sender = self.rng.choice(senders)
            channel = self.channels[sender, me]
            if (sender, me) in self.partial:
                frame, views = self.partial.pop((sender, me))
            elif channel:
                frame = channel.popleft()
                try:
                    views = place(frame.head)
                except CommError as refusal:
                    raise AssertionError(f"member {me} refused a frame: {refusal}") from refusal
                if views and self.rng.random() < 0.2:
                    self.partial[sender, me] = (frame, views)
                    frame.ready = self.now + self.rng.expovariate(100.0)
                    continue
            else:
                endpoint.lost.add(sender)
                left = sender in self.left
                reason = "it closed its link" if left else "connection closed"
                self.inbox[me].append(Lost(sender, 0, reason, left, self.left.get(sender)))
                return
            data = b"".join(bytes(memoryview(p).cast("B")) for p in frame.payload)
            at = 0
            for view in views:
                view[:] = data[at : at + len(view)]
                at += len(view)
            frame.sending.done = True
            self.inbox[me].append(Arrival(sender, frame.head, views))
            if self.rng.random() < 0.7:
                return

    def arrives(self, sender: int, me: int) -> bool:
        if not (self.channels[sender, me] or (sender, me) in self.partial or sender in self.ended):
            return False  # fast path
        if sender == me or sender in self.endpoints[me].lost or self.is_cut(sender, me):
            return False
        if (sender, me) in self.partial:
            if sender in self.ended and sender not in self.left:  # the rest of the frame never arrives
                del self.partial[sender, me]
                self.channels[sender, me].clear()
                return True
            return sender not in self.frozen and self.partial[sender, me][0].ready <= self.now
        channel = self.channels[sender, me]
        return channel[0].ready <= self.now if channel else sender in self.ended

    def is_cut(self, sender: int, receiver: int) -> bool:
        return bool(self.cuts) and any(sender in side and receiver in others for side, others, _ in self.cuts)

    def is_silent(self, me: int, peer: int) -> bool:
        quiet = peer in self.frozen or self.is_cut(peer, me)
        if not quiet:
            self.quiet_since.pop((me, peer), None)
            return False
        since = self.quiet_since.setdefault((me, peer), self.now)
        return self.now - since >= self.endpoints[me].patience.get(peer, DEADLINE_S)

    # -- thread scheduling

    def yield_turn(self, me: int, until: float) -> None:
        self.waiting[me] = until
        self.scheduler_turn.release()
        self.turns[me].acquire()
        if self.endpoints[me].closed:
            raise Killed

    def run(self, bodies: Sequence[Callable[[], None]]) -> None:
        def live(me: int) -> None:
            self.turns[me].acquire()
            error: BaseException | None = None
            try:
                if not self.endpoints[me].closed:
                    bodies[me]()
                    self.left[me] = None
            except Killed as reason:
                error = reason
            except BaseException as reason:  # a real process also sends its error to its peers
                error = reason
                self.left[me] = reason if isinstance(reason, CommError) else CommError(repr(reason), (me,))
            self.ended[me] = error
            self.scheduler_turn.release()

        threads: list[threading.Thread] = []

        def start(me: int) -> None:
            threads.append(threading.Thread(target=live, args=(me,), daemon=True))
            self.waiting[me] = 0.0
            threads[-1].start()

        for k in range(self.size):
            start(k)
        try:
            while len(self.ended) < self.size and self.now < TIME_LIMIT_S:
                for k in [k for k, when in self.restart_at.items() if when <= self.now and k in self.ended]:
                    del self.restart_at[k]
                    if None not in self.left.values():  # the run has not finished
                        self.reset_rank(k)
                        start(k)
                self.step()
        finally:
            for k in range(self.size):
                if k not in self.ended:
                    self.endpoints[k].closed = True
                    self.turns[k].release()
                    self.scheduler_turn.acquire()
            for thread in threads:
                thread.join(10)

    def reset_rank(self, me: int) -> None:
        """Reset a killed rank for its restart. The new process is not yet connected to any peer."""
        del self.ended[me]
        self.frozen.pop(me, None)
        self.incarnations[me] += 1
        self.inbox[me].clear()
        self.endpoints[me] = SimulatedEndpoint(self, me)
        for other in range(self.size):
            for pair in ((me, other), (other, me)):
                self.channels[pair].clear()
                self.partial.pop(pair, None)
                self.quiet_since.pop(pair, None)
            if other != me and me not in self.endpoints[other].lost:
                self.endpoints[other].lost.add(me)
                self.inbox[other].append(Lost(me, self.incarnations[me] - 1, "connection closed"))
            self.endpoints[me].lost.add(other)

    def step(self) -> None:
        """Run a random runnable thread, or advance the clock if there is none."""
        self.frozen = {k: until for k, until in self.frozen.items() if until > self.now}
        self.cuts = [cut for cut in self.cuts if cut[2] > self.now]
        able = [k for k in self.waiting if k not in self.ended and k not in self.frozen]
        ready = [k for k in able if self.waiting[k] <= self.now or any(self.arrives(p, k) for p in range(self.size))]
        if not ready:
            wake_times = (
                [self.waiting[k] for k in able] + [*self.frozen.values()] + [until for _, _, until in self.cuts]
            )
            wake_times += [c[0].ready for (_, b), c in self.channels.items() if c and b in able]
            wake_times += [frame.ready for frame, _ in self.partial.values()] + [*self.restart_at.values()]
            later = [when for when in wake_times if when > self.now]
            self.now = min([*later, self.now + 0.05]) + 1e-6
            return
        chosen = self.rng.choice(ready)
        del self.waiting[chosen]
        self.turns[chosen].release()
        self.scheduler_turn.acquire()


@dataclasses.dataclass
class History:
    """The record of a simulated run."""

    steps: int
    saves: list[tuple[int, int, dict[str, torch.Tensor]]]  # member, step, model
    errors: dict[int, BaseException | None]
    applied: list[tuple[int, int, int, int, bytes]]  # member, epoch, shard, version, parameter bytes
    closes: list[tuple[int, int, int, int, tuple[int, ...]]]  # member, epoch, version, batch, shares
    staleness: list[int]
    events: list[tuple[str, dict[str, Any]]]
    log: list[tuple[Any, ...]]
    sent: list[int]
    violations: list[str]  # invariants that were violated during the run
    newest: int = 0  # the latest update that any leader has applied

    @property
    def final_models(self) -> list[dict[str, torch.Tensor]]:
        """Return the final model of each leader that saved one, or nothing if the run did not finish."""
        has_ended = any(kind == "eval" and e["step"] == self.steps for kind, e in self.events)
        return [model for _, step, model in self.saves if step == self.steps] if has_ended else []


def run(
    monkeypatch: pytest.MonkeyPatch,
    task: Any,
    pattern: ParameterServer,
    workers: int,
    key: int,
    faults: Sequence[Fault],
    *,
    steps: int,
    batch: int = 12,
    save_every: int = SAVE_EVERY,
    stop_s: float = float("inf"),
) -> History:
    options = registry.options_of(pattern)
    config = Config(
        task=TaskRef("none"),
        pattern="ps",
        pattern_options=options,
        workers=workers,
        steps=steps,
        batch=batch,
        dtype="float64",
        seed=3,
        eval_every=save_every,
    )
    facts = preflight(PreflightRequest(task, pattern, config))
    size = workers + pattern.servers
    net = Network(size, key, faults)
    for name in MODULES:
        clock = types.SimpleNamespace(monotonic=lambda: net.now, perf_counter=lambda: net.now)
        monkeypatch.setattr(importlib.import_module(f"weft.patterns.parameter_server.{name}"), "time", clock)
    history = History(steps, [], net.ended, [], [], [], [], net.log, [], [])
    roles = {role.name: role for role in pattern.roles(workers)}

    def save(root: Any, parts: Any, link: Any, known: Any, *_: Any) -> Any:
        (whole,) = parts.values()
        model = {n: t.clone() for n, t in whole["model"].items() if t.is_floating_point()}
        history.saves.append((known["meta"]["member"], known["step"], model))
        return types.SimpleNamespace(path="", bytes=0, deletions=[])

    monkeypatch.setattr("weft.runtime.checkpointing.save_jointly", save)

    def body(rank: int) -> Callable[[], None]:
        def live() -> None:
            entry = roles["worker" if rank < workers else "server"].entry
            module, name = entry.split(":")
            reporter = RecordingReporter(rank, rank == workers, history, net)
            ctx = Context(
                task=task,
                pattern=pattern,
                config=config,
                facts=facts,
                rank=rank,
                world=workers,
                total_steps=steps,
                device=torch.device("cpu"),
                link=SoloLink(),
                stop_requested=lambda: net.now >= stop_s,
                save_every=save_every,
                emit=reporter.send,
                elastic=ElasticContext(
                    endpoint=net.endpoints[rank],
                    remember=lambda data: net.kept.update({rank: data}),
                    remembered=net.kept.get(rank, b"") if net.incarnations[rank] else None,
                ),
            )
            points = getattr(importlib.import_module(module), name)(ctx)
            named = (dataclasses.replace(p, meta=lambda meta=p.meta: {**meta(), "member": rank}) for p in points)
            job = Job(saving=Saving(save_every), config=config, facts=facts, run_dir="nowhere")
            saver = Saver(job, pattern, reporter, rank)
            safe_points.drive(named, saver, RepeatedLosses(None, reporter), SoloLink(), Scoreboard())

        return live

    instrument_servers(monkeypatch, history)
    net.run([body(rank) for rank in range(size)])
    history.sent = [endpoint.sent for endpoint in net.endpoints]
    return history


class RecordingReporter:
    """A ``Reporter`` that appends its events to a ``History``."""

    def __init__(self, rank: int, leads: bool, history: History, net: Network) -> None:
        self.rank, self.leads, self.history, self.net, self.step = rank, leads, history, net, 0

    def begin(self, step: int) -> None:
        self.step = step

    def add(self, point: Any) -> None:
        self.step = max(self.step, point.version)
        self.history.staleness += point.report.staleness

    def flush(self) -> None: ...

    def send(self, kind: str, **values: Any) -> None:
        self.history.events.append((kind, {"time": self.net.now, "member": self.rank, "step": self.step, **values}))


def instrument_servers(monkeypatch: pytest.MonkeyPatch, history: History) -> None:
    serving = importlib.import_module("weft.patterns.parameter_server.serving.server")
    replication = importlib.import_module("weft.patterns.parameter_server.coordination.replication")
    step, bring, close = serving.ShardServer.step, replication.Replication.catch_up, serving.ShardServer.on_close
    count, join, activate = (
        serving.ShardServer.mark_applied,
        serving.ShardServer.aggregate,
        replication.Replication.activate_if_known,
    )

    def counted(server: Any, done: Any) -> None:
        count(server, done)
        if server.voter.view.lead == server.rank:
            if server.version > history.newest + 1:
                history.violations.append(f"server {server.rank} applies {server.version} after {history.newest}")
            history.newest = max(history.newest, server.version)

    def activated(replicated: Any) -> None:
        was, server = replicated.is_active, replicated.server
        activate(replicated)
        if replicated.is_active and not was:
            if server.version < history.newest:
                history.violations.append(f"epoch {server.epoch} goes on from {server.version}, after {history.newest}")
            history.newest = max(history.newest, server.version)

    def joined(server: Any, shard: Any, close: m.Close) -> None:
        bound = server.pattern.bound
        for share in close.shares:
            pushed = shard.held.get(Share(close.batch, share))
            if bound is not None and pushed is not None and pushed.version < close.version - 1 - bound:
                history.violations.append(f"a share read at {pushed.version} is of update {close.version}")
        join(server, shard, close)

    def closed(server: Any, peer: int, close_: m.Close, payload: Any) -> None:
        if peer == server.rank:
            history.closes.append((peer, close_.epoch, close_.version, close_.batch, tuple(close_.shares)))
        close(server, peer, close_, payload)

    def stepped(server: Any, shard: Any, scale: float) -> None:
        step(server, shard, scale)
        note(server, shard)

    def brought(replicated: Any, shard: Any, install: Any) -> None:
        before = shard.store.version
        bring(replicated, shard, install)
        if shard.store.version > before:
            note(replicated.server, shard)

    def note(server: Any, shard: Any) -> None:
        tensors = [*shard.store.values, *shard.store.tables]
        values = b"".join(v.detach().numpy().tobytes() for v in tensors)
        history.applied.append((server.rank, server.epoch, shard.number, shard.store.version, values))

    monkeypatch.setattr(serving.ShardServer, "on_close", closed)
    monkeypatch.setattr(serving.ShardServer, "step", stepped)
    monkeypatch.setattr(replication.Replication, "catch_up", brought)
    monkeypatch.setattr(serving.ShardServer, "mark_applied", counted)
    monkeypatch.setattr(serving.ShardServer, "aggregate", joined)
    monkeypatch.setattr(replication.Replication, "activate_if_known", activated)


def check(history: History, pattern: ParameterServer, steps: int, text: str = "") -> None:
    """Check safety and completion: each batch is in one update, and no checkpoint or evaluation is missing."""
    check_safety(history, pattern, text)
    last = {version: (batch, shares) for _, _, version, batch, shares in sorted(history.closes, key=lambda c: c[1])}
    batches = [batch for version, (batch, _) in sorted(last.items()) if version <= steps]
    assert sorted(batches) == list(range(steps)), f"{batches}; {text}"
    pauses = {step for step in range(1, steps + 1) if step % SAVE_EVERY == 0 or step == steps}
    assert {step for _, step, _ in history.saves} == pauses, text
    assert {e["step"] for kind, e in history.events if kind == "eval"} == pauses, text


def check_safety(history: History, pattern: ParameterServer, text: str = "") -> None:
    """Check the invariants that hold even if the run cannot finish.

    The replicas of a shard are equal after each update, each epoch has one leader, no update is rolled back, the
    staleness bound holds, and no process raises an unexpected error.
    """
    assert not history.violations, f"{history.violations}; {text}"
    assert not unexpected_errors(history), f"{unexpected_errors(history)}; {text}"
    seen: dict[tuple[int, int], bytes] = {}
    for server, _, shard, version, values in history.applied:
        assert seen.setdefault((shard, version), values) == values, (
            f"shard {shard} at {version} is another on server {server}; {text}"
        )
    leads: dict[int, set[int]] = {}
    for server, epoch, _, _, _ in history.closes:
        leads.setdefault(epoch, set()).add(server)
    assert all(len(who) == 1 for who in leads.values()), f"{leads}; {text}"
    if pattern.bound is not None:
        assert max(history.staleness, default=0) <= pattern.bound


def unexpected_errors(history: History) -> list[str]:
    """Return all errors except kills, lost peers and timeouts. The others may finish without a disconnected rank."""
    return [
        f"{who}: {error!r}"
        for who, error in history.errors.items()
        if not isinstance(error, Killed | PeerLost | DeadlineExceeded | None)
    ]
