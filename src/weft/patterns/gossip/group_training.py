"""A peer's training state, which it carries from one group to the next.

After every membership change, all peers continue from the mean of their models. This also removes the differences that
a peer leaves behind if it dies in the middle of a round. Each model is weighted by the steps that it has taken since
the peers were last together, so that one that has stood still hardly counts. A new peer copies the model and the
optimizer state from another peer, and has no weight in the mean.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import msgspec

from weft.comm.link import Link, SoloLink, all_gather_object
from weft.config import COMMON_PART
from weft.engine.context import Context, Resume, SafePoint
from weft.engine.optimizers.metric_schedule import MetricSchedule
from weft.engine.training.loop import run, set_up
from weft.errors import Incompatible
from weft.patterns.gossip.grouping import NO_MODEL, Grouping
from weft.patterns.gossip.mixing import Mixing
from weft.patterns.gossip.pattern import Gossip
from weft.patterns.gossip.peer import Peer
from weft.patterns.gossip.worker import make_replica
from weft.resilience.scoreboard import Scoreboard, Scores, none_to_nan
from weft.resilience.state_broadcast import broadcast_state


class PeerStatus(msgspec.Struct, frozen=True):
    """What each peer shares when a new group forms.

    Attributes:
        since: The step at which its previous group formed, or None if it has not trained.
        parted_at: See ``GroupTraining``.
        metrics: Those of its last global average.
    """

    step: int = NO_MODEL
    since: int | None = None
    parted_at: dict[int, int] = {}
    meta: dict[str, Any] = {}
    layout: dict[str, str] = {}
    metrics: dict[str, float | None] = {}


class SyncPlan:
    """The decision of which ranks of a new group copy whose state. All ranks derive it from the same statuses.

    Attributes:
        is_last: Whether the group only passes on the run's last model.
        step: The step of the most advanced peer.
        source: The rank whose state is copied.
        parted_at: See ``GroupTraining``.
        new: The ranks that have no model.
        copying: The ranks that copy the state of ``source``.
    """

    def __init__(self, grouping: Grouping, statuses: Sequence[PeerStatus]) -> None:
        members = grouping.members
        steps = [status.step for status in statuses]
        self.statuses = statuses
        self.is_last = grouping.source is not None
        self.step = max(steps)
        self.source = steps.index(self.step) if grouping.source is None else members.index(grouping.source)
        self.parted_at = statuses[self.source].parted_at if self.is_last else latest_partings(statuses)

        # New peers copy the state, and so do those that return behind it. All peers do if it is the run's last one.
        ranks = range(len(statuses))
        self.new = [rank for rank in ranks if steps[rank] == NO_MODEL]
        behind = [rank for rank in ranks if steps[rank] < self.step and members[rank] in self.parted_at]
        self.copying = set(ranks if self.is_last else self.new + behind) - {self.source}


class GroupTraining:
    """Trains one peer's replica, and rebuilds it for each new group.

    Attributes:
        has_folder: Whether this peer's machine saves checkpoints.
        parted_at: For each peer that once took part and is missing now, the step at which it dropped out.
    """

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self.has_folder = not ctx.elastic.is_on_standby
        self.parted_at: dict[int, int] = {}
        self._peer: Peer | None = None
        self._since: int | None = None
        self._untrained: Peer | None = None
        if ctx.elastic.is_joiner:  # load the data first, so that delays and errors do not affect the others
            self._untrained = make_solo_replica(replace(ctx, rank=0, resume=None))

    @property
    def step(self) -> int:
        if self._peer is not None:
            return self._peer.step
        if self.ctx.elastic.is_late:
            return NO_MODEL
        return self.ctx.resume.step if self.ctx.resume else 0

    def train(
        self, link: Link, grouping: Grouping, stop_requested: Callable[[], bool], pauses: bool
    ) -> Iterator[SafePoint]:
        """Train until the run ends or the link fails. With ``pauses``, a safe point precedes the first step."""
        ctx = replace(
            self.ctx,
            pattern=cast(Gossip, self.ctx.pattern).among(link.world),
            config=msgspec.structs.replace(self.ctx.config, workers=link.world),
            link=link,
            rank=link.rank,
            world=link.world,
            stop_requested=stop_requested,
        )
        replica, exchange = self._sync_with_group(ctx, grouping) if grouping.number else set_up(ctx)
        peer = cast(Peer, replica)
        peer.members = grouping.members
        peer.lead_rank = grouping.lead_rank(self.ctx.rank)
        peer.has_folder = self.has_folder
        self._peer = peer
        self._since = peer.step
        self._untrained = None
        if pauses:
            ctx = replace(ctx, pause_at=peer.step)
        return run(ctx, peer, exchange)

    def _sync_with_group(self, ctx: Context, grouping: Grouping) -> tuple[Peer, Mixing]:
        """Set up training from the weighted mean of the group's models, at the step of the most advanced peer."""
        link = ctx.link
        members = grouping.members
        is_last = grouping.source is not None
        previous = self._peer
        if previous is None and not ctx.elastic.is_late:  # the membership changed before training began
            previous = make_solo_replica(ctx)
        if previous is not None and not is_last:
            previous.restore_local_model()

        # Continue from the step of the most advanced peer.
        status = PeerStatus() if previous is None else self._status_of(previous, members)
        gathered = all_gather_object(link, msgspec.to_builtins(status))
        statuses = msgspec.convert(gathered, list[PeerStatus], str_keys=True)
        plan = SyncPlan(grouping, statuses)
        peer, mixing = self._rebuild(ctx, previous, plan)
        agree_on_scores(link, ctx.scoreboard, peer.schedule, [grouping.lead_rank(member) for member in members])
        if not grouping.saves_jointly:
            mixing.writers = ()
            peer.hooks.saves_per_worker = False
            peer.attributes.saves_per_worker = False

        # Average the models. The last one is not averaged again, because that would round it.
        if is_last:
            ctx.scoreboard.reconsider(plan.step)
            peer.local_model = peer.mixed()
            peer.global_metrics = none_to_nan(statuses[plan.source].metrics)
        else:
            mixing.replace_with_mean(mean_weights(statuses, members, plan.source)[link.rank])
        self.parted_at = {member: at for member, at in plan.parted_at.items() if member not in members}

        if grouping.leads(self.ctx.rank):
            ctx.emit(
                "view",
                lead=self.ctx.rank,
                members=sorted(members),
                new=sorted(members[rank] for rank in plan.new),
                is_last=is_last,
            )
        if ctx.rank in plan.new and not ctx.elastic.is_joiner:
            ctx.emit("back")
        return peer, mixing

    def _rebuild(self, ctx: Context, previous: Peer | None, plan: SyncPlan) -> tuple[Peer, Mixing]:
        """Rebuild the replica for the new group, as if resuming from a checkpoint of ``plan.step``."""
        link = ctx.link
        source_status = plan.statuses[plan.source]

        # Send the state to the ranks that need it.
        local_state = previous.training_state.local() if previous is not None else None
        state = local_state
        if plan.copying:
            state = broadcast_state(link, plan.source, None if link.rank in plan.copying else state)
        assert state is not None
        if local_state is not None and not plan.is_last:
            state["model"] = local_state["model"]  # for the mean
        if self._untrained is not None:
            check_layout(layout_of(self._untrained), source_status.layout)

        # Resume from it, with the datasets that are already loaded.
        loaded = previous or self._untrained
        data = None
        if loaded is not None:
            data = loaded.data.dataset, loaded.validation.dataset
        resume = Resume(
            step=plan.step,
            world=link.world,
            parts={COMMON_PART: {**state, "exchange": {}}},
            meta=source_status.meta | {"step": plan.step},
        )
        if not plan.is_last:
            cast(Gossip, ctx.pattern).check_group(ctx.config)
        replica, exchange = set_up(replace(ctx, resume=resume, data=data))
        if replica.schedule is not None and link.rank not in plan.copying:
            for _ in range(plan.statuses[link.rank].step, plan.step):
                replica.schedule.step()
        return cast(Peer, replica), cast(Mixing, exchange)

    def _status_of(self, peer: Peer, members: Sequence[int]) -> PeerStatus:
        missing = {*(peer.members or range(self.ctx.world))} - {*members}
        return PeerStatus(
            step=peer.step,
            since=self._since,
            parted_at=self.parted_at | dict.fromkeys(missing, peer.step),
            meta=peer.meta(),
            layout=layout_of(peer),
            metrics=dict(peer.global_metrics),
        )


