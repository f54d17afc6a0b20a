"""Gradient averaging across the data-parallel replicas of a split model."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from weft.comm.link import Link, SoloLink, all_gather_object
from weft.comm.torch_distributed.stream_queue import bounded_groups
from weft.config import COMMON_PART, part_of
from weft.engine.gradients.collected_gradients import dense
from weft.engine.gradients.flat_buffers import FlatBuffers
from weft.engine.training.compressed_buffers import STATE, CompressedBuffers, make_buffers
from weft.engine.training.gradient_all_reduce import NO_CHECKS, GradientAllReduce, RunningBuffers, StepChecks
from weft.engine.update import ClipNorm, Dense, SparseEntry, Update, multiply
from weft.errors import Mismatch
from weft.patterns.model_parallel.dtensors import full_tensor, local, placed_like
from weft.patterns.model_parallel.layout import PIPELINE, SHARDED, TENSOR
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.replica.optimizer_step import gradient_norm
from weft.patterns.model_parallel.replica.replica import SplitReplica
from weft.patterns.model_parallel.sharding.hints import explain_errors
from weft.resilience.checkpoint import materialize
from weft.utils.manual_pages import with_page

if TYPE_CHECKING:
    from weft.engine.context import Resume


class GroupedBuffers(FlatBuffers):
    """The buffers of several groups of parameters, each of which is summed over a link of its own."""

    def __init__(self, by_link: Mapping[Link, FlatBuffers]) -> None:
        super().__init__({}, SoloLink())
        self.by_link = by_link
        for link, flat in by_link.items():
            self.views |= flat.views
            self.sums += flat.sums
            if isinstance(flat, CompressedBuffers):
                self.queue = flat.queue = link.queue

    def take_back(self, names: Iterable[str]) -> None:
        skipped = list(names)
        for flat in self.by_link.values():
            flat.take_back(skipped)

    def by_key(self) -> dict[str, FlatBuffers]:
        """Return each group's buffers by the key of their state in a checkpoint."""
        return {f"{STATE}-{k}" if k else STATE: flat for k, flat in enumerate(self.by_link.values())}


