"""Weighted averaging of gradients across ranks, normally in a single all-reduce per step.

The all-reduce carries the dense gradients, running buffers such as BatchNorm statistics, and a small float64 tensor
called the tail. For each parameter, the tail counts the ranks that have a gradient. It also has one row of step
statistics per rank (see ``NUM_COLUMNS``). Each rank fills in only its own row, so the sum gives every rank all rows.
The tail is always in host memory, so reading it does not wait for a GPU.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from weft.codecs.spec import NONE, parse
from weft.comm.complex_values import is_continuous
from weft.comm.float16 import sum_dtype
from weft.comm.link import Link, all_gather_object
from weft.config import COMMON_PART
from weft.engine.aspects import NUM_COLUMNS, tail_numel
from weft.engine.checks.finite_values import CODEC_ADVICE, GRADIENT_ADVICE, LOSS, MESSAGES, FiniteCheck
from weft.engine.gradients.flat_buffers import Buckets, FlatBuffers, flat_buffer, local_tensors
from weft.engine.model.running_buffers import fill_lowest
from weft.engine.step.exchange import Exchange, WorkerModel, request_flags
from weft.engine.training.compressed_buffers import (
    STATE,
    CompressedBuffers,
    check_momentum,
    extract_velocity,
    make_buffers,
    take_momentum,
)
from weft.engine.training.replica import Replica
from weft.engine.update import Dense, Entry, SparseEntry, Update, multiply
from weft.errors import TaskError

if TYPE_CHECKING:
    from weft.engine.checks.divergence import DivergenceCheck
    from weft.engine.checks.equal_replicas import ReplicaComparison
    from weft.engine.context import Resume


class RunningBuffers:
    """Synchronizes the buffers that a training step changes, such as BatchNorm statistics.

    Floating-point and complex buffers get the weighted mean over ranks, and integer buffers get the maximum.
    """

    def __init__(
        self, replica: WorkerModel, link: Link, elsewhere: Collection[str] = (), only: Collection[str] | None = None
    ) -> None:
        """Select the buffers to synchronize.

        Args:
            elsewhere: The buffers that another worker updates. This worker's copies do not contribute.
            only: If given, only the running buffers with these names are synchronized.
        """
        self.link = link
        synced = {n: b for n, b in replica.running.items() if only is None or n in only}
        self.count = len(synced)
        self.floats = [b for b in synced.values() if is_continuous(b.dtype)]
        self.integers = [b for b in synced.values() if not is_continuous(b.dtype)]
        self.elsewhere = [b for n, b in synced.items() if n in elsewhere]
        self.has_examples = True
        device = replica.ctx.device
        self.staged = [flat_buffer(link, b.numel(), sum_dtype(b), device).view(b.shape) for b in self.floats]

    def stage(self, scale: float) -> list[Tensor]:
        """Return the floating-point buffers multiplied by ``scale``, for the caller to include in its all-reduce.

        ``scale`` is this worker's weight in the mean. Call ``finish`` after the all-reduce.
        """
        for buffer in self.elsewhere:  # these values are stale, so they must not contribute
            if is_continuous(buffer.dtype):
                buffer.zero_()
            else:
                fill_lowest(buffer)
        self.has_examples = scale > 0
        if self.floats:
            torch._foreach_copy_(self.staged, self.floats)
            multiply(self.staged, scale)
        return self.staged

    def finish(self, correction: float) -> None:
        """Finish the synchronization after the all-reduce. All ranks must call this together.

        The reduced floating-point values are multiplied by ``correction`` and copied into the model's buffers. Integer
        buffers are reduced in a separate collective.
        """
        if self.integers:
            if not self.has_examples:  # its values are from an earlier step
                for buffer in self.integers:
                    fill_lowest(buffer)
            self.link.all_reduce_on_stream(self.integers, op="max")
        if self.floats:
            multiply(self.staged, correction)
            torch._foreach_copy_(self.floats, self.staged)

    def all_reduce(self, scale: float, correction: float) -> None:
        """Synchronize the buffers in a collective of their own. See ``stage`` and ``finish`` for the arguments."""
        if staged := self.stage(scale):
            self.link.all_reduce(staged)
        self.finish(correction)


def sync_late_buffers(replica: WorkerModel, link: Link) -> list[str]:
    """Start synchronizing the buffers that any worker has just written for the first time, and return their names.

    This is a collective, so all ranks must call it together.
    """
    names = sorted({name for announced in all_gather_object(link, list(replica.late_buffers)) for name in announced})
    add_running_buffers(replica, names)
    return names


def add_running_buffers(replica: WorkerModel, names: Collection[str]) -> None:
    """Add ``names`` to the synchronized buffers. All workers must pass the same names."""
    replica.buffers.follow(names)
    replica.late_buffers = ()
    synced = {*replica.running, *names}
    replica.running = {n: b for n, b in replica.model.named_buffers() if n in synced}


def zero_weight_error(weight: float, when: str) -> TaskError:
    return TaskError(
        f"The task's labels or its num_examples added up to {weight:g} over all workers {when}, but the total must be "
        "positive. Use a larger --batch, or remove the examples that have no labels from the training set."
    )


class StepChecks(NamedTuple):
    """The checks that a ``GradientAllReduce`` runs during training."""

    finite: FiniteCheck | None = None  # if the run replays bad steps
    divergence: DivergenceCheck | None = None  # if all ranks should make identical updates
    comparison: ReplicaComparison | None = None  # if all ranks should have the same model


NO_CHECKS = StepChecks()


class GradientAllReduce(Exchange):
    """An exchange that replaces each rank's gradients with their weighted mean over all ranks of ``link``.

    If ``link`` connects only some of the run's workers, ``ranks`` gives their global ranks for error messages.
    """

    buckets: Buckets = ()

    def __init__(
        self,
        replica: WorkerModel,
        link: Link,
        ranks: Sequence[int] | None = None,
        compress: str = NONE,
        checks: StepChecks = NO_CHECKS,
    ) -> None:
        self.replica = replica
        self.link = link
        self.ranks = ranks or range(link.world)
        self.position = {name: k for k, name in enumerate(replica.names)}
        self.flat: FlatBuffers | None = None
        self.compress = compress
        self.took_momentum = False
        self._gradient_hooks: list[RemovableHandle] = []
        self.finite_check = checks.finite
        self.divergence_check = checks.divergence
        self.comparison = checks.comparison
        #: Whether NCCL sums the gradients where they are, without the host waiting for it.
        self.is_on_stream = link.queue is not None and compress == NONE and isinstance(replica, Replica)
        replica.averaging_link = link
        if link.world == 1:
            return
        self.flat = self._make_buffers()
        if self.is_on_stream:
            self._gradient_hooks = self.flat.hold_gradients(replica.params)
        if isinstance(self.flat, CompressedBuffers) and isinstance(replica, Replica):
            self.flat.queue = self.flat.link.queue
        if replica.has_local_means:  # their sum may overflow in float16, so divide first, as DDP does
            self.flat.float16_divisor = link.world
        if compress != NONE:
            self.writers = range(link.world)
        self.tail = link.allocate(tail_numel(link.world, len(self.position)), torch.float64)
        self.rows = self.tail[: link.world * NUM_COLUMNS].view(link.world, NUM_COLUMNS)
        self.presence = self.tail[link.world * NUM_COLUMNS :]
        self.running = self._make_running()

    def _make_running(self, only: Collection[str] | None = None) -> RunningBuffers:
        return RunningBuffers(self.replica, self.link, only=only)

    def reduce_late_buffers(self, scale: float, correction: float) -> None:
        """Synchronize buffers that were first written in this step, using an extra all-reduce.

        From the next step on, these buffers are sent with the gradients.
        """
        late = self._make_running(sync_late_buffers(self.replica, self.link))
        late.all_reduce(scale, correction)

    def _make_buffers(self) -> FlatBuffers:
        replica = self.replica
        compress = self.compress
        dense = {n: p for n, p in replica.params.items() if n not in replica.sparse}
        momentum = take_momentum(replica) if compress != NONE and parse(compress).takes_momentum else None
        self.took_momentum = momentum is not None
        steps = replica.ctx.total_steps
        return make_buffers(
            dense,
            self.link,
            compress,
            seed=replica.seed,
            momentum=momentum,
            steps=steps,
            buckets=self.buckets,
        )

    def gradients(self, update: Update) -> Update:
        if self.finite_check is not None:
            self.finite_check.observe(self._local_values(update))
        return self._sum_over_ranks(update) if self.link.world > 1 else self._rescale_local(update)

    def _local_values(self, update: Update) -> list[Tensor]:
        """Return tensors that are all finite exactly if this rank's own gradients are."""
        return update.tensors()

    def compare_replicas(self, is_last: bool) -> None:
        if self.comparison is not None and self.comparison.is_due(is_last):
            self.flush()
            self.comparison.compare()

    def flush(self) -> None:
        if self.link.queue is not None:  # whatever reads the parameters next would wait without a timeout
            self.link.wait_for_gpu(torch.accelerator.current_stream().record_event())

    def close(self) -> None:
        for hook in self._gradient_hooks:
            hook.remove()

    def _rescale_local(self, update: Update) -> Update:
        """Validate and rescale the gradients of a group that has only one rank."""
        replica = self.replica
        self.agree([request_flags(replica.ctx)])
        if not update.weight and replica.ctx.world > 1:
            return update  # workers outside this group may still have examples
        self._check(replica.report.losses, [update.weight])
        factor = replica.divisor / update.weight / replica.scaler.scale
        if factor != 1.0:
            multiply(update.tensors(), factor)
        return update

    def _sum_over_ranks(self, update: Update) -> Update:
        """All-reduce the gradients together with each rank's weight, loss and requests, and return their mean."""
        assert self.flat is not None
        replica = self.replica
        if self.took_momentum:
            check_momentum(replica.optimizer)
        loss_scale = replica.scaler.scale
        if self.compress != NONE and loss_scale != 1.0:  # a codec's state outlives the current scale
            multiply(local_tensors(update.tensors()), 1 / loss_scale)
            loss_scale = 1.0
        self._fill_buffers(update)
        is_global = self.link.world == replica.ctx.world
        self._fill_tail(update, is_global)
        if self.running.count != len(replica.running):
            self.running = self._make_running()
        is_by_examples = replica.example_share is not None
        buffer_scale = (
            replica.local_weight / replica.divisor if replica.example_share is None else replica.example_share
        )
        staged = self.running.stage(buffer_scale)

        self._exchange([*staged, self.tail])

        weights, losses, flags, seconds, late_buffers, sums = self.rows.T.tolist()
        if self.divergence_check is not None:
            self.divergence_check.compare(sums)
        replica.report.losses = losses
        replica.report.weights = weights
        self._record_waiting(seconds)
        if is_global:
            replica.rebalance(seconds)
        self.agree(flags)
        if not sum(weights) and self.link.world < replica.ctx.world:
            return Update({}, 0.0, update.version)  # this island got no examples from a short batch
        self._check(losses, weights)
        correction = replica.divisor / sum(weights)  # 1 unless local batches or the task's counts are uneven
        buffer_correction = 1.0 if is_by_examples else correction
        self.running.finish(buffer_correction)
        if any(late_buffers):
            self.reduce_late_buffers(buffer_scale, buffer_correction)
        if replica.scaler.has_overflow:
            return Update({}, sum(weights), update.version)

        present = self.presence.tolist()
        if not all(present):
            self.flat.take_back(n for n, p in zip(self.position, present, strict=True) if not p)
        self.flat.scale_sums(correction / loss_scale)
        return self._combined(update, correction / loss_scale, present)

    def _fill_tail(self, update: Update, is_global: bool) -> None:
        """Write this rank's row of statistics, and mark the parameters for which it has gradients."""
        replica = self.replica
        self.tail.zero_()
        flags = request_flags(replica.ctx)
        # Islands announce new buffers in the global round instead.
        late = float(len(replica.late_buffers)) if is_global else 0.0
        row = (
            update.weight,
            replica.report.losses[0],
            flags,
            replica.seconds,
            late,
            self.divergence_check.own() if self.divergence_check else 0.0,
        )
        self.rows[self.link.rank] = torch.tensor(row, dtype=torch.float64)
        touched = self._touched(update)
        if len(touched) == len(self.position):
            self.presence.fill_(1.0)
        elif touched:
            self.presence[[self.position[n] for n in touched]] = 1.0

    def _record_waiting(self, seconds: list[float]) -> None:
        """Report how long this rank waited for the others, given each rank's busy time."""
        assert self.flat is not None
        replica = self.replica
        replica.report.skew_s = max(seconds) - seconds[self.link.rank]
        if self.is_on_stream or self.flat.queue is not None:  # the link does not see this time
            replica.report.exchange_s += max(0.0, (replica.timer.exchange_s or 0.0) - replica.report.skew_s)

    def _exchange(self, beside: list[Tensor]) -> None:
        """All-reduce the gradients and the extra tensors ``beside``. After an overflow, send only ``beside``."""
        assert self.flat is not None
        if self.replica.scaler.has_overflow:
            self.link.all_reduce_on_stream(beside)
        elif self.is_on_stream:
            self.link.all_reduce_on_stream([*self.flat.buffers, *beside])
        else:
            self.flat.all_reduce(self.link, beside, self.replica.step)

    def _fill_buffers(self, update: Update) -> None:
        """Copy the gradients into the flat buffers, with zeros for parameters that this rank did not use."""
        assert self.flat is not None
        source: list[Tensor] = []
        target: list[Tensor] = []
        for name, view in self.flat.views.items():
            if not self._to_copy(name):
                continue
            entry = update.entries.get(name)
            if entry is None:
                view.zero_()
                continue
            assert isinstance(entry, Dense)
            if entry.tensor is not view:
                source.append(entry.tensor)
                target.append(view)
        if target:
            torch._foreach_copy_(target, source)
        for name in filter(self._to_copy, self.flat.in_float16):
            self.flat.scale_float16(name, self.replica.float16_headroom)

    def _touched(self, update: Update) -> Collection[str]:
        """Return the names of the parameters for which this worker has a gradient."""
        return update.entries

    def _to_copy(self, name: str) -> bool:
        """Return True if the gradient of ``name`` is not yet in the flat buffers."""
        return True

    def _check(self, losses: list[float], weights: list[float]) -> None:
        """Raise TaskError if a loss is unexpectedly non-finite, or if the total weight is not positive."""
        if (math.isfinite(sum(losses)) or not self.replica.needs_finite_loss) and sum(weights) > 0:
            return
        if self.finite_check is not None:
            self.finite_check.verify()
        step = self.replica.step
        broken = self.replica.non_finite_parameters()
        if broken and step > 0:
            raise TaskError(
                f"The loss is {losses[0]} at step {step + 1}, because parameters were already non-finite before that "
                f"step, such as {broken[0]!r}. A gradient of step {step} was probably NaN or infinite. "
                f"{GRADIENT_ADVICE} {CODEC_ADVICE}"
            )
        for rank, loss in zip(self.ranks, losses, strict=True):
            if not math.isfinite(loss):
                raise TaskError(MESSAGES[LOSS].format(value=loss, where=f"rank {rank} at step {step + 1}"))
        if sum(weights) <= 0:
            raise zero_weight_error(sum(weights), f"at step {step + 1}")

    def _combined(self, update: Update, correction: float, presence: list[float]) -> Update:
        """Return the reduced dense gradients as an Update, together with the sparse ones, which are gathered here."""
        assert self.flat is not None
        entries: dict[str, Entry] = {}
        for name, present in zip(self.position, presence, strict=True):
            if not present:
                continue
            if name in self.flat.views:
                entries[name] = Dense(self.flat.views[name])
            else:
                rows = update.entries[name]
                assert isinstance(rows, SparseEntry)
                entries[name] = self._gather(name, rows, correction)
        return Update(entries, sum(self.replica.report.weights), update.version)

    def state(self) -> dict[str, Any]:
        return {STATE: state} if self.flat is not None and (state := self.flat.state()) else {}

    def own_state(self) -> dict[str, Any]:
        return {STATE: self.flat.own_state()} if self.flat is not None else {}

    def load(self, resume: Resume) -> None:
        if self.flat is None:
            return
        self.flat.load(resume)
        compressed = STATE in resume.parts[COMMON_PART]["exchange"]
        if isinstance(self.flat, CompressedBuffers) and self.flat.momentum is not None and not compressed:
            self.flat.begin_with(*extract_velocity(self.replica, self.flat.momentum))

    def _gather(self, name: str, rows: SparseEntry, correction: float) -> SparseEntry:
        if self.replica.has_local_means and rows.values.dtype == torch.float16:
            # Divide first. In ``rows``, this worker's duplicate indices have already been added.
            if (local_gradient := self.replica.params[name].grad) is not None:
                values = local_gradient._values() * (self.replica.float16_headroom / self.link.world)
                rows = SparseEntry(local_gradient._indices()[0], values, rows.shape)
            correction *= self.link.world
        indices: Tensor = torch.cat(self.link.all_gather(rows.indices))
        values = torch.cat(self.link.all_gather(rows.values)) * correction
        synced = torch.sparse_coo_tensor(indices[None], values, rows.shape, check_invariants=False).coalesce()
        return SparseEntry(synced.indices()[0], synced.values(), rows.shape)
