"""Elastic membership for gossip, in which peers can fail, leave, join and become unreachable.

A peer trains in a group until the group's link fails. It then meets the others in a rendezvous, from whose outcome
``grouping`` chooses the next group. A peer that cannot reach all of that group steps aside. If the run ends in the
meantime, a peer that it can reach forms one more group with it, only to pass on the last model.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import cast

import msgspec

from weft.comm.group_link import PeerGroup
from weft.comm.link import SoloLink, all_gather_object
from weft.comm.peer_directory import CONNECT_S, Entry
from weft.comm.regroup import Rendezvous
from weft.engine.context import Context, SafePoint
from weft.engine.training.loop import run, set_up
from weft.errors import CommError, Mismatch, PeerFailed, PeerLost
from weft.patterns.gossip.group_training import GroupTraining
from weft.patterns.gossip.grouping import FIRST_MACHINE, NO_MODEL, Grouping, Standing, choose_grouping
from weft.patterns.gossip.pattern import Gossip
from weft.resilience.scoreboard import Scores
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import format_ranges
from weft.verification import Check

WAIT_S = 0.2
HANDSHAKE_STEPS = 5  # a lone peer serves its sockets once per step, which may take up to --deadline
MAX_FAILED_REGROUPS = 10  # give up after this many consecutive failures while no connection has changed
MAX_REMEMBERED = 64  # addresses for this process's replacement, which learns the others from those peers

_decode_standing = msgspec.json.Decoder(Standing).decode


def run_peer(ctx: Context) -> Iterator[SafePoint]:
    """Run one peer. This is the entry point of the worker role."""
    if ctx.elastic.form_link is None:
        yield from run(ctx, *set_up(ctx))
    else:
        yield from Membership(ctx, GroupTraining(ctx)).train()


class Membership:
    """One peer's outer loop, which trains in a group until its link fails and then forms the next group."""

    def __init__(self, ctx: Context, training: GroupTraining) -> None:
        assert ctx.elastic.endpoint is not None
        assert ctx.elastic.form_link is not None
        self.ctx = ctx
        self.training = training
        self.member = ctx.rank
        self.endpoint = ctx.elastic.endpoint
        self.form_link = ctx.elastic.form_link
        self.rendezvous = Rendezvous(self.endpoint)
        self.directory = self.rendezvous.directory
        if ctx.elastic.remembered:
            self.directory.learn(msgspec.json.decode(ctx.elastic.remembered, type=dict[int, Entry]))

        members = () if ctx.elastic.is_late else tuple(range(ctx.world))
        self.grouping = Grouping(0, ctx.world, members, frozenset(members))
        self.link = ctx.link
        # See ``Standing`` for these.
        self.wants_stop = False
        self.has_last_model = False
        self.is_done = False
        self.served = frozenset[int]()

        self._failures = 0
        self._connections: object = None  # as of the latest rendezvous

    def train(self) -> Iterator[SafePoint]:
        has_group = not self.ctx.elastic.is_late or self._regroup()
        while has_group:
            try:
                yield from self._train_in_group()
                self.directory.refresh()
                if self.directory.neighbors.issubset(self.grouping.members):
                    break
            except (Mismatch, PeerFailed):
                raise
            except CommError:
                self._failures += 1
                if self._failures > MAX_FAILED_REGROUPS:
                    raise
            has_group = not self._is_leaving() and self._regroup()

        if self.is_done:
            self._report_missing_peers()
        else:
            yield from self._save_and_leave()

    def _is_leaving(self) -> bool:
        return self.ctx.stop_requested() and self.ctx.elastic.stops_alone()

    def _should_stop(self) -> bool:
        return self.wants_stop or (self.ctx.stop_requested() and not self.ctx.elastic.stops_alone())

    # Training

    def _await_quorum(self) -> bool:
        """Wait until the group is large enough or a stop is requested. Return False if this peer leaves instead."""
        link = self.link
        needed = self.ctx.config.min_workers
        if self.ctx.config.max_workers:  # otherwise, too few peers for a robust rule are an error
            needed = max(needed, cast(Gossip, self.ctx.pattern).min_peers)
        if self.grouping.leads(self.member):
            self.ctx.report_quorum(link.world, needed)
        while link.world < needed:
            # A collective, so that peers that joined learn of a stop, and a lost peer is noticed.
            if any(all_gather_object(link, self._should_stop())):
                break
            if self._is_leaving():
                return False
            self.rendezvous.poll(WAIT_S)
        return True

    def _should_save_first(self) -> bool:
        """Return True if a new group should save a checkpoint before it trains."""
        # The lost machine may have had the only checkpoints, and a group that is too small may have to wait for long.
        is_at_risk = self.grouping.is_takeover or self.link.world < self.ctx.config.min_workers
        can_average = self.link.world >= cast(Gossip, self.ctx.pattern).min_peers
        return is_at_risk and can_average and self.grouping.step > 0

    def _train_in_group(self) -> Iterator[SafePoint]:
        """Train until this peer is done or leaves. Raise CommError if the group changes first."""
        ctx = self.ctx
        link = self.link
        grouping = self.grouping
        is_handover = grouping.source is not None
        leads = grouping.leads(self.member)
        lead_rank = grouping.lead_rank(self.member)
        ctx.scoreboard.is_cut_off = not is_handover and not any(map(grouping.leads, grouping.members))

        pauses = is_handover or self._should_save_first()
        if not (pauses or self._await_quorum()):
            return
        for point in self.training.train(link, grouping, self._should_stop, pauses):
            self._failures = 0
            self.wants_stop |= point.stop and not point.ended
            self.has_last_model = point.ended or point.stop or is_handover
            yield replace(
                point,
                stop=point.stop or is_handover,
                leads=leads,
                link=link,
                lead_rank=lead_rank,
                must_save=pauses or (self.has_last_model and grouping.number > 0),
                scored=partial(self._on_scores, point),
                on_end=self._on_end,
            )
            if link.error is not None:
                raise link.error  # before any update, so that the next group evaluates this step
            if self.is_done or self._is_leaving():
                return
            if self.has_last_model:
                raise CommError("The peers could not save their last model together.", ())
            if pauses and not self._await_quorum():
                return
            pauses = False
            if ctx.config.max_workers or link.world < ctx.world:
                self.rendezvous.poll()  # admit peers without waiting for the next exchange

    def _on_scores(self, point: SafePoint, scores: Scores) -> None:
        point.scored(scores)
        self.has_last_model |= bool(self.ctx.scoreboard.stop_reason(scores))

    def _on_end(self) -> None:
        grouping = self.grouping
        self.is_done = True
        self.has_last_model = True
        self.served = grouping.served.union(map(grouping.machine_of, filter(grouping.leads, grouping.members)))

    def _save_and_leave(self) -> Iterator[SafePoint]:
        """Save this peer's own model, because its machine may be the last one."""
        self.endpoint.close(PeerLost(f"Peer {self.member} has left.", (self.member,)))
        if not (self.training.has_folder and self.training.step > 0 and self._speaks_for_machine()):
            return
        self.link = SoloLink()
        self.grouping = replace(
            self.grouping, members=(self.member,), step=self.training.step, source=self.member, served=frozenset()
        )
        yield from self._train_in_group()

    def _speaks_for_machine(self) -> bool:
        grouping = self.grouping
        local = [each for each in (*grouping.members, *sorted(grouping.present)) if each < self.ctx.world]
        return self.ctx.elastic.is_joiner or self.member == local[0]

    def _report_missing_peers(self) -> None:
        """Record in the result whether other peers may have finished with a different model."""
        ctx = self.ctx
        grouping = self.grouping
        if self.wants_stop or grouping.machine_of(self.member) not in self.served:
            return
        parted_at = self.training.parted_at
        absent = self.directory.unreachable
        if ctx.config.max_workers:  # a machine that refuses connections may have a firewall, or may have finished
            finished = {peer for peer, entry in self.directory.entries.items() if entry.has_finished}
            finished -= {peer for peer, step in parted_at.items() if step == self.training.step}
            others = finished.union(self.directory.absent)
            absent = frozenset(peer for peer in others if grouping.machine_of(peer) not in self.served)
        absent -= grouping.present
        missing = {peer: step for peer, step in parted_at.items() if peer in absent}
        if missing:
            text = (
                f"This machine finished apart from peer(s) {format_ranges(missing)}, the first of which was lost at "
                f"step {min(missing.values())}. If they were only cut off, their model may differ."
            )
            ctx.verifier.skipped(Check.ONE_MODEL, text)
            ctx.emit("warning", text=with_page(text, "gossip"), once=True, local=True)
        elif Check.ONE_MODEL in ctx.facts.findings.unchecked:
            ctx.verifier.skipped(Check.ONE_MODEL, ctx.facts.findings.unchecked[Check.ONE_MODEL])
        elif ctx.config.max_workers:
            ctx.verifier.passed(Check.ONE_MODEL)

    # Forming groups

    def _regroup(self) -> bool:
        """Meet the other peers until this one has a place in their group. Return False if it needs none anymore."""
        delay_s = CONNECT_S if self.is_done else 0.0  # the rest of its group may still be evaluating
        while True:
            standings = self._meet(delay_s)
            grouping = self.grouping
            if self.member in grouping.members:
                self.link = self.form_link(PeerGroup(grouping.number, grouping.members))
                return True
            if self.is_done:
                is_needed = any(not standings[peer].is_done for peer in self.directory.neighbors)
                if not is_needed or self.training.step < grouping.step:
                    return False
            if not self._step_aside():
                return False

    def _meet(self, delay_s: float) -> dict[int, Standing]:
        outcome = self.rendezvous.meet(self._standing, delay_s)
        standings = {member: _decode_standing(call.status) for member, call in outcome.calls.items()}
        self.grouping = choose_grouping(outcome.number, self.ctx.world, standings, outcome.links)
        self.wants_stop |= any(standing.wants_stop for standing in standings.values())
        if self.is_done:
            self.served |= self.grouping.served
        elif self.grouping.source is None:
            self.has_last_model = False
        connections = {member: (call.neighbors, call.connections) for member, call in outcome.calls.items()}
        if connections != self._connections:
            self._connections = connections
            self._failures = 0
        if self.ctx.config.max_workers and self.grouping.members:
            self._take_over_saving()
            self._report_roster(standings)
        return standings

    def _standing(self) -> Standing:
        return Standing(
            step=self.training.step,
            previous=self.grouping.members if self.member in self.grouping.members else (),
            unreachable=self.directory.unreachable,
            wants_stop=self._should_stop(),
            has_last_model=self.has_last_model,
            is_done=self.is_done,
            served=self.served,
            join_at=self.ctx.config.join_at if self.ctx.elastic.is_joiner else "",
        )

    def _step_aside(self) -> bool:
        """Wait until another rendezvous is due. Return False if this peer leaves instead."""
        begun_at = time.monotonic()
        unreached = set(self.grouping.members) - self.directory.neighbors
        warn_at = begun_at + 2 * CONNECT_S if unreached and self.grouping.source is None else math.inf
        while not self.rendezvous.has_changed(WAIT_S) and self._should_stop() == self.wants_stop:
            if self._is_leaving():
                return False
            if self.grouping.step == NO_MODEL:
                is_accepted = "accepted" in map(self.endpoint.answers.get, self.directory.awaited)
                timeout_s = self.endpoint.deadline_s * (HANDSHAKE_STEPS if is_accepted else 1)
                if not self.directory.awaited or time.monotonic() > begun_at + timeout_s:
                    raise CommError(
                        "No peer that has the model can be reached. They have exited, are busy for longer than "
                        "--deadline, or a firewall blocks their ports.",
                        (),
                    )
            if time.monotonic() > warn_at:
                warn_at = math.inf
                text = (
                    f"Peer {self.member} cannot reach peer(s) {format_ranges(unreached)}, so it pauses until it can. "
                    "The others continue, and pass the final model on to it. One of each two peers must accept "
                    "connections from the other, so use a VPN behind routers, or the host's network in containers."
                )
                self.ctx.emit("warning", text=with_page(text, "gossip"))
        return True

    def _take_over_saving(self) -> None:
        """Begin to save if this peer is on standby, and the first machine no longer does."""
        grouping = self.grouping
        # A new peer's first group may be incomplete, because it is still connecting.
        peers = grouping.present if self.training.step == NO_MODEL else grouping.members
        if self.training.has_folder or FIRST_MACHINE in grouping.served.union(map(grouping.machine_of, peers)):
            return
        self.training.has_folder = True
        board = self.ctx.scoreboard
        board.scores = msgspec.structs.replace(board.scores, best=None)  # this machine did not save it

    def _report_roster(self, standings: dict[int, Standing]) -> None:
        """Tell the launcher where to send new peers, and this process's replacement where to find the others."""
        grouping = self.grouping
        entries = [each for each in sorted(self.directory.entries.items()) if each[0] in grouping.present]
        self.ctx.elastic.remember(msgspec.json.encode(dict(entries[-MAX_REMEMBERED:])))
        if self._speaks_for_machine():
            peers = [(member, *entry.address) for member, entry in entries]
            join_at = [each.join_at for member, each in standings.items() if each.join_at and member != self.member]
            self.ctx.emit("roster", peers=peers, join_at=join_at, step=grouping.step, saves=self.training.has_folder)
