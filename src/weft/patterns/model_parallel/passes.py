"""The forward and backward passes of a split model, with or without pipeline stages."""

from __future__ import annotations

import math
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from weft.data.partition import Indices
from weft.data.seeding import key_int
from weft.engine.model.blocks import find_blocks
from weft.engine.step.forward_backward import ForwardBackward, LocalLoss
from weft.engine.step.training_data import TrainingData
from weft.errors import TaskError
from weft.patterns.model_parallel.dtensors import full_tensor, local, placed_like
from weft.patterns.model_parallel.layout import PIPELINE
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.pipeline.executor import PipelineExecutor, SeededCall
from weft.patterns.model_parallel.sharding.fsdp_hooks import GatherLog
from weft.patterns.model_parallel.sharding.live_sharding import forget_forward
from weft.patterns.model_parallel.sharding.random_skips import block_lists
from weft.patterns.model_parallel.sharding.skipped_blocks import loss_with_stand_ins
from weft.patterns.model_parallel.tensor.parallelize import tensor_parallel_context

if TYPE_CHECKING:
    from weft.engine.context import Context


class SplitPasses(ForwardBackward):
    """The passes of a sharded or tensor-parallel model."""

    has_local_gradients = False

    def __init__(self, position: MeshPosition, gather_log: GatherLog, *args: Any) -> None:
        super().__init__(*args)
        self.position = position
        self.gather_log = gather_log
        self._skippable = []
        if names := self.worker.ctx.facts.sharding.skippable_lists:
            lists = block_lists(self.worker.model, find_blocks(self.task, self.worker.model))
            self._skippable = [lists[name] for name in names]
            # The stand-in for a last block precedes the root's backward pass, which would prefetch that block again.
            root = cast(FSDPModule, self.worker.model)
            root.set_modules_to_backward_prefetch([root])

    def run(self, data: TrainingData, indices: Indices) -> LocalLoss:
        collectives = self.gather_log.collectives
        with collectives.training() if collectives else nullcontext():
            loss = super().run(data, indices)
        self._complete_partial_gradients()
        return loss

    def _forward(self, batch: Any, weight: float, has_rows: bool) -> Tensor:
        if self.gather_log.overlap is not None:
            self.gather_log.overlap.begin()
        return super()._forward(batch, weight, has_rows)

    def backward(self, loss: Tensor, scale: float, is_final: bool) -> None:
        if self.position.is_hybrid:
            cast(FSDPModule, self.worker.model).set_requires_all_reduce(is_final)
        super().backward(loss, scale, is_final)
        if self.gather_log.overlap is not None:
            self.gather_log.overlap.end()
        if self.gather_log.collectives is not None:
            self.gather_log.collectives.end_microbatch()

    def _complete_partial_gradients(self) -> None:
        """Reduce the partial sums that torch leaves for parameters between a column- and a row-parallel layer."""
        for p in self.worker.params.values():
            if not isinstance(p.grad, DTensor):
                continue
            if not isinstance(p, DTensor):  # the dry run did not use this parameter
                p.grad = full_tensor(p.grad)
            elif p.grad.placements != p.placements:
                p.grad = p.grad.redistribute(placements=p.placements)

    def loss(self, batch: Any) -> Tensor:
        task_loss = super().loss
        loss = loss_with_stand_ins(self._skippable, self.worker.ctx.device, lambda: full_tensor(task_loss(batch)))
        if self.position.layout.sharded > 1 and loss.requires_grad:
            # FSDP finalizes with the backward pass that first registers its callback. That must be the outermost one,
            # not the one of a reentrant checkpoint.
            root = cast(FSDPModule, self.worker.model)._get_fsdp_state()
            loss.register_hook(lambda grad: root._register_root_post_backward_final_callback())
        self.gather_log.counting = True
        return loss

    def step_context(self) -> AbstractContextManager[Any]:
        return tensor_parallel(self.position, self.worker.ctx)

    def trial_forward(self, batch: Any, seed: int) -> Tensor | None:
        loss = self.loss(batch)
        forget_forward(self.worker.model)
        return loss if self.position.reports else None

    def filler_loss(self, batch: Any) -> Tensor:
        loss = super().filler_loss(batch)
        self.gather_log.counting = False
        return loss


