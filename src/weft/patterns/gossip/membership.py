"""Elastic membership for gossip, in which peers can fail, leave and join.

After every membership change, all peers continue from the mean of their models. Each model is weighted by the steps it
has taken since its last group formed. This also removes the differences that a peer leaves behind if it dies in the
middle of a round. A new peer copies the model and the optimizer state from another peer, and has no weight in the mean.
The two sides of a network partition merge by the same rule.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Collection, Iterator, Mapping
from typing import Any, cast

import msgspec

from weft.comm.link import Link, SoloLink, all_gather_object
from weft.comm.regroup import PeerGroup, regroup
from weft.config import COMMON_PART
from weft.errors import CommError, Incompatible, Mismatch, PeerFailed
from weft.patterns.context import Context, Resume, SafePoint
from weft.patterns.gossip.mixing import Mixing, Peer
from weft.patterns.gossip.pattern import Gossip
from weft.patterns.gossip.worker import make_replica
from weft.patterns.training.loop import run, set_up
from weft.patterns.training.optimizers.metric_schedule import MetricSchedule
from weft.patterns.training.replica import replica_state
from weft.resilience.scoreboard import Scoreboard, Scores
from weft.resilience.state_broadcast import broadcast_state

WAIT_S = 0.2
MAX_FAILED_REGROUPS = 10  # give up after this many consecutive regroupings without progress


def take_part(ctx: Context) -> Iterator[SafePoint]:
    """Run one peer. This is the entry point of the worker role."""
    return Membership(ctx).train() if ctx.elastic.form_link is not None else run(ctx, *set_up(ctx))


class Membership:
    def __init__(self, ctx: Context) -> None:
        assert ctx.elastic.endpoint is not None
        assert ctx.elastic.form_link is not None
        self.ctx, self.endpoint, self.form = ctx, ctx.elastic.endpoint, ctx.elastic.form_link
        self.group, self.link = PeerGroup(0, tuple(range(ctx.world))), ctx.link
        self.peer: Peer | None = None
        self.untrained: Peer | None = None  # a joining peer's replica, until it is part of a group
        self.begun = 0  # the step at which the current group formed
        #: Whether this peer's group evaluates and saves. During a network partition, only the larger side does.
        self.is_primary = True
        self.silent: set[int] = set()  # members of earlier groups that may be on the other side of a partition
        #: A peer that joined can leave on its own. A stop request to any other peer stops the whole run.
        self.asked_to_leave = ctx.stop_requested if ctx.elastic.is_joiner else lambda: False
        if ctx.elastic.is_joiner:
            self.ctx = dataclasses.replace(ctx, stop_requested=lambda: False)

    def train(self) -> Iterator[SafePoint]:
        if self.ctx.elastic.is_joiner:  # load the data first, so that delays and errors do not affect the others
            self.untrained = make_solo_replica(dataclasses.replace(self.ctx, rank=0, resume=None))
        if self.ctx.elastic.is_late:
            self.endpoint.reach(self.group.members, wait_s=self.endpoint.deadline_s)
            self._regroup(None)
        fruitless = 0
        while True:
            link = self.link
            try:
                if not self._await_quorum():
                    return
                for point in self._train_in(link):
                    fruitless = 0
                    yield point
                    if self.asked_to_leave():
                        return
                    if (self.ctx.config.max_workers or link.world == 1) and not point.ended:
                        self.endpoint.serve(0.0)  # admit new peers without waiting for the next exchange
                if link.error is None:
                    return
                raise link.error  # a peer was lost while the last step was being evaluated and saved
            except (Mismatch, PeerFailed):
                raise
            except CommError:
                last = self.group
                self._regroup(last)
                fruitless = fruitless + 1 if self.group.members == last.members else 0
                if fruitless == MAX_FAILED_REGROUPS:
                    raise

    def _regroup(self, last: PeerGroup | None) -> None:
        number, members = regroup(self.endpoint, last, self.endpoint.deadline_s)
        # Rank 0 writes checkpoints, and a peer that joined cannot reach the run folder.
        self.group = PeerGroup(number, tuple(sorted(members, key=self._has_joined)))
        self.endpoint.raise_if_failed()  # otherwise the others would save checkpoints that the run does not resume from
        self.link = self.form(self.group)
        self.silent.update(last.members if last is not None else ())
        self.silent &= {*self.endpoint.peers} - {*self.group.members}
        is_larger = partition_priority(members) >= partition_priority(self.silent)
        self.is_primary = self._can_save(members) and (is_larger or not self._can_save(self.silent))
        self.ctx.scoreboard.is_cut_off = not self.is_primary

    def _has_joined(self, member: int) -> bool:
        return member >= self.ctx.world

    def _can_save(self, members: Collection[int]) -> bool:
        return not all(map(self._has_joined, members))

    def _await_quorum(self) -> bool:
        """Wait until the group has ``min_workers`` peers and checkpoints can be saved, or a stop is requested.

        Return False if this peer was asked to leave while waiting, and True otherwise.
        """
        ctx, link = self.ctx, self.link
        if link.rank == 0 and self.is_primary:
            ctx.report_quorum(link.world)
        is_orphaned = not self._can_save({*self.group.members, *self.silent})
        until = time.monotonic() + self.endpoint.deadline_s
        # A collective, so that peers that joined learn of a stop, and a lost peer is noticed.
        while (is_orphaned or link.world < ctx.config.min_workers) and not any(
            all_gather_object(link, ctx.stop_requested())
        ):
            if self.asked_to_leave():
                return False
            if is_orphaned:
                if time.monotonic() > until:
                    raise PeerFailed(
                        "The run cannot continue, because all peers on the first host were lost and none came back "
                        "within --deadline. Only peers on that host can save checkpoints.",
                        (),
                    )
                self.endpoint.reach(range(ctx.world))  # a restarted peer does not know this one's address
            self.endpoint.serve(WAIT_S)
        return True

    def _train_in(self, link: Link) -> Iterator[SafePoint]:
        """Train with the current group until the run ends or the group changes."""
        config = msgspec.structs.replace(self.ctx.config, workers=link.world)
        pattern = cast(Gossip, self.ctx.pattern).among(link.world)
        ctx = dataclasses.replace(self.ctx, pattern=pattern, link=link, rank=link.rank, world=link.world, config=config)
        peer, exchange = self._sync_with_group(ctx) if self.group.number else set_up(ctx)
        self.peer, self.begun, self.untrained = cast(Peer, peer), peer.step, None
        self.peer.members = self.group.members
        for point in run(ctx, peer, exchange):
            yield dataclasses.replace(point, leads=link.rank == 0 and self.is_primary, link=link)
            if link.error is not None and ctx.scoreboard.counts(point.version):
                raise link.error  # before any update, so that the next group evaluates this step

    def _sync_with_group(self, ctx: Context) -> tuple[Peer, Mixing]:
        """Set up training from the weighted mean of the group's models, at the step of the most advanced peer."""
        link, before = ctx.link, self.peer
        if before is not None:
            before.restore_local_model()
        elif not ctx.elastic.is_late:  # the membership changed before training began
            before = make_solo_replica(ctx)
        own = PeerStatus(joined=ctx.elastic.is_joiner)
        if before is not None:
            made = 0 if self.peer is None else 1 + before.step - self.begun
            own = PeerStatus(before.step, made, before.meta(), ctx.elastic.is_joiner, layout_of(before))
        statuses = [msgspec.convert(told, PeerStatus) for told in all_gather_object(link, msgspec.to_builtins(own))]
        first = max(range(link.world), key=lambda rank: statuses[rank].step)
        step = statuses[first].step
        if step < 0:
            if ctx.config.max_workers:  # a peer that joined may still have the model, and dial this one
                self.endpoint.serve(WAIT_S)
            raise CommError("No peer in the group has a trained model. The run must be restarted.", ())
        state = replica_state(before) if before is not None else None
        if any(told.step < 0 for told in statuses):
            state = broadcast_state(link, first, state)
        assert state is not None
        if self.untrained is not None:
            check_layout(layout_of(self.untrained), statuses[first].layout)
        known = before or self.untrained
        data = (known.train, known.test_batches.dataset) if known is not None else None
        resume = Resume(
            step, link.world, {COMMON_PART: {**state, "exchange": {}}}, statuses[first].meta | {"step": step}
        )
        cast(Gossip, ctx.pattern).check_group(ctx.config)
        replica, exchange = set_up(dataclasses.replace(ctx, resume=resume, data=data))
        if before is not None and replica.schedule is not None:
            for _ in range(before.step, step):
                replica.schedule.step()
        agree_on_scores(link, ctx.scoreboard, replica.schedule)
        peer, mixing = cast(Peer, replica), cast(Mixing, exchange)
        if not self.is_primary or any(told.joined for told in statuses):
            mixing.writers = ()  # joined peers may lack access to the run folder, so rank 0 saves for all
        made = sum(told.made for told in statuses)
        mixing.take_mean(own.made / made if made else float(link.rank == first))
        self._tell(ctx, new=[rank for rank, told in enumerate(statuses) if told.step < 0])
        return peer, mixing

    def _tell(self, ctx: Context, new: list[int]) -> None:
        members = self.group.members
        if ctx.rank == 0 and self.is_primary:
            ctx.emit("view", lead=members[0], members=sorted(members), new=sorted(members[rank] for rank in new))
        if ctx.rank in new and not ctx.elastic.is_joiner:
            ctx.emit("back")


