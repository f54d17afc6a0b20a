"""Elastic membership for gossip, in which peers can fail, leave and join.

After every membership change, all peers continue from the mean of their models. Each model is weighted by the steps it
has taken since its last group formed. This also removes the differences that a peer leaves behind if it dies in the
middle of a round. A new peer copies the model and the optimizer state from another peer, and has no weight in the mean.
The two sides of a network partition merge by the same rule.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from typing import Any, cast

import msgspec

from weft.comm.link import Link, SoloLink, all_gather_object
from weft.comm.regroup import PeerGroup, regroup
from weft.config import COMMON_PART
from weft.engine.context import Context, Resume, SafePoint
from weft.engine.training.loop import run, set_up
from weft.engine.training.optimizers.metric_schedule import MetricSchedule
from weft.errors import CommError, Incompatible, Mismatch, PeerFailed
from weft.patterns.gossip.mixing import Mixing
from weft.patterns.gossip.pattern import Gossip
from weft.patterns.gossip.peer import Peer
from weft.patterns.gossip.worker import make_replica
from weft.resilience.scoreboard import Scoreboard, Scores
from weft.resilience.state_broadcast import broadcast_state

WAIT_S = 0.2
MAX_FAILED_REGROUPS = 10  # give up after this many consecutive regroupings without progress


def run_peer(ctx: Context) -> Iterator[SafePoint]:
    """Run one peer. This is the entry point of the worker role."""
    if ctx.elastic.form_link is None:
        return run(ctx, *set_up(ctx))
    return Membership(ctx).train()


class Membership:
    """One peer's outer loop, which trains in a group until its link fails and then forms the next group."""

    def __init__(self, ctx: Context) -> None:
        assert ctx.elastic.endpoint is not None
        assert ctx.elastic.form_link is not None
        self.ctx = ctx
        self.endpoint = ctx.elastic.endpoint
        self.form_link = ctx.elastic.form_link
        self.group = PeerGroup(0, tuple(range(ctx.world)))
        self.link = ctx.link
        self.peer: Peer | None = None
        self.untrained: Peer | None = None  # a joining peer's replica, until it is part of a group
        self.group_start_step = 0  # the step at which the current group formed
        #: Whether this peer's group evaluates and saves. During a network partition, only the larger side does.
        self.is_primary = True
        self.unreachable: set[int] = set()  # members of earlier groups that may be on the other side of a partition
        #: A peer that joined can leave on its own. A stop request to any other peer stops the whole run.
        self.asked_to_leave: Callable[[], bool] = lambda: False
        if ctx.elastic.is_joiner:
            self.asked_to_leave = ctx.stop_requested
            self.ctx = replace(ctx, stop_requested=lambda: False)

    def train(self) -> Iterator[SafePoint]:
        if self.ctx.elastic.is_joiner:  # load the data first, so that delays and errors do not affect the others
            self.untrained = make_solo_replica(replace(self.ctx, rank=0, resume=None))
        if self.ctx.elastic.is_late:
            self.endpoint.reach(self.group.members, wait_s=self.endpoint.deadline_s)
            self._regroup(None)

        # Each iteration trains in one group. A membership change ends it with a CommError.
        failed_regroups = 0
        while True:
            link = self.link
            try:
                if not self._await_quorum():
                    return
                for point in self._train_in(link):
                    failed_regroups = 0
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
                if self.group.members == last.members:
                    failed_regroups += 1
                else:
                    failed_regroups = 0
                if failed_regroups == MAX_FAILED_REGROUPS:
                    raise

    def _regroup(self, last: PeerGroup | None) -> None:
        number, members = regroup(self.endpoint, last, self.endpoint.deadline_s)
        # Rank 0 writes checkpoints, and a peer that joined cannot reach the run folder.
        self.group = PeerGroup(number, tuple(sorted(members, key=self._has_joined)))
        self.endpoint.raise_if_failed()  # otherwise the others would save checkpoints that the run does not resume from
        self.link = self.form_link(self.group)

        # The missing peers may still be training behind a partition. Decide which side saves.
        if last is not None:
            self.unreachable.update(last.members)
        self.unreachable &= {*self.endpoint.peers} - {*self.group.members}
        is_larger = partition_priority(members) >= partition_priority(self.unreachable)
        self.is_primary = self._can_save(members) and (is_larger or not self._can_save(self.unreachable))
        self.ctx.scoreboard.is_cut_off = not self.is_primary

    def _has_joined(self, member: int) -> bool:
        return member >= self.ctx.world

    def _can_save(self, members: Collection[int]) -> bool:
        return not all(map(self._has_joined, members))

    def _await_quorum(self) -> bool:
        """Wait until the group has ``min_workers`` peers and checkpoints can be saved, or a stop is requested.

        Return False if this peer was asked to leave while waiting, and True otherwise.
        """
        ctx = self.ctx
        link = self.link
        if link.rank == 0 and self.is_primary:
            ctx.report_quorum(link.world)
        is_orphaned = not self._can_save({*self.group.members, *self.unreachable})
        deadline = time.monotonic() + self.endpoint.deadline_s
        while is_orphaned or link.world < ctx.config.min_workers:
            # A collective, so that peers that joined learn of a stop, and a lost peer is noticed.
            if any(all_gather_object(link, ctx.stop_requested())):
                break
            if self.asked_to_leave():
                return False
            if is_orphaned:
                if time.monotonic() > deadline:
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
        ctx = replace(
            self.ctx,
            pattern=cast(Gossip, self.ctx.pattern).among(link.world),
            config=msgspec.structs.replace(self.ctx.config, workers=link.world),
            link=link,
            rank=link.rank,
            world=link.world,
        )
        peer, exchange = self._sync_with_group(ctx) if self.group.number else set_up(ctx)
        self.peer = cast(Peer, peer)
        self.group_start_step = peer.step
        self.untrained = None
        self.peer.members = self.group.members
        for point in run(ctx, peer, exchange):
            yield replace(point, leads=link.rank == 0 and self.is_primary, link=link)
            if link.error is not None and ctx.scoreboard.counts(point.version):
                raise link.error  # before any update, so that the next group evaluates this step

    def _sync_with_group(self, ctx: Context) -> tuple[Peer, Mixing]:
        """Set up training from the weighted mean of the group's models, at the step of the most advanced peer."""
        link = ctx.link
        previous = self.peer
        if previous is not None:
            previous.restore_local_model()
        elif not ctx.elastic.is_late:  # the membership changed before training began
            previous = make_solo_replica(ctx)

        # Find the most advanced peer.
        own = PeerStatus(joined=ctx.elastic.is_joiner)
        if previous is not None:
            weight = 0 if self.peer is None else 1 + previous.step - self.group_start_step
            own = PeerStatus(
                step=previous.step,
                weight=weight,
                meta=previous.meta(),
                joined=own.joined,
                layout=layout_of(previous),
            )
        gathered = all_gather_object(link, msgspec.to_builtins(own))
        statuses = msgspec.convert(gathered, list[PeerStatus])
        steps = [status.step for status in statuses]
        step = max(steps)
        source = steps.index(step)
        if step < 0:
            if ctx.config.max_workers:  # a peer that joined may still have the model, and dial this one
                self.endpoint.serve(WAIT_S)
            raise CommError("No peer in the group has a trained model. The run must be restarted.", ())

        # New peers copy its state.
        state = previous.training_state.local() if previous is not None else None
        new = [rank for rank in range(link.world) if steps[rank] < 0]
        if new:
            state = broadcast_state(link, source, state)
        assert state is not None
        if self.untrained is not None:
            check_layout(layout_of(self.untrained), statuses[source].layout)

        # Rebuild the replica for the new group, as if resuming from a checkpoint of that step.
        loaded = previous or self.untrained
        data = None
        if loaded is not None:
            data = loaded.data.dataset, loaded.validation.dataset
        resume = Resume(
            step=step,
            world=link.world,
            parts={COMMON_PART: {**state, "exchange": {}}},
            meta=statuses[source].meta | {"step": step},
        )
        cast(Gossip, ctx.pattern).check_group(ctx.config)
        replica, exchange = set_up(replace(ctx, resume=resume, data=data))
        if previous is not None and replica.schedule is not None:
            for _ in range(previous.step, step):
                replica.schedule.step()
        agree_on_scores(link, ctx.scoreboard, replica.schedule)
        peer = cast(Peer, replica)
        mixing = cast(Mixing, exchange)
        if not self.is_primary or any(status.joined for status in statuses):
            mixing.writers = ()  # joined peers may lack access to the run folder, so rank 0 saves for all
            peer.hooks.saves_per_worker = False

        # Average the models. If no peer has trained yet, all take that of the source.
        total = sum(status.weight for status in statuses)
        if total:
            mixing.replace_with_mean(own.weight / total)
        else:
            mixing.replace_with_mean(float(link.rank == source))
        self._emit_view(ctx, new)
        return peer, mixing

    def _emit_view(self, ctx: Context, new: list[int]) -> None:
        members = self.group.members
        if ctx.rank == 0 and self.is_primary:
            ctx.emit(
                "view",
                lead=members[0],
                members=sorted(members),
                new=sorted(members[rank] for rank in new),
            )
        if ctx.rank in new and not ctx.elastic.is_joiner:
            ctx.emit("back")