class PipelinePasses(SplitPasses):
    """The passes of a model whose stages are on different workers."""

    hides_draws = True

    def __init__(self, pipeline: PipelineExecutor, *args: Any) -> None:
        super().__init__(*args)
        self.pipeline = pipeline
        pipeline.before_forward = self._check_frozen
        parameters = self.worker.model.named_parameters()
        self._shared_by_stages = [p for name, p in parameters if len(self.position.holders(name)) > 1]

    def run(self, data: TrainingData, indices: Indices) -> LocalLoss:
        worker = self.worker

        # Load all micro-batches first, because the schedule interleaves them.
        loaded = self.load_all(data, data.microbatches(indices))
        batches = [batch for batch, _ in loaded]
        weights = [weight for _, weight in loaded]

        # Run the schedule, and repeat it if micro_tokens has made more micro-batches than it has.
        pipeline = self.pipeline
        assert worker.ctx.facts.pipeline is not None
        size = worker.ctx.facts.pipeline.microbatches
        seed = key_int(worker.seed, "step", data.local_batch, worker.step) >> 1
        shares = [worker.scaler.scale * weight / worker.divisor for weight in weights]
        losses = []
        with worker.timer.phase("pipeline"):
            for start in range(0, len(batches), size):
                losses += pipeline.step(
                    batches[start : start + size],
                    shares=shares[start : start + size],
                    seed=seed + start * pipeline.program.chunks * pipeline.num_items,
                    precision=self.precision,
                    log=worker.report.logged,
                )
        self._check_frozen()
        for loss, batch in zip(losses, batches, strict=True):
            if not math.isfinite(loss):
                self.check_inputs(data, loss, batch)

        self._complete_partial_gradients()
        self._sum_shared_gradients()
        self.check_overflow()
        total = sum(loss * weight for loss, weight in zip(losses, weights, strict=True))
        return LocalLoss(total, sum(weights))

    def trial_forward(self, batch: Any, seed: int) -> Tensor | None:
        @torch.enable_grad()
        def loss() -> Tensor:
            return self.task.loss(self.worker.model, batch)

        results = [full_tensor(result) for result in self.pipeline.evaluate(iter([SeededCall(loss, seed)]), 1)]
        return results[0] if results and self.position.reports else None

    def _check_frozen(self) -> None:
        """Raise TaskError if the task froze a parameter during training.

        A pipeline calls ``loss`` several times per step, so a task that counts those calls would freeze the parameter
        at the wrong step.
        """
        for name, p in self.worker.params.items():
            if not p.requires_grad:
                raise TaskError(
                    f"{type(self.task).__name__} freezes parameter {name!r} during training. Pipeline parallelism does "
                    "not support this, because it calls loss() several times per step and the parameter could be "
                    "frozen at the wrong step. Freeze it in model() for the whole run, or use --pattern allreduce."
                )

    def _sum_shared_gradients(self) -> None:
        """All-reduce the gradients of parameters that are shared by stages on different workers."""
        for p in self._shared_by_stages:
            if p.requires_grad:
                if p.grad is None:
                    grad = torch.zeros_like(local(p), device=self.worker.ctx.device)
                else:
                    grad = local(p.grad)
                self.position.link_on(PIPELINE).all_reduce([grad])
                if not p.is_meta and p.grad is None:
                    p.grad = placed_like(grad, p)


def tensor_parallel(position: MeshPosition, ctx: Context) -> AbstractContextManager[Any]:
    """Return the context for the forward and backward passes of a tensor-parallel model."""
    if position.layout.tensor == 1:
        return nullcontext()
    return tensor_parallel_context(ctx.facts.tensor)