def latest_partings(statuses: Sequence[PeerStatus]) -> dict[int, int]:
    return dict(sorted(item for status in statuses for item in status.parted_at.items()))


def mean_weights(statuses: Sequence[PeerStatus], members: Sequence[int], source: int) -> list[float]:
    """Return each rank's weight in the new mean. If no peer has trained yet, all take the model of rank ``source``."""
    parted_at = latest_partings(statuses)
    trained = [member for member, status in zip(members, statuses, strict=True) if status.since is not None]
    splits = [parted_at[member] for member in trained if member in parted_at]
    weights = [0] * len(statuses)
    for rank, status in enumerate(statuses):
        if status.since is not None:
            weights[rank] = 1 + max(0, status.step - max(splits, default=status.since))
    if not trained:
        weights[source] = 1
    total = sum(weights)
    return [weight / total for weight in weights]


def agree_on_scores(link: Link, board: Scoreboard, schedule: Any, lead_ranks: Sequence[int]) -> None:
    """Synchronize the latest validation scores across peers, and the scheduler if it depends on a metric.

    Only peers with the same entry in ``lead_ranks`` share a run folder, and so a best checkpoint.
    """
    if not board.every:
        return
    gathered = msgspec.convert(all_gather_object(link, board.scores), list[Scores])
    newest_first = sorted(range(link.world), key=lambda rank: -gathered[rank].step)
    local = next(rank for rank in newest_first if lead_ranks[rank] == lead_ranks[link.rank])
    board.scores = msgspec.structs.replace(gathered[newest_first[0]], best=gathered[local].best)
    if isinstance(schedule, MetricSchedule):
        steps = all_gather_object(link, schedule.evaluated_at)
        newest = steps.index(max(steps))
        state = schedule.state_dict() if link.rank == newest else None
        schedule.load_state_dict(broadcast_state(link, newest, state))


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
