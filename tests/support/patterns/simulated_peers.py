"""Gossip's membership code on a simulated network, with a virtual clock and a counter in place of the model.

Each peer is a thread, but only one runs at a time, in an order that the seed determines.
"""

from __future__ import annotations

import contextlib
import itertools
import random
import threading
from collections import deque
from types import SimpleNamespace
from unittest import mock

from weft import Gossip
from weft.comm.endpoint import Endpoint, Lost, Sending, decode_goodbye
from weft.comm.framing import FrameKind
from weft.comm.group_link import GroupLink, PeerGroup
from weft.comm.link import all_gather_object
from weft.config import Config, TaskRef
from weft.engine.context import Context, ElasticContext, SafePoint
from weft.errors import CommError
from weft.patterns.gossip.grouping import NO_MODEL
from weft.patterns.gossip.membership import Membership

DEADLINE_S = 3.0
STEP_S = 0.7
MIN_WAIT_S = 0.15  # idle peers oversleep, which saves time
CLOCK_USERS = ("comm.endpoint", "comm.collectives", "comm.regroup", "comm.peer_directory", "patterns.gossip.membership")


class Killed(BaseException):
    pass


class Socket:
    """One end of a connection. ``inbox`` has (arrival time, head, payload), with no head at the end of the stream."""

    def __init__(self, owner, number):
        self.owner = owner
        self.number = number
        self.other = None
        self.inbox = deque()
        self.has_greeted = False

    def send(self, head, payload=b""):
        network = self.owner.network
        arrival = network.now + network.random.expovariate(1 / 0.002)
        self.other.inbox.append((arrival, head, payload))
        if self.other.owner.is_listening:
            self.other.owner.wake_at = min(self.other.owner.wake_at, arrival)


class SimulatedEndpoint(Endpoint):
    def __init__(self, network, member, incarnation, known):
        super().__init__(member, incarnation, DEADLINE_S)
        self.network = network
        self.known = {each: (f"host{each}", 1) for each in (*known, member)}
        self.sockets = []
        self.connected = {}
        self.dialed = {}
        self.is_alive = True
        self.is_listening = False
        self.wake_at = network.now
        self.turn = threading.Lock()
        self.turn.acquire()

    peers = property(lambda self: tuple(sorted(self.connected)))
    addresses = property(lambda self: self.known)

    def _num_queued(self, peer):
        return 0

    def _send(self, peer, head, payload):
        self.connected[peer].send(head, b"".join(payload))
        sending = Sending(peer)
        sending.done = True
        return sending

    def dial(self, peer, address):
        other = self.network.peers[peer]
        pending = self.dialed.get(peer)
        if pending in self.sockets and pending is not self.connected.get(peer):
            return
        if self.network.blocked & {(self.member, peer), (peer, self.member)}:
            return
        if other.is_alive:
            self.answers.setdefault(peer, "accepted")
            self.dialed[peer] = self.network.connect(self, other)
        else:
            self.answers[peer] = "refused"

    def sleep(self, seconds):
        self.wake_at = self.network.now + seconds
        self.network.pass_turn()
        self.turn.acquire()
        if not self.is_alive:
            raise Killed

    def _progress(self, timeout_s):
        now = self.network.now
        if sum(map(self._read, list(self.sockets))) or not timeout_s:
            return
        coming = [each.inbox[0][0] - now for each in self.sockets if each.inbox and each.inbox[0][0] > now]
        self.is_listening = True
        self.sleep(min([max(timeout_s, MIN_WAIT_S), *coming]) + 1e-9)
        self.is_listening = False
        for each in list(self.sockets):
            self._read(each)

    def _read(self, sock):
        if not sock.has_greeted:
            sock.has_greeted = True
            sock.send(self._control(FrameKind.HELLO))
        peer = sock.other.owner.member
        if not sock.inbox or sock.inbox[0][0] > self.network.now or (peer, self.member) in self.network.blocked:
            return False
        _, head, payload = sock.inbox[0]
        if head is None or head.kind is FrameKind.GOODBYE:
            self.drop(sock, head)
            return True
        if head.kind is FrameKind.HELLO:
            old = self.connected.get(peer)
            if old is not None and old.number > sock.number:
                self.drop(sock)
                return True
            if old is not None:
                self.drop(old)
            self.connected[peer] = sock
            self._on_peer_joined(peer, head.incarnation)
        elif head.kind is FrameKind.DATA:
            receiving = self._claim_frame(peer, head)
            if receiving is None:
                return False
            for view in receiving.views:
                view[:] = payload[: len(view)]
                payload = payload[len(view) :]
            receiving.finish()
        else:
            self._on_heartbeat(peer, head)
        self._heard[peer] = self.network.now
        sock.inbox.popleft()
        return True

    def drop(self, sock, goodbye=None):
        other = sock.other.owner
        self.sockets.remove(sock)
        sock.inbox.clear()
        sock.send(None)
        if self.connected.get(other.member) is sock:
            del self.connected[other.member]
            error = goodbye and decode_goodbye(goodbye)
            self._on_peer_lost(Lost(other.member, other.incarnation, "closed", bool(goodbye), error))

    def close(self, error=None):
        for sock in self.connected.values():
            sock.send(self._goodbye(error))
        self.kill()

    def kill(self):
        self.is_alive = False
        for sock in list(self.sockets):
            self.drop(sock)


