"""The averaging round of local SGD: average the parameter deltas of all ranks, then step the outer optimizer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import nn

from weft.codecs.spec import NONE
from weft.comm.link import Link, SoloLink
from weft.config import COMMON_PART, part_of
from weft.patterns.aspects import OUTER_MOMENTUM, round_header_numel
from weft.patterns.training.attributes.saved_attributes import ATTRIBUTES
from weft.patterns.training.compressed_buffers import STATE, make_buffers
from weft.patterns.training.exchange import PeriodicExchange, WorkerModel, request_flags
from weft.patterns.training.flat_buffers import FlatBuffers, flat_buffer
from weft.patterns.training.gradient_all_reduce import (
    GradientAllReduce,
    RunningBuffers,
    sync_late_buffers,
    zero_weight_error,
)
from weft.patterns.training.optimizers.optimizer_state import load_optimizer_state_by_name, optimizer_state_by_name
from weft.patterns.update import Update

if TYPE_CHECKING:
    from weft.patterns.context import Resume
    from weft.patterns.training.optimizers.outer_optimizer import Outer

WEIGHT, STOP, LATE = range(3)


class PeriodicAveraging(PeriodicExchange):
    """The exchange of local SGD, which periodically averages the parameters of all workers.

    ``flush`` runs an extra averaging round and starts a new period, so a checkpoint never falls in the middle of one.

    Args:
        every: The number of steps between averaging rounds, or "epoch".
        start: The number of initial steps in which all workers all-reduce their gradients.
        island: The link to the ranks that all-reduce gradients with this one at every step, or None if it trains alone.
        size: The number of ranks per island.
    """

    is_global = True

    def __init__(
        self,
        replica: WorkerModel,
        every: int | Literal["epoch"],
        outer: Outer,
        start: int,
        island: Link | None,
        size: int,
        compress: str = NONE,
    ) -> None:
        ctx, self.outer = replica.ctx, outer
        self.replica, self.link, self.every, self.start = replica, replica.link, every, start
        first = ctx.rank - ctx.rank % size
        self.inner = GradientAllReduce(replica, island or SoloLink(), range(first, first + size))
        self.size = size
        self.writers = range(0, ctx.world, size if compress == NONE else 1)
        self.apart = replica.step >= start
        self.together = None if self.apart else GradientAllReduce(replica, self.link)
        # `anchor` holds the parameters as of the last round, and `delta` how far this rank has moved from them.
        with torch.no_grad():
            self.delta = make_buffers(replica.params, self.link, compress, seed=replica.seed)
            self.anchor = FlatBuffers(replica.params, SoloLink(), first=self.delta.first)
        self.optimizer = torch.optim.SGD(
            [nn.Parameter(flat) for flat in self.anchor.buffers],
            lr=outer.lr,
            momentum=outer.momentum,
            nesterov=outer.nesterov,
        )
        self.tail = flat_buffer(self.link, round_header_numel(ctx.world), torch.float64, ctx.device)
        self.rows = self.tail.view(ctx.world, 3)
        self.running = RunningBuffers(replica, self.link)
        self._start_period()

    def gradients(self, update: Update) -> Update:
        if self.together is not None and not self.apart:
            update = self.together.gradients(update)
            self.stop, self.snapshot = self.together.stop, self.together.snapshot
            return update
        self.weight += update.weight
        self.expected += self.replica.report.examples
        return self.inner.gradients(update)

    def parameters(self, step: int) -> None:
        if not self.apart:
            if step >= self.start:
                self.apart = True
                self._start_period()
            return
        self.since += 1
        if self.replica.epoch_ended if self.every == "epoch" else self.since >= self.every:
            self.meet()

    def is_due(self, step: int) -> bool:
        return self.since + 1 == self.every

    def average(self) -> None:
        self.flush()

    def flush(self) -> None:
        if self.since:
            self.meet()

    @torch.no_grad()
    def meet(self) -> None:
        replica, deltas = self.replica, list(self.delta.views.values())
        params: list[torch.Tensor] = list(replica.params.values())
        anchors = list(self.anchor.views.values())
        torch._foreach_copy_(deltas, anchors)
        torch._foreach_sub_(deltas, params)
        scale = self.weight / self.expected
        if scale != 1.0:
            torch._foreach_mul_(deltas, scale)
        if self.running.number != len(replica.running):
            self.running = RunningBuffers(replica, self.link)
        self.tail.zero_()
        self.rows[self.link.rank, WEIGHT] = self.weight
        self.rows[self.link.rank, STOP] = request_flags(replica.ctx)
        self.rows[self.link.rank, LATE] = float(len(replica.late_buffers))
        self.delta.all_reduce(self.link, [*self.running.stage(scale), self.tail], replica.step)
        weights, stops, late_buffers = self.rows.T.tolist()
        self.agree(stops)
        if sum(weights) <= 0:
            raise zero_weight_error(sum(weights), f"in {self.since} steps")
        correction = self.expected / sum(weights)  # 1 unless the task defines its own batch weights
        if correction != 1.0:
            torch._foreach_mul_(self.delta.buffers, correction)
        self.running.take(correction)
        if any(late_buffers):
            self._join_late_buffers(scale, correction)
        for flat, delta in zip(self.optimizer.param_groups[0]["params"], self.delta.buffers, strict=True):
            flat.grad = delta
        self.optimizer.step()
        torch._foreach_copy_(params, anchors)
        self._reset_counters()

    def _join_late_buffers(self, scale: float, correction: float) -> None:
        late = RunningBuffers(self.replica, self.link, only=sync_late_buffers(self.replica, self.link))
        if staged := late.stage(scale):
            self.link.all_reduce(staged)
        late.take(correction)

    @torch.no_grad()
    def rebase(self) -> None:
        torch._foreach_copy_(list(self.anchor.views.values()), list(self.replica.params.values()))

    @torch.no_grad()
    def average_anchors(self) -> None:
        self.link.all_reduce(self.anchor.buffers)
        torch._foreach_div_(self.anchor.buffers, self.link.world)

    def _start_period(self) -> None:
        """Start a new period from the current parameters, which are the same on all ranks."""
        self.rebase()
        self.replica.averaged_over = self.size if self.apart else self.link.world
        self._reset_counters()

    def _reset_counters(self) -> None:
        self.since, self.weight, self.expected = 0, 0.0, 0

    # Checkpoint state

    def state(self) -> dict[str, Any]:
        flats = [self.optimizer.state[flat].get("momentum_buffer") for flat in self.optimizer.param_groups[0]["params"]]
        met = all(flat is not None for flat in flats)
        kept = self.delta.state()
        return {OUTER_MOMENTUM: self.anchor.by_name(flats) if met else {}} | ({STATE: kept} if kept else {})

    def own_state(self) -> dict[str, Any]:
        own: dict[str, Any] = {
            "optimizer": optimizer_state_by_name(self.replica.optimizer, self.replica.params),
            ATTRIBUTES: self.replica.attributes.state() if self.replica.attributes is not None else None,
        }
        return own | {STATE: self.delta.own_state()}

    def load(self, resume: Resume) -> None:
        """Restore the outer momentum, the codec state and the local optimizer's state from a checkpoint.

        If the checkpoint has no optimizer state for this worker or its island, the local optimizer keeps the state that
        all workers loaded with the model.
        """
        if (momentum := resume.parts[COMMON_PART]["exchange"].get(OUTER_MOMENTUM)) and self.outer.momentum:
            flats = [torch.zeros_like(flat) for flat in self.anchor.buffers]
            for name, view in self.anchor.by_name(flats).items():
                view.copy_(momentum[name])
            for param, flat in zip(self.optimizer.param_groups[0]["params"], flats, strict=True):
                self.optimizer.state[param]["momentum_buffer"] = flat
        writers = (part_of(rank) for rank in (self.link.rank, self.inner.ranks[0]))
        states = (
            resume.parts[writer]["optimizer"] for writer in writers if "optimizer" in resume.parts.get(writer, {})
        )
        if (own := next(states, None)) is not None:
            load_optimizer_state_by_name(self.replica.optimizer, self.replica.params, own)
        self.delta.load(resume)
        self._start_period()