def agree_on_scores(link: Link, board: Scoreboard, schedule: Any) -> None:
    """Synchronize the latest validation scores across peers, and the scheduler if it depends on a metric."""
    if not board.every:
        return
    gathered = msgspec.convert(all_gather_object(link, board.scores), list[Scores])
    board.scores = max(gathered, key=lambda scores: scores.step)
    if isinstance(schedule, MetricSchedule):
        steps = all_gather_object(link, schedule.evaluated_at)
        newest = steps.index(max(steps))
        state = schedule.state_dict() if link.rank == newest else None
        schedule.load_state_dict(broadcast_state(link, newest, state))


def partition_priority(members: Collection[int]) -> tuple[int, int]:
    """Return a sort key that decides which side of a network partition takes priority.

    The side with more peers has the greater key. Ties go to the side that contains the lowest rank.
    """
    return len(members), -min(members, default=0)


class PeerStatus(msgspec.Struct, frozen=True):
    """The status that each peer shares when a new group forms.

    Attributes:
        step: The peer's current step, or -1 if it has no model yet.
        weight: The weight of the peer's model in the new mean, based on its steps in the previous group.
    """

    step: int = -1
    weight: int = 0
    meta: dict[str, Any] = {}
    joined: bool = False
    layout: dict[str, str] = {}


def make_solo_replica(ctx: Context) -> Peer:
    """Create a replica without communicating with other peers."""
    return cast(Peer, make_replica(replace(ctx, link=SoloLink()), cast(Gossip, ctx.pattern)))


def layout_of(peer: Peer) -> dict[str, str]:
    """Describe the peer's tensors and modules by name, for checking that a joining peer has the same architecture."""
    tensors = {
        name: f"{str(tensor.dtype).removeprefix('torch.')} {tuple(tensor.shape)} at position {position}"
        for position, (name, tensor) in enumerate(peer.mixed().items())
    }
    return tensors | {f"module {name!r}": kind for name, kind in peer.module_classes.items()}


def check_layout(own: Mapping[str, str], theirs: Mapping[str, str]) -> None:
    """Raise Incompatible if a joining peer's model layout differs from that of the running peers.

    Checking up front stops only the joining peer. A mismatch during an exchange would stop all peers.
    """
    for name in (*theirs, *own):
        here = own.get(name, "absent or frozen")
        there = theirs.get(name, "absent or frozen")
        if here != there:
            raise Incompatible(
                f"Cannot join the run with a different model: {name} is {here} here, but {there} in the run. Use the "
                "same task code on every machine."
            )