class Counting:
    """A stand-in for ``GroupTraining``. Its model names the group and the step that have produced it."""

    has_folder = True

    def __init__(self, endpoint, is_late):
        self.endpoint = endpoint
        self.step = NO_MODEL if is_late else 0
        self.model = None
        self.parted_at = {}

    def train(self, link, grouping, stop_requested, pauses):
        group = [grouping.number, *grouping.members]
        groups, steps, models = zip(*all_gather_object(link, [group, self.step, self.model]), strict=True)
        assert all(each == group for each in groups), groups
        assert max(steps) != NO_MODEL
        self.step = max(steps)
        if grouping.source is not None:
            self.model = models[grouping.members.index(grouping.source)]
        if pauses:
            yield self.point(stop=False)
        while True:
            assert link.world >= self.endpoint.network.config.min_workers or self.endpoint.network.is_ending
            self.endpoint.sleep(STEP_S)
            stop = any(all_gather_object(link, stop_requested()))
            self.step += 1
            self.model = [group, self.step]
            yield self.point(stop)

    def point(self, stop):
        return SafePoint(self.step, stop, False, None, dict, False, dict, dict)


class SimulatedPeer(SimulatedEndpoint):
    def start(self, is_late):
        workers = self.network.config.workers
        self.is_asked_to_stop = False
        self.error = None
        self.training = Counting(self, is_late)
        elastic = ElasticContext(
            self,
            lambda group: GroupLink(self, group, DEADLINE_S),
            self.member >= workers,
            is_late,
            stops_alone=lambda: self.member >= workers,
        )
        link = None if is_late else elastic.form_link(PeerGroup(0, tuple(range(workers))))
        settings = {"task": None, "facts": None, "device": None, "total_steps": 0, "config": self.network.config}
        ctx = Context(
            pattern=Gossip(),
            rank=self.member,
            world=workers,
            link=link,
            stop_requested=lambda: self.is_asked_to_stop,
            elastic=elastic,
            **settings,
        )
        self.membership = Membership(ctx, self.training)
        self.network.running.append(self)
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self):
        self.turn.acquire()
        try:
            self.sleep(0.0)
            for point in self.membership.train():
                with contextlib.suppress(CommError):
                    if point.stop:
                        point.link.barrier()  # as a checkpoint does
                        point.on_end()
        except Killed:
            pass
        except Exception as error:
            self.error = error
        self.close()
        self.network.running.remove(self)
        self.network.pass_turn()


class Network(contextlib.ExitStack):
    """The peers of one run. ``blocked`` has the (sender, receiver) pairs whose frames are held up."""

    def __init__(self, seed, workers, min_workers=1):
        super().__init__()
        self.random = random.Random(seed)
        limits = {"workers": workers, "min_workers": min_workers, "max_workers": 100}
        self.config = Config(task=TaskRef("counting"), pattern="gossip", **limits)
        self.now = self.wake_at = 1000.0
        self.blocked = set()
        self.is_ending = False
        self.numbers = itertools.count()
        self.running = []
        self.turn = threading.Semaphore(0)
        for module in CLOCK_USERS:
            self.enter_context(mock.patch(f"weft.{module}.time", SimpleNamespace(monotonic=lambda: self.now)))
        self.callback(self._kill_all)

        self.peers = {member: SimulatedPeer(self, member, 0, range(workers)) for member in range(workers)}
        for first, second in itertools.combinations(self.peers.values(), 2):
            sock = self.connect(first, second)
            for end in (sock, sock.other):
                end.has_greeted = True
                end.owner.connected[end.other.owner.member] = end
        for peer in self.peers.values():
            peer.start(is_late=False)

    @property
    def alive(self):
        return [peer for peer in self.peers.values() if peer.is_alive]

    def connect(self, first, second):
        number = next(self.numbers)
        ours = Socket(first, number)
        ours.other = Socket(second, number)
        ours.other.other = ours
        first.sockets.append(ours)
        second.sockets.append(ours.other)
        return ours

    def join(self, through, member=None):
        """Start a peer that knows only the address of ``through``. With ``member``, it replaces that peer."""
        incarnation = 0 if member is None else self.peers[member].incarnation + 1
        peer = SimulatedPeer(self, len(self.peers) if member is None else member, incarnation, [through.member])
        self.peers[peer.member] = peer
        peer.start(is_late=True)

    def reset(self, peer, others):
        """Close the connections of ``peer`` to ``others``, and lose the frames that are on their way."""
        for sock in list(peer.sockets):
            if sock.other.owner.member in others:
                sock.other.inbox.clear()
                peer.drop(sock)

    def pass_turn(self):
        chosen = min((self, *self.running), key=lambda each: each.wake_at)
        self.now = max(self.now, chosen.wake_at)
        chosen.turn.release()

    def run(self, seconds):
        self.wake_at = self.now + seconds
        self.pass_turn()
        assert self.turn.acquire(timeout=120), "A peer loops without waiting."

    def run_until(self, condition, timeout_s=60):
        for _ in range(2 * timeout_s):
            if condition():
                return
            self.run(0.5)
        states = [(peer.member, peer.error, peer.is_alive and peer.membership.grouping) for peer in self.peers.values()]
        raise AssertionError("\n".join(map(str, states)))

    def _kill_all(self):
        for peer in self.running:
            peer.kill()
        self.run(1e6)
