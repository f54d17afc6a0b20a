"""The ``Replica`` subclass through which the training loop trains one worker's part of a split model."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from weft.data.sampler import Draw
from weft.data.seeding import key_int
from weft.engine.training.batch_placement import place_model
from weft.engine.training.batches import SPARE_BATCH_SIZE
from weft.engine.training.blocks import find_blocks
from weft.engine.training.evaluation import validate_sums
from weft.engine.training.parameter_replacement import keeping_attributes
from weft.engine.training.replica import Replica, check_inputs, first_names
from weft.engine.training.rng_state import preserve_host_rng
from weft.engine.update import Update
from weft.errors import Incompatible, TaskError, WeftError
from weft.machine.resource_usage import release_large_blocks, retain_freed_memory
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.device_mesh import PIPELINE, SHARDED, TENSOR
from weft.patterns.model_parallel.dtensors import full_tensor, local, placed_like
from weft.patterns.model_parallel.pipeline.executor import PipelineExecutor
from weft.patterns.model_parallel.pipeline.schedule_choice import CHANNEL, ChosenPipeline
from weft.patterns.model_parallel.replica.borrowed_parameters import BorrowedParameters
from weft.patterns.model_parallel.replica.deferred_init import DeferredInit
from weft.patterns.model_parallel.replica.fsdp_evaluation import GatherOnDemand
from weft.patterns.model_parallel.replica.fsdp_hooks import GatherLog, explain_mismatch
from weft.patterns.model_parallel.replica.fsdp_layout import gather_in_bf16
from weft.patterns.model_parallel.replica.mesh_position import MeshPosition
from weft.patterns.model_parallel.replica.model_partitioner import ModelPartitioner, device_mesh
from weft.patterns.model_parallel.replica.optimizer_step import OptimizerShards, make_optimizer
from weft.patterns.model_parallel.replica.replaced_modules import forbid_replacement
from weft.patterns.model_parallel.replica.sliced_state import SlicedState
from weft.patterns.model_parallel.tensor.compiled_blocks import accepting_unused_outputs
from weft.patterns.model_parallel.tensor.parallelize import tensor_parallel_context
from weft.utils.tracebacks import one_line

if TYPE_CHECKING:
    from weft.engine.context import Context


class SplitReplica(Replica):
    """One worker's part of a split model, with its optimizer. Sharded parameters and their gradients are DTensors."""

    computes_jointly = True
    saves_slices = True
    #: Whether the optimizer's state differs between the replicas along the ``data`` axis.
    has_own_optimizer = False

    def __init__(
        self,
        ctx: Context,
        pattern: SplitPattern,
        **settings: Any,
    ) -> None:
        self.split = pattern.split(ctx.facts, ctx.world)
        self.layout = self.split.layout
        self.mesh_position = MeshPosition(ctx, self.layout, self.split.chosen)
        self.sliced_state = SlicedState(self.mesh_position, ctx.facts.params)
        self.gather_log = GatherLog()
        self.pipeline: PipelineExecutor | None = None
        self.cleanup = ExitStack()
        #: A pipeline allocates new gradients for every micro-batch, and the kernel would zero that memory each time.
        #: The allocator is therefore told to keep freed memory, but only after the first step has made the last
        #: long-lived allocations.
        self.should_retain_memory = self.layout.sharded == self.layout.tensor == 1
        threshold_mib = 1 if self.should_retain_memory else 4
        self.release_bytes = threshold_mib << 20
        release_large_blocks(self.release_bytes)

        # Build the model and the optimizer. If that fails, close the process groups and channels that were opened.
        with ExitStack() as on_error:
            on_error.callback(self.cleanup.close)
            super().__init__(ctx, **settings)
            if self.link.world > 1:
                self.cleanup.enter_context(forbid_replacement(self.model, type(self.task).__name__))
            on_error.pop_all()

        self.optimizer_shards = OptimizerShards(self.optimizer, self.params, self.link.world)
        self.stepped = self.optimizer_shards.params
        self.optimizer_state = lambda: self.sliced_state.of_optimizer(
            self.optimizer_shards, self.params, self.has_own_optimizer
        )
        self.num_groups = len(self.optimizer.param_groups)

    @property
    def names(self) -> Sequence[str]:
        return self.sliced_state.trained

    # Model and optimizer

    def _make_model(self) -> nn.Module:
        if self.link.world == 1:
            return super()._make_model()
        ctx = self.ctx
        position = self.mesh_position

        # Defer the initialization if possible, so that no worker ever holds the full model.
        with nullcontext() if ctx.facts.sharding.why_not_deferred else DeferredInit() as deferred:
            model = place_model(self.task.model(), None, ctx.facts.casting)
        self.first_names = first_names(model)

        # Keep only this worker's stages and shards.
        mesh = self.cleanup.enter_context(device_mesh(position))
        partitioner = ModelPartitioner(
            position,
            mesh,
            deferred,
            self.first_names,
            resumes=ctx.resume is not None,
        )
        tensor = ctx.facts.tensor if self.layout.tensor > 1 else None
        if tensor is not None:
            self.cleanup.enter_context(accepting_unused_outputs(mesh[TENSOR]))
        blocks = {}
        if self.layout.sharded > 1 and not ctx.facts.sharding.is_small:
            blocks = find_blocks(self.task, model)
        release_large_blocks(128 << 10)  # or the freed full tensors would leave holes between the shards in the heap
        with keeping_attributes(model):
            partitioner.partition(
                model,
                blocks,
                tensor,
                reshard=self.split.reshard_after_forward,
                log=self.gather_log,
            )
        gather_in_bf16(model, ctx.facts.gathered_in_bf16)
        release_large_blocks(self.release_bytes)
        if position.chosen is not None:
            self._make_pipeline(model, position.chosen)
        return model

    def _make_pipeline(self, model: nn.Module, chosen: ChosenPipeline) -> None:
        ctx = self.ctx
        facts = ctx.facts.pipeline
        assert facts is not None
        self.pieces = facts.microbatches
        holders = self.mesh_position.holders
        self.shared_by_stages = [p for name, p in model.named_parameters() if len(holders(name)) > 1]
        self.why_buffers_fixed = "the buffers that each stage writes to were determined before training"
        self.pipeline = PipelineExecutor(
            ctx,
            model,
            chosen,
            pipeline_rank=self.mesh_position.pipeline_rank,
            pipeline_group=next(ranks for ranks in self.layout.groups(PIPELINE) if ctx.rank in ranks),
            running={b.name for b in ctx.facts.running},
        )
        self.pipeline.before_forward = self._check_frozen
        self.cleanup.callback(self.pipeline.close)
        self.background_groups = [name for name in ctx.groups if name.startswith(CHANNEL)]

    def _broadcast_model(self) -> None:
        """Do nothing, because partitioning already gave all workers the same values."""

    def _make_optimizer(self) -> torch.optim.Optimizer:
        return make_optimizer(self.task, self.model, self.ctx.device)

    def apply(self, update: Update) -> None:
        with self.optimizer_shards.reading():
            super().apply(update)
        if self.should_retain_memory:
            self.should_retain_memory = False
            retain_freed_memory()

    def check_task_writes(self) -> None:
        super().check_task_writes()
        if len(self.optimizer.param_groups) != self.num_groups:
            raise TaskError(
                f"Step {self.step + 1} adds a parameter group to {type(self.task).__name__}'s optimizer, which is not "
                "supported when the model is split across workers. Create all groups up front, with lr=0 for those "
                "that start later, or use --pattern allreduce."
            )

    # Gradients

    def gradients(self) -> Update:
        """Compute this step's gradients, and subtract the time spent communicating from the reported compute time."""
        link_before = self._seconds_in_links()
        wait_before = self.pipeline.waited_s if self.pipeline else 0.0
        self.optimizer_shards.clear_gradients()
        self.gather_log.begin()
        with explain_mismatch(self.layout), self._tensor_parallel():
            update = super().gradients()

        communication_s = self._seconds_in_links() - link_before
        if self.pipeline:
            wait_s = self.pipeline.waited_s - wait_before
            self.report.wait_s += wait_s
            communication_s += wait_s
        # On a GPU, the host may wait while the device computes.
        self.report.compute_s = max(0.0, self.report.compute_s - communication_s)

        # Several workers share a local batch, which must count only once.
        if not self.mesh_position.reports:
            update.weight = 0.0
            self.report.losses = [0.0]
            self.report.weights = [0.0]
        return update

    def _seconds_in_links(self) -> float:
        links = [self.link]
        for name, link in self.ctx.groups.items():
            if name not in self.background_groups:
                links.append(link)
        return sum(link.traffic.busy_s + link.traffic.wait_s for link in links)

    def _tensor_parallel(self) -> AbstractContextManager[Any]:
        """Return the context for the forward and backward passes of a tensor-parallel model."""
        if self.layout.tensor == 1:
            return nullcontext()
        return tensor_parallel_context(self.ctx.facts.tensor)

    def _compute(self, draw: Draw) -> tuple[float, float, float]:
        if self.pipeline is None:
            result = super()._compute(draw)
        else:
            result = self._compute_in_stages(self.pipeline, draw)
        for p in self.params.values():
            # PyTorch leaves partial sums in the gradients of parameters used between a column-parallel and a
            # row-parallel layer.
            if not isinstance(p.grad, DTensor):
                continue
            if not isinstance(p, DTensor):  # the dry run did not use this parameter
                p.grad = full_tensor(p.grad)
            elif p.grad.placements != p.placements:
                p.grad = p.grad.redistribute(placements=p.placements)
        if self.pipeline is not None:
            self._sum_shared_gradients()
        return result

    def _loss(self, batch: Any) -> Tensor:
        loss: Tensor = full_tensor(super()._loss(batch))
        if self.layout.sharded > 1 and loss.requires_grad:
            # FSDP finalizes with the backward pass that first registers its callback. That must be the outermost one,
            # not the one of a reentrant checkpoint.
            root = cast(FSDPModule, self.model)._get_fsdp_state()
            loss.register_hook(lambda grad: root._register_root_post_backward_final_callback())
        self.gather_log.counting = True
        return loss

    def _uncounted_loss(self, batch: Any) -> Tensor:
        loss = super()._uncounted_loss(batch)
        self.gather_log.counting = False
        return loss

    def touched(self, update: Update) -> Collection[str]:
        """Return the names of the parameters that received a gradient from this worker's local batch."""
        if self.layout.sharded > 1:
            return [n for n in update.entries if id(self.params[n]) in self.gather_log.used]
        if not self.local_weight:
            return ()
        return update.entries

    # Pipeline

    def _compute_in_stages(
        self,
        pipeline: PipelineExecutor,
        draw: Draw,
    ) -> tuple[float, float, float]:
        """Run the forward and backward passes of a local batch through the pipeline.

        Return the data loading time in seconds, the weighted sum of the micro-batch losses, and the sum of their
        weights.
        """
        # Load all micro-batches first, because the schedule interleaves them.
        started_at = time.perf_counter()
        batches = []
        weights = []
        for microbatch in self._pieces(draw.indices):
            batch, weight = self.load_weighted(microbatch)
            batches.append(batch)
            weights.append(float(weight))
        loaded_at = time.perf_counter()
        if self.gpu is not None:
            self.gpu.lap("data")

        # Run the schedule.
        losses = pipeline.step(
            batches,
            shares=[weight / self.total_examples for weight in weights],
            seed=key_int(self.seed, "step", self.data_rank, self.step) >> 1,
            precision=self.precision,
        )
        self._check_frozen()
        for loss, batch in zip(losses, batches, strict=True):
            if not math.isfinite(loss):
                check_inputs(self, loss, batch)
        if self.spans is not None:
            self.spans.add("pipeline", loaded_at, time.perf_counter())
        loss_sum = sum(loss * weight for loss, weight in zip(losses, weights, strict=True))
        return loaded_at - started_at, loss_sum, sum(weights)

    def _check_frozen(self) -> None:
        """Raise TaskError if the task froze a parameter during training.

        A pipeline calls ``loss`` several times per step, so a task that counts those calls would freeze the parameter
        at the wrong step.
        """
        for name, p in self.params.items():
            if not p.requires_grad:
                raise TaskError(
                    f"{type(self.task).__name__} freezes parameter {name!r} during training. Pipeline parallelism does "
                    "not support this, because it calls loss() several times per step and the parameter could be "
                    "frozen at the wrong step. Freeze it in model() for the whole run, or use --pattern allreduce."
                )

    def _sum_shared_gradients(self) -> None:
        """All-reduce the gradients of parameters that are shared by stages on different workers."""
        for p in self.shared_by_stages:
            if p.requires_grad:
                if p.grad is None:
                    grad = torch.zeros_like(local(p), device=self.ctx.device)
                else:
                    grad = local(p.grad)
                self.mesh_position.link_on(PIPELINE).all_reduce([grad])
                if not p.is_meta and p.grad is None:
                    p.grad = placed_like(grad, p)

    # Validation

    def evaluate(self) -> dict[str, float]:
        with self._tensor_parallel():
            return super().evaluate()

    @preserve_host_rng()
    def check_evaluation(self) -> None:
        """Evaluate one batch on the split model, so that a failure does not wait for the end of training."""
        if self.ctx.facts.evaluates_with_state:  # the batch would remain in a running metric
            return
        with self._tensor_parallel(), self._evaluation_mode():
            batch = self.test_batches(np.arange(min(SPARE_BATCH_SIZE, self.num_test)))
            try:
                with self.precision():
                    self._evaluate(batch)
            except (WeftError, torch.OutOfMemoryError):
                raise
            except Exception as error:
                raise Incompatible(
                    f"{type(self.task).__name__}.evaluate works on the full model, but fails when the model is split "
                    f"({type(error).__name__}: {one_line(error)}). Compute the metrics from one call of model(...), "
                    "or use another pattern."
                ) from error

    def _evaluate(self, batch: Any) -> Mapping[str, tuple[Tensor, float]]:
        if self.layout.sharded > 1:
            gathers = GatherOnDemand(self.model, self.mesh_position.link_on(SHARDED))
            with gathers.serving(self.ctx.facts.sharding.evaluates_outside_blocks):
                parts = super()._evaluate(batch)
        elif self.pipeline is None:
            parts = super()._evaluate(batch)
        else:
            parts = self._evaluate_in_stages(self.pipeline, batch)
        gathered = {n: (full_tensor(total), count) for n, (total, count) in parts.items()}
        return gathered if self.mesh_position.reports else {}  # count each local batch only once

    def _evaluate_in_stages(
        self,
        pipeline: PipelineExecutor,
        batch: Any,
    ) -> Mapping[str, tuple[Tensor, float]]:
        """Evaluate ``batch`` through the pipeline.

        The worker with the last stage returns each metric's sum and count. The other workers return an empty dict.
        """
        task = self.task
        model = self.model
        facts = self.ctx.facts.pipeline
        assert facts is not None
        if facts.why_not_staged:
            with BorrowedParameters(model, self.mesh_position):
                return super()._evaluate(batch)
        seed = int(torch.randint(1 << 62, ()))  # one seed per batch, the same on all stages
        parts = pipeline.evaluate(lambda: task.evaluate(model, batch), seed)
        loss = None
        if facts.loss_aside:
            loss = pipeline.evaluate(lambda: task.loss(model, batch), seed)
        if parts is None:
            return {}
        return validate_sums(task, batch, parts, lambda: loss)

    # Checkpoints

    def _model_state(self) -> dict[str, Any]:
        return self.sliced_state.of_model(self.model, self.first_names)

    def _load_model(self, state: Mapping[str, Any]) -> None:
        self.sliced_state.load_model(self.model, state)

    def _load_optimizer(self, state: Mapping[str, Any]) -> None:
        self.sliced_state.load_optimizer(self.optimizer, self.params, state)
