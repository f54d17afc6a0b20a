"""Leader election among replicated servers, after a server fails, returns or is replaced.

An election produces a new view, which names the coordinator and the servers of each shard (see membership.py):

1. A candidate proposes the next epoch. The candidate is the coordinator, or another server if the coordinator failed.
2. Once a majority has voted for it, the candidate computes the view and sends it to the servers that voted.
3. Those servers bring their shards to the same version and copy them to any new replicas.
4. When all servers are ready, the workers receive the view and repeat their current work.

If the candidate fails, the next server proposes.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Protocol

from weft.errors import PeerLost
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.membership import ServerStatus, View, decide, majority
from weft.patterns.parameter_server.serving.server import Handlers, ShardServer

STAGGER_S = 0.15  # the delay between candidates, so that usually only the first one proposes
RETRY_S = 0.1  # the retry interval after a denial, since the voter may have learned of the failure by then
WAIT_FOR_ALL_S = 0.25  # how long to wait for the remaining servers once there is a majority
STALL_S = 1.0  # a longer gap between checks means that this server was itself stalled


@dataclass
class Election:
    """The state of a running election: the proposed epoch and the votes received so far."""

    epoch: int
    started_at: float
    requested_at: float
    grants: dict[int, tuple[View, ServerStatus | None]] = field(default_factory=dict)
    denied: set[int] = field(default_factory=set)
    is_split: bool = False  # a voter has promised this epoch, or a later one, to another candidate


class Candidate(Protocol):
    """The interface of ``Replication`` that an election uses."""

    is_blank: bool
    is_active: bool
    adopted: set[int]

    def install(self, install: m.Install) -> None: ...
    def announce(self) -> None: ...


class ElectionManager:
    """The component of a server that detects failed servers, starts elections and votes in them."""

    def __init__(self, server: ShardServer, candidate: Candidate, members: int) -> None:
        self.candidate = candidate
        self.server = server
        self.endpoint = server.endpoint
        self.voter = server.voter
        self.members = members
        self.needed = majority(members)
        self.election: Election | None = None
        self.awaited: set[int] = set()  # servers that are not yet ready for the view that we proposed
        self.participants: set[int] = set(server.servers)  # servers in the newest view, even without a shard
        self.reported_unreachable: set[int] = set()  # servers that others have reported as unreachable
        self.busy: set[int] = set()  # servers that had not responded when we restarted
        self.gone_since: dict[int, float] = {}
        self.next_proposal_at = self.next_readmission_at = 0.0  # the earliest times for a proposal
        self.next_report_at = 0.0  # the earliest time to report an unreachable server to the coordinator
        self.unsettled_since = self.checked_at = time.monotonic()
        self.newest = 0  # the highest view epoch seen so far
        self.reasons: dict[int, str] = {}
        self.handlers: Handlers = {
            m.Propose: self.on_propose,
            m.Grant: self.on_grant,
            m.Deny: self.on_deny,
            m.Install: self.on_install,
            m.ViewInstalled: self.on_ready,
            m.Busy: self.on_busy,
            m.Unreachable: self.on_unreachable,
        }

    # -- failure detection

    def is_reachable(self, member: int) -> bool:
        return member == self.server.rank or (member in self.endpoint.peers and member not in self.endpoint.silent)

    @property
    def possibly_alive(self) -> set[int]:
        """The processes that are connected, plus the servers that have not answered since this one restarted."""
        return self.busy | set(self.endpoint.peers)

    @property
    def is_behind(self) -> bool:
        """Whether another process is known to have a newer view than this server."""
        return self.newest > self.voter.view.epoch

    @property
    def is_settled(self) -> bool:
        """Whether all servers in the view are reachable and no election is in progress."""
        return self.election is None and not (self.gone_since.keys() & self.voter.view.servers) and self.voter.is_free

    def rejoin(self) -> None:
        """Mark this server as restarted, and briefly keep it from starting an election.

        The delay gives the current coordinator time to contact this server first.
        """
        self.voter.replaced.add(self.server.rank)
        self.next_proposal_at = time.monotonic() + 2 * STAGGER_S

    def on_connect(self, peer: int) -> None:
        """Handle a new connection. A server that reconnects is assumed to have restarted and lost its shards."""
        self.busy.discard(peer)
        if peer in self.server.servers and not self.candidate.is_blank:  # if we just restarted, the peer may not be new
            self.voter.replaced.add(peer)
            self.participants.discard(peer)
            self.next_readmission_at = 0.0
        if self.election is not None:
            self.election.grants.pop(peer, None)
            self.request_votes([peer])

    def on_busy(self, peer: int, busy: m.Busy, _: Any) -> None:
        self.endpoint.patience[peer] = self.endpoint.deadline_s if busy.busy else self.server.pattern.detect_s

    def tick(self) -> None:
        """Update the failure detection and advance any election. Call this periodically and after every event."""
        now = time.monotonic()
        # time during which this server was stalled does not count toward the timeout
        if (away := now - self.checked_at) > STALL_S:
            self.unsettled_since += away
        self.checked_at = now
        for server in self.server.servers:
            if self.is_reachable(server) and server not in self.voter.replaced:
                self.gone_since.pop(server, None)
            else:
                self.gone_since.setdefault(server, now)
        others = set(self.server.servers) - {self.server.rank}
        if self.candidate.is_blank and now >= self.next_proposal_at and not others & self.possibly_alive:
            raise PeerLost(
                "No replica of the parameters is left, because all servers that held one are unreachable.",
                tuple(sorted(others)),
            )
        self.check_timeout(now)
        if self.election is not None:
            self.advance_election(self.election, now)
        elif now >= self.next_proposal_at and self.must_propose(now):
            self.propose(now)
        elif now >= self.next_report_at:
            self.report_unreachable(now)

    def check_timeout(self, now: float) -> None:
        """Raise PeerLost if a failover has not completed within the communication timeout."""
        is_inactive = self.voter.view.lead == self.server.rank and not self.candidate.is_active
        if self.is_settled and not self.is_behind and not self.awaited and not is_inactive:
            self.unsettled_since = now
        elif now - self.unsettled_since > self.endpoint.deadline_s:
            gone = tuple(sorted(self.gone_since)) or (self.voter.view.lead,)
            names = ", ".join(map(str, gone))
            agree = ""
            if self.election:
                agree = (
                    f" Only {len(self.election.grants)} of {self.members} processes voted for a new coordinating "
                    f"server, but {self.needed} votes are required."
                )
            elif is_inactive:
                agree = (
                    f" Only {len(self.candidate.adopted)} of {self.members} processes acknowledged the new "
                    f"coordinating server, but {self.needed} are required."
                )
            subject = f"Server {names} is" if len(gone) == 1 else f"Servers {names} are"
            raise PeerLost(f"{subject} gone ({self.reasons.get(gone[0], 'no heartbeat')}).{agree}", gone)

    def must_propose(self, now: float) -> bool:
        view = self.voter.view
        rank = self.server.rank
        if view.lead == rank and not self.is_behind:
            back = [s for s in self.server.servers if s not in self.participants and self.is_reachable(s)]
            gone = (self.gone_since.keys() | self.reported_unreachable) & (view.servers | self.awaited)
            return bool(gone) or not self.voter.is_free or bool(back and now >= self.next_readmission_at)
        if view.lead == rank or view.lead not in self.gone_since:
            return False
        servers = list(self.server.servers)
        first = servers.index(view.lead)
        order = [s for s in servers[first + 1 :] + servers[:first] if self.is_reachable(s)]
        return now - self.gone_since[view.lead] >= order.index(rank) * STAGGER_S

    @property
    def unreachable_replicas(self) -> set[int]:
        """The unreachable servers that share a shard with this server and should be reported to the coordinator.

        The coordinator itself is never included. On the coordinator, the set is empty.
        """
        view = self.voter.view
        near = {member for chain in view.chains if self.server.rank in chain for member in chain}
        return (near & self.gone_since.keys()) - {view.lead} if view.lead != self.server.rank else set()

    def report_unreachable(self, now: float) -> None:
        self.next_report_at = now + RETRY_S
        for member in self.unreachable_replicas:
            self.server.outbox.send(self.voter.view.lead, m.Unreachable(self.voter.view.epoch, member))

    def on_unreachable(self, peer: int, report: m.Unreachable, _: Any) -> None:
        self.reported_unreachable.add(report.member)

    # -- elections

    def propose(self, now: float) -> None:
        epoch = max(self.voter.promised, self.newest) + 1
        self.voter.promised = epoch
        self.awaited.clear()
        self.election = Election(epoch, now, now)
        self.election.grants[self.server.rank] = (self.voter.view, self.server.status())
        self.request_votes(range(self.members))

    def request_votes(self, members: Iterable[int]) -> None:
        assert self.election is not None
        for member in members:
            if member not in self.election.grants:
                self.server.outbox.send(member, m.Propose(self.election.epoch, self.voter.view))

    def advance_election(self, election: Election, now: float) -> None:
        rest = {s for s in self.server.servers if self.is_reachable(s)} - election.grants.keys() - election.denied
        if len(election.grants) >= self.needed and (
            not rest - self.reported_unreachable or now - election.started_at > WAIT_FOR_ALL_S
        ):
            self.conclude(election, now)
        elif self.is_behind or election.is_split:
            self.back_off(now)
        elif now - election.requested_at > RETRY_S:
            election.requested_at = now
            self.request_votes(set(election.denied))

    def back_off(self, now: float) -> None:
        """Abandon the election after a conflict, and schedule a retry. Servers with lower ranks retry sooner."""
        self.election = None
        self.next_proposal_at = now + STAGGER_S * (1 + self.server.servers.index(self.server.rank))

    def on_propose(self, peer: int, propose: m.Propose, _: Any) -> None:
        self.newest = max(self.newest, propose.view.epoch)
        if self.voter.grants(propose.epoch, peer, propose.view, self.is_reachable):
            self.server.outbox.send(peer, m.Grant(propose.epoch, self.voter.view, self.server.status()))
        else:
            self.server.outbox.send(peer, m.Deny(self.voter.promised, self.voter.view.epoch))
            if self.voter.view.lead == self.server.rank:  # others may have granted it, so we must propose a later epoch
                self.voter.promised = max(self.voter.promised, propose.epoch)

    def on_grant(self, peer: int, grant: m.Grant, _: Any) -> None:
        if self.election is not None and grant.epoch == self.election.epoch:
            self.election.grants[peer] = (grant.view, grant.status)
            self.election.denied.discard(peer)

    def on_deny(self, peer: int, deny: m.Deny, _: Any) -> None:
        self.newest = max(self.newest, deny.view_epoch)
        if self.election is not None:
            self.election.denied.add(peer)
            self.election.is_split |= deny.promised >= self.election.epoch
        if deny.promised > self.voter.promised:
            if self.election is None and self.voter.view.lead == self.server.rank and not self.is_behind:
                # It is waiting for a view that was never formed, so propose a new one.
                self.reported_unreachable.add(peer)
            self.voter.promised = deny.promised

    def conclude(self, election: Election, now: float) -> None:
        statuses = {member: status for member, (_, status) in election.grants.items() if status is not None}
        base = max((election.grants[member][0] for member in statuses), key=lambda view: view.epoch)
        try:
            outcome = decide(election.epoch, self.server.rank, base, statuses, self.server.pattern.replicas)
        except PeerLost as error:  # a server that holds the missing shard may still respond
            if not (set(error.ranks) - statuses.keys()) & self.possibly_alive:
                raise
            if election.is_split:  # it may have promised another candidate, and then only grants a later epoch
                self.back_off(now)
            elif now - election.requested_at > RETRY_S:
                election.requested_at = now
                self.request_votes(set(error.ranks))
            return
        self.election = None
        scores = max((each.scores for each in statuses.values()), key=lambda each: each.step)
        install = m.Install(
            outcome.view, outcome.version, outcome.norm, outcome.fresh, outcome.lowest, outcome.closed, scores
        )
        self.awaited = set(statuses)
        self.participants = set(statuses)
        self.reported_unreachable.clear()
        # Avoid proposing over and over for a server that does not respond.
        self.next_readmission_at = time.monotonic() + self.server.pattern.detect_s
        lost = sorted(base.servers - statuses.keys())
        chains = [list(chain) for chain in outcome.view.chains]
        self.server.ctx.emit("view", epoch=election.epoch, lead=self.server.rank, chains=chains, gone=lost)
        for server in statuses:
            self.server.outbox.send(server, install)

    # -- installing a view

    def on_install(self, peer: int, install: m.Install, _: Any) -> None:
        if self.voter.adopts(install.view):
            self.election = None
            self.newest = max(self.newest, install.view.epoch)
            self.candidate.install(install)
        else:
            self.server.outbox.send(peer, m.Deny(self.voter.promised, self.voter.view.epoch))

    def on_ready(self, peer: int, ready: m.ViewInstalled, _: Any) -> None:
        if ready.epoch == self.voter.view.epoch and peer in self.awaited:
            self.awaited.discard(peer)
            if not self.awaited:
                self.candidate.announce()