class SplitMean(GradientAllReduce):
    """Averages the gradient of each shard across its replicas (``MeshPosition.replicas_of``), once per step.

    It also all-reduces the losses, example counts and stop flags across all workers. Gradients within a replica need no
    exchange here, because the backward pass has already summed them. Under HSDP, it has summed the replicas too.

    To involve only the workers ``ranks``, pass the ``position`` on a mesh that consists of them.
    """

    replica: SplitReplica
    flat: GroupedBuffers | None

    def __init__(
        self,
        replica: SplitReplica,
        position: MeshPosition,
        ranks: Sequence[int] | None = None,
        checks: StepChecks = NO_CHECKS,
    ) -> None:
        self.mesh_position = position
        #: The parameters whose gradients are summed over each link. The links have the same order on all workers.
        self.summed_over: dict[Link, set[str]] = {}
        for name in (name for name in replica.names if name not in replica.sparse):
            self.summed_over.setdefault(position.replicas_of(name), set()).add(name)
        self.sums_in_place = replica.split.sums_in_place(position.link.transport)
        super().__init__(replica, position.link, ranks, compress=replica.split.codec, checks=checks)

    def _make_buffers(self) -> GroupedBuffers:
        return GroupedBuffers({link: self._buffers_for(link, names) for link, names in self.summed_over.items()})

    def _buffers_for(self, link: Link, names: Collection[str]) -> FlatBuffers:
        replica = self.replica
        held = {}
        if link.world > 1 and not self.sums_in_place:
            held = {n: local(p.detach()) for n, p in replica.params.items() if n in names}
        uncompressed = replica.split.duplicated_params
        steps = replica.ctx.total_steps
        return make_buffers(
            cast(Any, held),
            link,
            self.compress,
            seed=replica.seed,
            steps=steps,
            whole=uncompressed,
        )

    def _make_running(self, only: Collection[str] | None = None) -> RunningBuffers:
        """Create the object that synchronizes running buffers, such as BatchNorm statistics.

        If several workers share a local batch, only one of them contributes each buffer.
        """
        replica = self.replica
        position = self.replica.mesh_position
        is_first = position.place[TENSOR] == 0
        contributed = {n for n in replica.running if is_first and position.holders(n)[0] == position.pipeline_rank}
        return RunningBuffers(replica, self.link, replica.running.keys() - contributed, only)

    def _rescale_local(self, update: Update) -> Update:
        replica = self.replica
        if not replica.layout.offloads:
            return super()._rescale_local(update)
        super()._rescale_local(local_parts(update))
        touched = set(replica.touched(update))
        return self._for_optimizer({n: t for n, t in dense_tensors(update) if n in touched}, {}, update.version)

    def _fill_buffers(self, update: Update) -> None:
        super()._fill_buffers(local_parts(update))

    def _touched(self, update: Update) -> Collection[str]:
        return self.replica.touched(update)

    def _exchange(self, beside: list[Tensor]) -> None:
        assert self.flat is not None
        replica = self.replica
        layout = self.replica.mesh_position.layout
        # The terms of the workers that shard one replica cancel if their hashes are equal.
        factor = 1 if replica.mesh_position.place[SHARDED] else 1 - layout.sharded
        order = torch.tensor([factor * sum(axis.gather_order for axis in replica.axes)], dtype=torch.float64)
        with explain_errors(layout):
            self.link.all_reduce_on_stream([*beside, order])
            if order.item():
                raise Mismatch(f"They have gathered or reduced different blocks in step {replica.step + 1}.")
        for link, flat in self.flat.by_link.items():
            if flat.views and not replica.scaler.has_overflow:
                flat.all_reduce(link, [], replica.step)

    def _combined(self, update: Update, correction: float, presence: list[float]) -> Update:
        assert self.flat is not None
        replica = self.replica
        views = self.flat.views
        gradients: dict[str, Tensor] = {}
        tables: dict[str, SparseEntry] = {}
        for name, p in replica.params.items():
            if not presence[self.position[name]]:
                continue
            entry = update.entries.get(name)
            if isinstance(entry, SparseEntry):
                tables[name] = self._gather(name, entry, correction)
                continue
            local_gradient = entry.tensor if isinstance(entry, Dense) else placed_like(torch.zeros_like(local(p)), p)
            gradients[name] = placed_like(views[name], local_gradient) if name in views else local_gradient
        if self.sums_in_place:
            pending = [n for n in gradients if not self.mesh_position.is_summed_in_backward(n)]
            for link, names in self.summed_over.items():
                for bucket in bounded_groups([local(gradients[n]) for n in pending if n in names]):
                    link.all_reduce_on_stream(bucket)
        multiply([local(gradient) for n, gradient in gradients.items() if n not in views], correction)
        return self._for_optimizer(gradients, tables, update.version)

    def _for_optimizer(self, gradients: dict[str, Tensor], tables: dict[str, SparseEntry], version: int) -> Update:
        """Return the mean gradients in the form that the optimizer takes, and give clipping their global norm."""
        replica = self.replica
        for clip in replica.chain:
            if isinstance(clip, ClipNorm):
                clip.norm = gradient_norm(
                    gradients | {n: rows.values for n, rows in tables.items()}, self.mesh_position
                )
        are_plain = replica.optimizer_shards.are_plain
        entries = {n: Dense(local(gradient) if are_plain else gradient) for n, gradient in gradients.items()}
        return Update(cast(Any, entries | tables), sum(replica.report.weights), version)

    def whole(self, update: Update) -> Iterator[tuple[str, Tensor]]:
        replica = self.replica
        position = self.replica.mesh_position
        stage_gradients = {name: dense(entry) for name, entry in update.entries.items()}
        row = position.link_on(PIPELINE)
        facts = {p.name: p for p in replica.ctx.facts.model.params}
        names_by_stage = all_gather_object(row, list(stage_gradients))
        for name in replica.names:
            holder = position.holders(name)[0]
            if name not in names_by_stage[holder]:
                continue
            tensor = torch.empty(facts[name].shape, dtype=getattr(torch, facts[name].dtype), device=position.device)
            if holder == position.pipeline_rank:
                part = stage_gradients[name]
                tensor = full_tensor(part if isinstance(part, DTensor) else placed_like(part, replica.params[name]))
            if row.world > 1:
                row.broadcast([tensor], holder)
            if self.link.rank == 0:
                yield name, tensor

    # Codec state belongs to a worker's shard, so each worker saves all of it, even the part that replicas have in
    # common.

    def _compressed(self) -> dict[str, CompressedBuffers]:
        by_key = self.flat.by_key() if self.flat is not None else {}
        return {key: flat for key, flat in by_key.items() if isinstance(flat, CompressedBuffers)}

    def state(self) -> dict[str, Any]:
        return {STATE: {"momentum": None}} if self._compressed() else {}

    def own_state(self) -> dict[str, Any]:
        assert self.flat is not None
        return {key: {"state": flat.state(), "own": flat.own_state()} for key, flat in self.flat.by_key().items()}

    def load(self, resume: Resume) -> None:
        compressed = self._compressed()
        if not compressed or STATE not in resume.parts[COMMON_PART]["exchange"]:
            return
        for key, flat in compressed.items():
            saved = materialize(resume.parts[part_of(self.link.rank)][key])
            try:
                flat.restore(saved["state"], saved["own"])
            except (KeyError, ValueError, RuntimeError):
                if self.replica.layout.tensor == 1:
                    raise
                # The automatic plan depends on the batch size and on the version of Weft.
                self.flat = self._make_buffers()
                text = "The tensor-parallel plan has changed, so the state of gradient compression is reset."
                self.replica.ctx.emit("warning", text=with_page(text, "compression"), once=True)
                return

    def close(self) -> None:
        self.replica.cleanup.close()


def dense_tensors(update: Update) -> Iterable[tuple[str, Tensor]]:
    return ((n, entry.tensor) for n, entry in update.entries.items() if isinstance(entry, Dense))


def local_parts(update: Update) -> Update:
    """Return an update that holds the local shard of each gradient as a plain tensor."""
    return Update({n: Dense(local(t)) for n, t in dense_tensors(update)}, update.weight)
