"""The averaging round of local SGD: average the parameter deltas of all ranks, then step the outer optimizer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from weft.comm.float16 import widened
from weft.comm.link import SoloLink
from weft.config import COMMON_PART, part_of
from weft.engine.aspects import LOCAL, OUTER_MOMENTUM
from weft.engine.checks.finite_values import FiniteCheck
from weft.engine.gradients.flat_buffers import FlatBuffers
from weft.engine.optimizers.optimizer_state import load_optimizer_state_by_name
from weft.engine.step.exchange import PeriodicExchange, WorkerModel, request_flags
from weft.engine.training.compressed_buffers import STATE
from weft.engine.training.gradient_all_reduce import (
    GradientAllReduce,
    RunningBuffers,
    sync_late_buffers,
)
from weft.engine.update import Update
from weft.patterns.local_sgd.costs import ISLAND
from weft.patterns.local_sgd.fragment import Fragment
from weft.patterns.local_sgd.pattern import LocalSGD
from weft.resilience.checkpoint import materialize

if TYPE_CHECKING:
    from weft.engine.context import Resume


class PeriodicAveraging(PeriodicExchange):
    """The exchange of local SGD, which periodically averages the parameters of all workers.

    ``flush`` runs an extra averaging round and starts a new period, so a checkpoint never falls in the middle of one.
    """

    is_global = True

    def __init__(self, replica: WorkerModel, pattern: LocalSGD, finite_check: FiniteCheck | None = None) -> None:
        ctx = replica.ctx
        assert pattern.every != "auto"
        self.outer = outer = pattern.outer
        self.replica = replica
        self.finite_check = finite_check
        self.every = pattern.every
        self.start = pattern.local_start_step(ctx.facts)
        self.island_size = island_size = pattern.island

        # Gradients are averaged over all ranks until step `start`, and then only within the island.
        first = ctx.rank - ctx.rank % island_size
        self._connect(range(first, first + island_size))
        self.writers = [rank for rank in range(ctx.world) if pattern.recovery.writer_for(rank) == rank]
        self.is_local = replica.step >= self.start
        if not self.is_local:
            self.warmup = GradientAllReduce(replica, self.link)

        self.fragments = self._make_fragments(pattern.compress)
        self.optimizer = torch.optim.SGD(
            [param for fragment in self.fragments for param in fragment.outer_params],
            lr=outer.lr,
            momentum=outer.momentum,
            nesterov=outer.nesterov,
        )
        self.running = RunningBuffers(replica, self.link)
        self._start_period()

    def _connect(self, island: range) -> None:
        """Set the exchange among the ranks of ``island``, the link for rounds, and the tensors that rounds average."""
        replica = self.replica
        self.inner = GradientAllReduce(replica, replica.ctx.groups.get(ISLAND) or SoloLink(), island)
        self.link = replica.link
        self.params = replica.params

    def _step_weight(self, own: float) -> float:
        """Return what this step adds to this rank's weight in a round, given the weight of its local batch."""
        return own

    def _request_flags(self) -> float:
        return request_flags(self.replica.ctx)

    def _make_fragments(self, compress: str) -> list[Fragment]:
        return [Fragment(self.params, self.link, compress, self.replica.seed, self.replica.ctx)]

    def gradients(self, update: Update) -> Update:
        if self.finite_check is not None:
            self.finite_check.observe(update.tensors())
        if not self.is_local:
            update = self.warmup.gradients(update)
            self.stop = self.warmup.stop
            self.snapshot = self.warmup.snapshot
            return update
        mean = self.inner.gradients(update)
        for fragment in self.fragments:
            fragment.weight += self._step_weight(update.weight)
            fragment.global_examples += self.replica.report.examples
        return mean

    def after_step(self, step: int) -> None:
        if not self.is_local:
            if step >= self.start:
                self.is_local = True
                self.warmup.close()
                self._start_period()
            return
        self.local_steps += 1
        self._after_local_step(step)

    def _after_local_step(self, step: int) -> None:
        if self.every == "epoch":
            period_ended = self.replica.epoch_ended
        else:
            period_ended = self.local_steps >= self.every
        if period_ended:
            self.sync()

    def is_due(self, step: int) -> bool:
        return self.local_steps + 1 == self.every

    @property
    def is_averaged(self) -> bool:
        return not self.local_steps

    def average(self) -> None:
        if self.local_steps:
            self.sync()

    def flush(self) -> None:
        self.average()

    @torch.no_grad()
    def sync(self) -> None:
        """Run one averaging round. All ranks call this together."""
        replica = self.replica
        link = self.link
        (fragment,) = self.fragments

        # Sum the deltas, the running buffers and the header in one all-reduce.
        if self.running.count != len(replica.running):
            self.running = RunningBuffers(replica, link)
        scale = fragment.stage(self._request_flags(), len(replica.late_buffers))
        correction = fragment.all_reduce(replica.step, self.running.stage(scale))
        _, flags, late_buffers = fragment.rows.T.tolist()
        self.agree(flags)
        self.running.finish(correction)
        if any(late_buffers):
            names = sync_late_buffers(replica, link)
            RunningBuffers(replica, link, only=names).all_reduce(scale, correction)

        # Take the outer step, and continue from its result.
        fragment.step(self.optimizer)
        fragment.anchor.copy_to(self.params)
        self.local_steps = 0

    @torch.no_grad()
    def rebase(self) -> None:
        for fragment in self.fragments:
            fragment.anchor.copy_from(fragment.params)

    @torch.no_grad()
    def average_anchors(self) -> None:
        anchors = [flat for fragment in self.fragments for flat in fragment.anchor.buffers]
        with widened(anchors) as sums:
            self.link.all_reduce(sums)
            torch._foreach_div_(sums, self.link.world)

    def _start_period(self) -> None:
        """Start a new period from the current parameters, which are the same on all ranks."""
        self.rebase()
        self.replica.averaged_over = self.island_size if self.is_local else self.link.world
        self.replica.averaging_link = self.inner.link if self.is_local else self.link
        self.local_steps = 0
        for fragment in self.fragments:
            fragment.weight = 0.0
            fragment.global_examples = 0

    # Checkpoint state

    def _outer_momentum(self) -> dict[str, torch.Tensor]:
        """Return the momentum by parameter name. A fragment has none before its first round."""
        momentum: dict[str, torch.Tensor] = {}
        for fragment in self.fragments:
            flats = [self.optimizer.state[flat].get("momentum_buffer") for flat in fragment.outer_params]
            if all(flat is not None for flat in flats):
                momentum |= fragment.anchor.by_name(flats)
        return momentum

    def state(self) -> dict[str, Any]:
        state: dict[str, Any] = {OUTER_MOMENTUM: self._outer_momentum()}
        codec_state = self.fragments[0].delta.state()
        if codec_state:
            state[STATE] = codec_state
        return state

    def own_state(self) -> dict[str, Any]:
        return self.replica.own_state() | {STATE: self.fragments[0].delta.own_state()}

    def load(self, resume: Resume) -> None:
        """Restore the outer momentum, the codec state and the local optimizer's state from a checkpoint.

        If the checkpoint has no optimizer state for this worker or its island, the local optimizer keeps the state that
        all workers loaded with the model.
        """
        saved = resume.parts[COMMON_PART]["exchange"].get(OUTER_MOMENTUM)
        if saved and self.outer.momentum:
            for fragment in self.fragments:
                momentum = FlatBuffers(fragment.params, SoloLink(), first=fragment.anchor.first)
                for name in momentum.views.keys() & saved:
                    self._read_momentum(name, saved[name], momentum.views[name])
                for param, flat in zip(fragment.outer_params, momentum.buffers, strict=True):
                    self.optimizer.state[param]["momentum_buffer"] = flat
        self._load_optimizer(resume)
        self._start_period()
        self._load_fragments(resume)

    def _read_momentum(self, name: str, saved: Any, out: torch.Tensor) -> None:
        out.copy_(saved)

    def _load_optimizer(self, resume: Resume) -> None:
        state = island_optimizer(resume, self.link.rank, self.island_size)
        if state is not None:
            load_optimizer_state_by_name(self.replica.optimizer, self.replica.params, state)

    def _local_state(self, resume: Resume) -> Any:
        return materialize(resume.parts.get(part_of(self.replica.ctx.rank), {}).get(LOCAL))

    def _load_fragments(self, resume: Resume) -> None:
        self.fragments[0].delta.load(resume)


def island_optimizer(resume: Resume, rank: int, island_size: int) -> Any:
    """Return the optimizer state that ``rank`` or the first rank of its island saved, or None."""
    for writer in (rank, rank - rank % island_size):
        part = resume.parts.get(part_of(writer), {})
        if "optimizer" in part:
            return part["optimizer"]
    return None