def agree_on_scores(link: Link, board: Scoreboard, schedule: Any) -> None:
    """Synchronize the latest validation scores across peers, and the scheduler if it depends on a metric."""
    if not board.every:
        return
    board.scores = max(
        msgspec.convert(all_gather_object(link, board.scores), list[Scores]), key=lambda scores: scores.step
    )
    if isinstance(schedule, MetricSchedule):
        steps = all_gather_object(link, schedule.evaluated_at)
        newest = steps.index(max(steps))
        schedule.load_state_dict(broadcast_state(link, newest, schedule.state_dict() if link.rank == newest else None))


def partition_priority(members: Collection[int]) -> tuple[int, int]:
    """Return a sort key that decides which side of a network partition takes priority.

    The side with more peers has the greater key. Ties go to the side that contains the lowest rank.
    """
    return len(members), -min(members, default=0)


class PeerStatus(msgspec.Struct, frozen=True):
    """The status that each peer shares when a new group forms.

    Attributes:
        step: The peer's current step, or -1 if it has no model yet.
        made: The weight of the peer's model in the new mean, based on its steps in the previous group.
    """

    step: int = -1
    made: int = 0
    meta: dict[str, Any] = {}
    joined: bool = False
    layout: dict[str, str] = {}


def make_solo_replica(ctx: Context) -> Peer:
    """Create a replica without communicating with other peers."""
    return cast(Peer, make_replica(dataclasses.replace(ctx, link=SoloLink()), cast(Gossip, ctx.pattern)))


def layout_of(peer: Peer) -> dict[str, str]:
    """Describe the peer's tensors and modules by name, for checking that a joining peer has the same architecture."""
    tensors = {
        name: f"{str(tensor.dtype).removeprefix('torch.')} {tuple(tensor.shape)} at position {place}"
        for place, (name, tensor) in enumerate(peer.mixed().items())
    }
    return tensors | {f"module {name!r}": kind for name, kind in peer.module_classes.items()}


def check_layout(own: Mapping[str, str], theirs: Mapping[str, str]) -> None:
    """Raise Incompatible if a joining peer's model layout differs from that of the running peers.

    Checking up front stops only the joining peer. A mismatch during an exchange would stop all peers.
    """
    for name in (*theirs, *own):
        here, there = (layout.get(name, "absent or frozen") for layout in (own, theirs))
        if here != there:
            raise Incompatible(
                f"Cannot join the run with a different model: {name} is {here} here, but {there} in the run. Use the "
                "same task code on every machine."
            )
