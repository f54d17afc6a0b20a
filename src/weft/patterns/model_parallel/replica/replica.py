"""The ``Replica`` subclass through which the training loop trains one worker's part of a split model."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from weft.comm.background_collectives import BackgroundCollectives
from weft.comm.link import Link, all_gather_object
from weft.engine.attributes.lost_state import DIGESTS
from weft.engine.evaluation.validation import Validation
from weft.engine.feed.shared_batches import SharedBatches
from weft.engine.model.batch_placement import place_model
from weft.engine.model.blocks import find_blocks
from weft.engine.model.deferred_init import DeferredInit
from weft.engine.optimizers.parameter_replacement import keeping_attributes
from weft.engine.state.model_state import ModelState, first_names
from weft.engine.state.task_hooks import TaskHooks
from weft.engine.step.forward_backward import ForwardBackward, Precision
from weft.engine.step.global_batch.batch_norm import convert_batch_norms
from weft.engine.training.hook_access import guarding_state
from weft.engine.training.replica import Replica
from weft.engine.update import Update
from weft.errors import TaskError
from weft.machine.resource_usage import release_large_blocks, retain_freed_memory
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.dtensors import local, placed_like
from weft.patterns.model_parallel.layout import DATA, PIPELINE, SHARDED, TENSOR
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.passes import PipelinePasses, SplitPasses
from weft.patterns.model_parallel.pipeline.executor import PipelineExecutor
from weft.patterns.model_parallel.planning.schedule.schedules import find
from weft.patterns.model_parallel.planning.schedule_choice import AUTO, CHANNEL, ChosenPipeline
from weft.patterns.model_parallel.planning.worker_groups import BLOCKS
from weft.patterns.model_parallel.replica.initial_weights import InitialWeights
from weft.patterns.model_parallel.replica.model_partitioner import ModelPartitioner, device_mesh
from weft.patterns.model_parallel.replica.optimizer_step import OptimizerShards, make_optimizer
from weft.patterns.model_parallel.replica.replaced_modules import forbid_replacement
from weft.patterns.model_parallel.replica.sliced_state import SlicedState, SplitModelState
from weft.patterns.model_parallel.replica.task_hooks import SplitTaskHooks
from weft.patterns.model_parallel.replica.unsplit_pass import block_by_block
from weft.patterns.model_parallel.replica.validation import SplitValidation
from weft.patterns.model_parallel.sharding.collective_order import CollectiveOrder
from weft.patterns.model_parallel.sharding.fsdp_hooks import GatherLog, explain_mismatch
from weft.patterns.model_parallel.sharding.fsdp_layout import gather_in
from weft.patterns.model_parallel.sharding.fsdp_overlap import Overlap
from weft.patterns.model_parallel.sharding.local_gather import LocalGather
from weft.patterns.model_parallel.tensor.compiled_blocks import accepting_unused_outputs
from weft.verification import Check

if TYPE_CHECKING:
    from weft.engine.context import Context


class SplitReplica(Replica):
    """One worker's part of a split model, with its optimizer. Sharded parameters and their gradients are DTensors."""

    computes_jointly = True
    #: Whether the optimizer's state differs between the replicas along the ``data`` axis.
    has_own_optimizer = False
    model_state_class = SplitModelState
    validation_class = SplitValidation

    def __init__(
        self,
        ctx: Context,
        pattern: SplitPattern,
        **settings: Any,
    ) -> None:
        self.split = pattern.split(ctx.facts, ctx.world)
        self.layout = self.split.layout
        is_hybrid = (
            self.split.sums_in_place(ctx.link.transport) and self.layout.sharded > 1 and not self.has_own_optimizer
        )
        self.mesh_position = MeshPosition(ctx, self.layout, self.split.chosen, is_hybrid)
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

        if ctx.world > 1 and self.split.chosen is not None:
            assert ctx.facts.pipeline is not None
            settings["accumulate"] = ctx.facts.pipeline.microbatches

        # Build the model and the optimizer. If that fails, close the process groups and channels that were opened.
        with ExitStack() as on_error, explain_mismatch(self.layout):
            on_error.callback(self.cleanup.close)
            super().__init__(ctx, saves_slices=True, **settings)
            if self.link.world > 1:
                self.cleanup.enter_context(forbid_replacement(self.model, type(self.task).__name__))
            on_error.pop_all()

        self.lockstep_link = self.mesh_position.link_on(SHARDED) if self.has_own_optimizer else self.link
        self.data.shared = SharedBatches(
            ctx, [self.mesh_position.link_on(PIPELINE), self.mesh_position.link_on(TENSOR)]
        )
        self.optimizer_shards = OptimizerShards(self.optimizer, self.params, self.link.world)
        self.shard_optimizer(
            self.optimizer_shards.params,
            lambda: self.sliced_state.of_optimizer(self.optimizer_shards, self.params, self.has_own_optimizer),
        )
        self.num_groups = len(self.optimizer.param_groups)

    @property
    def names(self) -> Sequence[str]:
        return self.sliced_state.trained

    # Model and optimizer

    def _make_model(self) -> ModelState:
        if self.link.world == 1:
            names = super()._make_model().first_names
        else:
            names = self._make_split_model()
        return self.model_state_class(self, names, self.sliced_state)

    def _make_split_model(self) -> Mapping[str, str]:
        """Build this worker's part of the model, and return the ``first_names`` of the full model."""
        ctx = self.ctx
        position = self.mesh_position

        # Defer the initialization if possible, so that no worker ever holds the full model.
        deferred = DeferredInit()
        with nullcontext() if ctx.facts.sharding.why_not_deferred else deferred:
            model = place_model(self.task.model(), None, ctx.facts.casting)
        convert_batch_norms(self.task, model, ctx.facts.global_batch)
        names = first_names(model)
        release_large_blocks(128 << 10)  # or the freed full tensors would leave holes between the shards in the heap
        weights = InitialWeights(position, model, deferred, ctx.facts.per_host or ctx.world, ctx.facts.between_hosts)

        # Compute the loss that splitting must preserve.
        check = self.split_check
        if check.is_due:
            weights.read_ahead()
        check.measure_reference(model, partial(block_by_block, ctx, model, weights.borrow, check.seed), weights.lend)
        gathers_remotely = ctx.facts.between_hosts and self.layout.crossing(SHARDED, ctx.facts.local_groups)
        originals = weights.originals() if check.is_due and gathers_remotely else None

        # Keep only this worker's stages and shards.
        mesh = self.cleanup.enter_context(device_mesh(position))
        if self.layout.sharded > 1 and self.link.transport == "nccl":
            shards = position.link_on(SHARDED)
            order = CollectiveOrder(shards, self.link if position.is_hybrid else shards)
            self.gather_log.collectives = self.cleanup.enter_context(closing(order))
        if BLOCKS in ctx.groups:
            collectives = BackgroundCollectives(ctx.groups[BLOCKS], sums_like=self.link.transport)
            self.gather_log.overlap = Overlap(self.cleanup.enter_context(closing(collectives)))
            self.background_groups = [BLOCKS]
        partitioner = ModelPartitioner(
            position,
            mesh,
            weights,
            names,
            resumes=ctx.resume is not None and not (check.is_due or ctx.facts.optimizer.copied_model),
        )
        tensor = ctx.facts.tensor if self.layout.tensor > 1 else None
        if tensor is not None:
            self.cleanup.enter_context(accepting_unused_outputs(mesh[TENSOR]))
        blocks = {}
        if self.layout.sharded > 1 and not ctx.facts.sharding.is_small:
            blocks = find_blocks(self.task, model)
        with keeping_attributes(model):
            partitioner.partition(
                model,
                blocks,
                tensor,
                reshard=self.split.reshard_after_forward,
                log=self.gather_log,
            )
        gather_in(ctx.facts.gather_dtype, model, ctx.facts.gathered_in_half)
        if originals is not None:
            self.gather_log.substitute = LocalGather(position.link_on(SHARDED), model, originals)
        release_large_blocks(self.release_bytes)
        if position.chosen is not None:
            self._make_pipeline(model, position.chosen)
        self.set_model(model, type(self.task).__name__)
        return names

    def _make_pipeline(self, model: nn.Module, chosen: ChosenPipeline) -> None:
        ctx = self.ctx
        self.why_buffers_fixed = "the buffers that each stage writes to were determined before training"
        self.pipeline = PipelineExecutor(
            ctx,
            model,
            chosen,
            pipeline_rank=self.mesh_position.pipeline_rank,
            pipeline_group=next(ranks for ranks in self.layout.groups(PIPELINE) if ctx.rank in ranks),
            running={b.name for b in ctx.facts.running},
        )
        self.cleanup.callback(self.pipeline.close)
        self.background_groups = [name for name in ctx.groups if name.startswith(CHANNEL)]
        self._report_split_backward(chosen)

    def _report_split_backward(self, chosen: ChosenPipeline) -> None:
        """Report the preflight's comparison of a split backward pass with an unsplit one, if it affects the run."""
        facts = self.ctx.facts.pipeline
        assert facts is not None
        if facts.is_split_wrong and self.split.pipelined.schedule == AUTO:
            self.ctx.verifier.repaired(
                Check.SPLIT_BACKWARD,
                f"Schedules that split the backward pass were excluded, because {facts.unsplit}. The result is not "
                "affected.",
            )
        elif find(chosen.program.schedule).splits_backward and not facts.flow.has_side_gradients:
            if facts.why_split_unchecked:
                self.ctx.verifier.skipped(Check.SPLIT_BACKWARD, facts.why_split_unchecked)
            else:
                self.ctx.verifier.passed(Check.SPLIT_BACKWARD)

    def _batch_links(self) -> list[Link]:
        return [self.mesh_position.link_on(SHARDED), self.mesh_position.link_on(DATA)]

    def _make_hooks(self) -> TaskHooks:
        return SplitTaskHooks(self, self.sliced_state, self.has_own_optimizer)

    def _make_optimizer(self) -> torch.optim.Optimizer:
        self.gather_log.substitute = None  # the check of the split is over, and the optimizer may need its memory
        return make_optimizer(self.task, self.model, self.ctx.device)

    def _make_passes(self, precision: Precision) -> ForwardBackward:
        arguments = (self.mesh_position, self.gather_log, self, precision)
        if self.pipeline is None:
            return SplitPasses(*arguments)
        return PipelinePasses(self.pipeline, *arguments)

    def _make_validation(self, dataset: Any, precision: Precision) -> Validation:
        arguments = (self, dataset, precision, self.data.num_microbatches)
        return self.validation_class(self.mesh_position, self.pipeline, *arguments)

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

    def state(self) -> dict[str, Any]:
        configs = self.training_state.configs
        if self.pipeline is not None and configs.configs:  # only the last stage runs the loss to its end
            by_rank = all_gather_object(self.mesh_position.link_on(PIPELINE), configs.changes())
            configs.elsewhere = [by_rank[rank] for rank in self.pipeline.program.placement]
        state = super().state()
        if self.pipeline is not None:
            self._add_stage_digests(state)
        return state

    def _add_stage_digests(self, state: dict[str, Any]) -> None:
        """Add a record for each stage of rank 0's pipeline, because a module changes only where it runs."""
        if any(index for axis, index in self.mesh_position.place.items() if axis != PIPELINE):
            return
        own = state[DIGESTS] if self.saves_common_state else self.hooks.lost_state.record()
        by_rank = all_gather_object(self.mesh_position.link_on(PIPELINE), own)
        state[DIGESTS] = [record for records in by_rank for record in records]

    # What after_update sees

    def _applied_gradient(self, name: str) -> Tensor | None:
        gradient = self.optimizer_shards.params[name].grad
        if gradient is None:
            return None
        shard = local(gradient)
        if self.layout.data > 1:  # the next exchange may reuse this memory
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
        background = self.pipeline or self.gather_log.overlap
        wait_before = background.waited_s if background else 0.0
        self.optimizer_shards.clear_gradients()
        self.gather_log.begin()
        with explain_mismatch(self.layout), self.passes.step_context():
            update = super().gradients()

        communication_s = self._seconds_in_links() - link_before
        if background:
            wait_s = background.waited_s - wait_before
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
        if self.layout.sharded > 1:
            return [n for n in update.entries if id(self.params[n]) in self.gather_log.used]
        if not (len(self.data.indices) if self.batch_group.communicates else self.local_weight):
            return ()
        return update.entries
