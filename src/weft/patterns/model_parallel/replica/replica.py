"""The ``Replica`` subclass through which the training loop trains one worker's part of a split model."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor

from weft.engine.evaluation.validation import Validation
from weft.engine.feed.shared_batches import SharedBatches
from weft.engine.model.batch_placement import place_model
from weft.engine.model.deferred_init import DeferredInit
from weft.engine.state.model_state import ModelState, first_names
from weft.engine.state.task_hooks import TaskHooks
from weft.engine.step.forward_backward import ForwardBackward, Precision
from weft.engine.step.global_batch.batch_norm import convert_batch_norms
from weft.engine.step.global_batch.group import BatchGroup
from weft.engine.training.hook_access import guarding_state
from weft.engine.training.replica import Replica
from weft.engine.update import Update, gradient_transforms
from weft.errors import TaskError
from weft.machine.resource_usage import release_large_blocks, retain_freed_memory
from weft.patterns.model_parallel.axis import Axis, AxisSetup, chained, nested
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.block_check.comparison import BlockCheck
from weft.patterns.model_parallel.dtensors import local, placed_like
from weft.patterns.model_parallel.layout import DATA, PIPELINE, SHARDED, TENSOR
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.passes import SplitPasses
from weft.patterns.model_parallel.pipeline.axis import PipelineAxis
from weft.patterns.model_parallel.pipeline.passes import PipelinePasses
from weft.patterns.model_parallel.replica.initial_weights import InitialWeights
from weft.patterns.model_parallel.replica.model_partitioner import (
    ModelPartitioner,
    device_mesh,
    make_axes,
    saved_frozen_parameters,
)
from weft.patterns.model_parallel.replica.optimizer_step import OptimizerShards, make_optimizer
from weft.patterns.model_parallel.replica.replaced_modules import forbid_replacement
from weft.patterns.model_parallel.replica.sliced_state import SlicedState, SplitModelState
from weft.patterns.model_parallel.replica.task_hooks import SplitTaskHooks
from weft.patterns.model_parallel.replica.unsplit_pass import block_by_block
from weft.patterns.model_parallel.replica.validation import SplitValidation
from weft.patterns.model_parallel.sharding.hints import explain_errors

if TYPE_CHECKING:
    from weft.engine.context import Context


class SplitReplica(Replica):
    """One worker's part of a split model, with its optimizer. Sharded parameters and their gradients are DTensors."""

    computes_jointly = True
    #: Whether the optimizer's state differs between the replicas along the ``data`` axis.
    has_own_optimizer = False
    model_state_class = SplitModelState
    validation_class = SplitValidation

    def __init__(self, ctx: Context, pattern: SplitPattern) -> None:
        self.split = pattern.split_for(ctx.facts, ctx.config)
        self.layout = self.split.layout
        assert self.layout.pipeline == 1 or self.split.choice, "the workers must follow the launcher's choice"
        has_sharded_replicas = self.layout.data > 1 and self.layout.uses(SHARDED) and not self.has_own_optimizer
        is_hybrid = has_sharded_replicas and self.split.sums_in_place(ctx.link.transport)
        self.has_axes = ctx.link.world > 1 or self.layout.offloads
        self.mesh_position = MeshPosition(ctx, self.layout, self.split.chosen, is_hybrid)
        self.sliced_state = SlicedState(self.mesh_position, ctx.facts.model.params)
        self.axes: list[Axis] = []  # outermost first
        self.cleanup = ExitStack()
        #: A pipeline allocates new gradients for every micro-batch, and the kernel would zero that memory each time.
        #: The allocator is therefore told to keep freed memory, but only after the first step has made the last
        #: long-lived allocations.
        self.should_retain_memory = not self.layout.shards_parameters
        threshold_mib = 1 if self.should_retain_memory else 4
        self.release_bytes = threshold_mib << 20
        release_large_blocks(self.release_bytes)

        options = pattern.step_options
        accumulate = pattern.workload.stage_microbatches(ctx.facts) or options.accumulate

        # Build the model and the optimizer. If that fails, close the process groups and channels that were opened.
        with ExitStack() as on_error, explain_errors(self.layout):
            on_error.callback(self.cleanup.close)
            super().__init__(
                ctx,
                accumulate=accumulate,
                autocast=options.autocast,
                chain=gradient_transforms(options),
                saves_slices=True,
            )
            if self.has_axes:
                self.cleanup.enter_context(forbid_replacement(self.model, type(self.task).__name__))
            on_error.pop_all()

        self.lockstep_link = self.mesh_position.link_on(SHARDED) if self.has_own_optimizer else self.link
        self.data.shared = SharedBatches(
            ctx, [self.mesh_position.link_on(PIPELINE), self.mesh_position.link_on(TENSOR)]
        )
        self.optimizer_shards = OptimizerShards(self.optimizer, self.params, self.has_axes)
        self.shard_optimizer(
            self.optimizer_shards.params,
            lambda: self.sliced_state.of_optimizer(self.optimizer_shards, self.params, self.has_own_optimizer),
        )
        self.num_groups = len(self.optimizer.param_groups)

    @property
    def names(self) -> Sequence[str]:
        return self.sliced_state.trained

    @property
    def pipeline(self) -> PipelineAxis | None:
        """The one axis that brings its own loops over the batches of training and validation."""
        return next((axis for axis in self.axes if isinstance(axis, PipelineAxis)), None)

    # Model and optimizer

    def _make_model(self) -> ModelState:
        names = self._make_split_model() if self.has_axes else super()._make_model().first_names
        return self.model_state_class(self, names, self.sliced_state)

    def _make_split_model(self) -> Mapping[str, str]:
        """Build this worker's part of the model, and return the ``first_names`` of the full model."""
        ctx = self.ctx
        position = self.mesh_position

        # Defer the initialization if possible, so that no worker ever holds the full model.
        deferred = DeferredInit()
        with nullcontext() if ctx.facts.model.build.why_not_deferred else deferred:
            model = place_model(self.task.model(), None, ctx.facts.model.casting)
        convert_batch_norms(self.task, model, ctx.facts.global_batch)
        names = first_names(model)
        release_large_blocks(128 << 10)  # or the freed full tensors would leave holes between the shards in the heap
        weights = InitialWeights(
            position, model, deferred, ctx.facts.machines.per_host or ctx.world, ctx.facts.machines.between_hosts
        )

        # Compute what splitting must preserve.
        check = self.split_check
        self.block_check = BlockCheck(check, self.layout)

        def running(notify: Callable[..., None]) -> AbstractContextManager[Any]:
            unsplit = block_by_block(ctx, model, weights.borrow, check.seed, notify)
            return nested([self.block_check.recording(model, names), unsplit])

        if check.is_due:
            weights.read_ahead()
        check.measure_reference(model, running, weights.lend)

        # Keep only this worker's stages and shards.
        if ctx.resume is not None and not (check.is_due or ctx.facts.optimizer.copied_model):
            # The checkpoint overwrites trainable parameters too, but Task.optimizer may copy their initial values.
            weights.expect_checkpoint(saved_frozen_parameters(model))
        mesh = self.cleanup.enter_context(device_mesh(position))
        self.axes = make_axes(
            AxisSetup(self, self.split, position, mesh, model, names, weights.originals, self.cleanup)
        )
        self.background_groups = [name for axis in self.axes for name in axis.background_groups]
        ModelPartitioner(model, weights).partition(self.axes)
        release_large_blocks(self.release_bytes)
        self.set_model(model, type(self.task).__name__)
        return names

    def _verify_model(self) -> None:
        batch = self.split_check.batch
        super()._verify_model()
        if self.has_axes:
            self.block_check.verify(cast(SplitPasses, self.passes), batch)

    def _make_batch_group(self) -> BatchGroup:
        def prepare() -> None:
            for axis in self.axes:
                axis.before_batch_collective()

        links = [self.mesh_position.link_on(SHARDED), self.mesh_position.link_on(DATA)]
        return BatchGroup(self.ctx.facts.global_batch, links, prepare)

    def _make_hooks(self) -> TaskHooks:
        return SplitTaskHooks(self, self.axes, self.sliced_state, self.has_own_optimizer)

    def _make_optimizer(self) -> torch.optim.Optimizer:
        for axis in self.axes:
            axis.after_check()
        return make_optimizer(self.task, self.model, self.ctx.device)

    def _make_passes(self, precision: Precision) -> ForwardBackward:
        if self.pipeline is None:
            return SplitPasses(self, precision, self.mesh_position, self.axes)
        return PipelinePasses(self, precision, self.pipeline, self.axes)

    def _make_validation(self, dataset: Any, precision: Precision) -> Validation:
        return self.validation_class(
            self, dataset, precision, self.data.num_microbatches, self.mesh_position, self.axes, self.pipeline
        )

    def apply(self, update: Update) -> None:
        self.optimizer_shards.follow_assignments()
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

    def state(self) -> dict[str, Any]:
        return chained([axis.state for axis in self.axes], super().state)()

    # What after_update sees

    def _applied_gradient(self, name: str) -> Tensor | None:
        gradient = self.optimizer_shards.params[name].grad
        if gradient is None:
            return None
        shard = local(gradient)
        if self.mesh_position.replicas_of(name).world > 1:  # the next exchange may reuse this memory
            shard = shard.clone()
        return placed_like(shard, self.params[name])

    def _showing_optimizer(self) -> AbstractContextManager[Any]:
        if self.pipeline is None:
            return self.optimizer_shards.keyed_by_model()
        why = (
            "a pipeline stage cannot look up the model's parameters there, because it has only its own state. Loop "
            "over optimizer.state.values(), or use --pattern sharded"
        )
        return guarding_state(self.ctx, self.optimizer, why, allowed=set(self.optimizer_shards.params.values()))

    # Gradients

    def gradients(self) -> Update:
        """Compute this step's gradients, and subtract the time spent communicating from the reported compute time."""
        link_before = self._seconds_in_links()
        wait_before = sum(axis.waited_s for axis in self.axes)
        self.optimizer_shards.clear_gradients()
        for axis in self.axes:
            axis.begin_step()
        with explain_errors(self.layout), self.passes.step_context():
            update = super().gradients()

        wait_s = sum(axis.waited_s for axis in self.axes) - wait_before
        self.report.wait_s += wait_s
        communication_s = self._seconds_in_links() - link_before + wait_s
        # On a GPU, the host may wait while the device computes.
        self.report.compute_s = max(0.0, self.report.compute_s - communication_s)

        # Several workers share a local batch, which must count only once.
        if not self.mesh_position.reports:
            update.weight = 0.0
            self.report.losses = [0.0]
            self.report.weights = [0.0]
        return update

    def agree_on_weight(self, own: float) -> None:
        super().agree_on_weight(own if self.mesh_position.reports else 0.0)

    def _seconds_in_links(self) -> float:
        links = [self.link]
        for name, link in self.ctx.groups.items():
            if name not in self.background_groups:
                links.append(link)
        return sum(link.traffic.busy_s + link.traffic.wait_s for link in links)

    def touched(self, update: Update) -> Collection[str]:
        """Return the names of the parameters that received a gradient from this worker's local batch."""
        for axis in self.axes:
            if (used := axis.used_params) is not None:
                return [n for n in update.entries if id(self.params[n]) in used]
        has_weight = self.local_weight or self.example_share
        if not (len(self.data.indices) if self.batch_group.communicates else has_weight):
            return ()
        return update.entries
