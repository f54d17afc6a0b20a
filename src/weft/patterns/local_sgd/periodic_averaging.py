"""The averaging round of local SGD: average the parameter deltas of all ranks, then step the outer optimizer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import nn

from weft.codecs.spec import NONE
from weft.comm.link import Link, SoloLink
from weft.config import COMMON_PART, part_of
from weft.patterns.aspects import OUTER_MOMENTUM, round_header_numel
from weft.patterns.training.compressed_buffers import STATE, make_buffers
from weft.patterns.training.exchange import PeriodicExchange, WorkerModel, request_flags
from weft.patterns.training.flat_buffers import FlatBuffers, flat_buffer
from weft.patterns.training.gradient_all_reduce import (
    GradientAllReduce,
    RunningBuffers,
    sync_late_buffers,
    zero_weight_error,
)
from weft.patterns.training.optimizers.optimizer_state import load_optimizer_state_by_name
from weft.patterns.update import Update, multiply

if TYPE_CHECKING:
    from weft.patterns.context import Resume
    from weft.patterns.training.optimizers.outer_optimizer import Outer


class PeriodicAveraging(PeriodicExchange):
    """The exchange of local SGD, which periodically averages the parameters of all workers.

    ``flush`` runs an extra averaging round and starts a new period, so a checkpoint never falls in the middle of one.

    Args:
        every: The number of steps between averaging rounds, or "epoch".
        start: The number of initial steps in which all workers all-reduce their gradients.
        island: The link to the ranks that all-reduce gradients with this one at every step, or None if it trains alone.
        island_size: The number of ranks per island.
    """

    is_global = True

    def __init__(
        self,
        replica: WorkerModel,
        every: int | Literal["epoch"],
        outer: Outer,
        start: int = 0,
        island: Link | None = None,
        island_size: int = 1,
        compress: str = NONE,
    ) -> None:
        ctx = replica.ctx
        self.outer = outer
        self.replica = replica
        self.link = replica.link
        self.every = every
        self.start = start

        # Gradients are averaged over all ranks until step `start`, and then only within the island.
        first = ctx.rank - ctx.rank % island_size
        self.inner = GradientAllReduce(
            replica,
            link=island or SoloLink(),
            ranks=range(first, first + island_size),
        )
        self.island_size = island_size
        stride = island_size if compress == NONE else 1  # with a codec, every rank has error feedback to save
        self.writers = range(0, ctx.world, stride)
        self.is_local = replica.step >= start
        if not self.is_local:
            self.warmup = GradientAllReduce(replica, self.link)

        # `anchor` holds the parameters as of the last round, and `delta` how far this rank has moved from them.
        with torch.no_grad():
            self.delta = make_buffers(replica.params, self.link, compress, seed=replica.seed)
            self.anchor = FlatBuffers(replica.params, SoloLink(), first=self.delta.first)
        self.outer_params = [nn.Parameter(flat) for flat in self.anchor.buffers]
        self.optimizer = torch.optim.SGD(
            self.outer_params,
            lr=outer.lr,
            momentum=outer.momentum,
            nesterov=outer.nesterov,
        )

        # Each rank fills in its own row of the header, so the all-reduce gives every rank all rows.
        self.header = flat_buffer(
            self.link,
            numel=round_header_numel(ctx.world),
            dtype=torch.float64,
            device=ctx.device,
        )
        self.rows = self.header.view(ctx.world, 3)
        self.running = RunningBuffers(replica, self.link)
        self._start_period()

    def gradients(self, update: Update) -> Update:
        if self.finite_check is not None:
            self.finite_check.observe(update)
        if not self.is_local:
            update = self.warmup.gradients(update)
            self.stop = self.warmup.stop
            self.snapshot = self.warmup.snapshot
            return update
        self.weight += update.weight
        self.global_examples += self.replica.report.examples
        return self.inner.gradients(update)

    def after_step(self, step: int) -> None:
        if not self.is_local:
            if step >= self.start:
                self.is_local = True
                self._start_period()
            return
        self.local_steps += 1
        if self.every == "epoch":
            period_ended = self.replica.epoch_ended
        else:
            period_ended = self.local_steps >= self.every
        if period_ended:
            self.sync()

    def is_due(self, step: int) -> bool:
        return self.local_steps + 1 == self.every

    def average(self) -> None:
        self.flush()

    def flush(self) -> None:
        if self.local_steps:
            self.sync()

    @torch.no_grad()
    def sync(self) -> None:
        """Run one averaging round. All ranks call this together."""
        replica = self.replica
        link = self.link

        # delta = (anchor - parameters) * this rank's fraction of the examples
        scale = self.weight / self.global_examples
        deltas = list(self.delta.views.values())
        self.delta.copy_from(self.anchor.views)
        torch._foreach_sub_(deltas, list(replica.params.values()))
        multiply(deltas, scale)

        # Sum the deltas, the running buffers and the header in one all-reduce.
        if self.running.count != len(replica.running):
            self.running = RunningBuffers(replica, link)
        row = [
            self.weight,
            request_flags(replica.ctx),
            len(replica.late_buffers),
        ]
        self.header.zero_()
        self.rows[link.rank] = self.header.new_tensor(row)
        staged = self.running.stage(scale)
        self.delta.all_reduce(link, [*staged, self.header], replica.step)
        weights, flags, late_buffers = self.rows.T.tolist()
        self.agree(flags)

        # Normalize by the total weight, which is known only now.
        total = sum(weights)
        if total <= 0:
            raise zero_weight_error(total, f"in {self.local_steps} steps")
        correction = self.global_examples / total  # 1 unless the task defines its own batch weights
        multiply(self.delta.buffers, correction)
        self.running.finish(correction)
        if any(late_buffers):
            names = sync_late_buffers(replica, link)
            RunningBuffers(replica, link, only=names).all_reduce(scale, correction)

        # Step the anchor with the mean delta as its gradient, and continue from there.
        for param, delta in zip(self.outer_params, self.delta.buffers, strict=True):
            param.grad = delta
        self.optimizer.step()
        self.anchor.copy_to(replica.params)
        self._reset_counters()

    @torch.no_grad()
    def rebase(self) -> None:
        self.anchor.copy_from(self.replica.params)

    @torch.no_grad()
    def average_anchors(self) -> None:
        self.link.all_reduce(self.anchor.buffers)
        torch._foreach_div_(self.anchor.buffers, self.link.world)

    def _start_period(self) -> None:
        """Start a new period from the current parameters, which are the same on all ranks."""
        self.rebase()
        self.replica.averaged_over = self.island_size if self.is_local else self.link.world
        self._reset_counters()

    def _reset_counters(self) -> None:
        self.local_steps = 0
        self.weight = 0.0
        self.global_examples = 0

    # Checkpoint state

    def state(self) -> dict[str, Any]:
        flats = [self.optimizer.state[flat].get("momentum_buffer") for flat in self.outer_params]
        state: dict[str, Any] = {OUTER_MOMENTUM: {}}
        if all(flat is not None for flat in flats):
            state[OUTER_MOMENTUM] = self.anchor.by_name(flats)
        codec_state = self.delta.state()
        if codec_state:
            state[STATE] = codec_state
        return state

    def own_state(self) -> dict[str, Any]:
        return self.replica.own_state() | {STATE: self.delta.own_state()}

    def load(self, resume: Resume) -> None:
        """Restore the outer momentum, the codec state and the local optimizer's state from a checkpoint.

        If the checkpoint has no optimizer state for this worker or its island, the local optimizer keeps the state that
        all workers loaded with the model.
        """
        saved = resume.parts[COMMON_PART]["exchange"].get(OUTER_MOMENTUM)
        if saved and self.outer.momentum:
            momentum = FlatBuffers(self.replica.params, SoloLink(), first=self.anchor.first)
            momentum.load_views(saved)
            for param, flat in zip(self.outer_params, momentum.buffers, strict=True):
                self.optimizer.state[param]["momentum_buffer"] = flat
        for writer in (self.link.rank, self.inner.ranks[0]):
            part = resume.parts.get(part_of(writer), {})
            if "optimizer" in part:
                load_optimizer_state_by_name(self.replica.optimizer, self.replica.params, part["optimizer"])
                break
        self.delta.load(resume)
        self._start_period()
