"""The ``sharded`` axis: each worker holds a shard of every parameter, and gathers a block while it runs.

It applies ``fully_shard`` to each block (FSDP2; Rajbhandari et al. 2020, stage 3; Zhao et al. 2023, arXiv 2304.11277).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from typing import Any, cast

from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from weft.comm.background_collectives import BackgroundCollectives
from weft.engine.model.blocks import find_blocks
from weft.patterns.model_parallel.axis import Axis, AxisSetup
from weft.patterns.model_parallel.dtensors import full_tensor
from weft.patterns.model_parallel.layout import DATA, SHARDED
from weft.patterns.model_parallel.planning.facts import ShardingFacts
from weft.patterns.model_parallel.planning.sharding_axis import BLOCKS
from weft.patterns.model_parallel.sharding.collective_order import CollectiveOrder
from weft.patterns.model_parallel.sharding.fsdp_evaluation import GatherOnDemand
from weft.patterns.model_parallel.sharding.fsdp_hooks import (
    Sharder,
    finalize_with_backward,
    forget_forward,
    keep_gathered_during_backward,
)
from weft.patterns.model_parallel.sharding.fsdp_layout import gather_in, link_requires_grad, reshard_all
from weft.patterns.model_parallel.sharding.fsdp_overlap import Overlap
from weft.patterns.model_parallel.sharding.local_gather import LocalGather
from weft.patterns.model_parallel.sharding.random_skips import block_lists
from weft.patterns.model_parallel.sharding.skipped_blocks import loss_with_stand_ins


class ShardingAxis(Axis):
    def __init__(self, setup: AxisSetup) -> None:
        super().__init__(setup)
        ctx = self.ctx
        position = self.position
        self.facts = ShardingFacts.of(ctx.facts)
        self.link = position.link_on(SHARDED)
        self.root = cast(FSDPModule, self.model)
        self.blocks = {} if self.facts.is_small else find_blocks(ctx.task, self.model)
        self.skippable = [block_lists(self.model, self.blocks)[name] for name in self.facts.skippable_lists]
        gathers_remotely = ctx.facts.machines.between_hosts and setup.split.spans_hosts(SHARDED)
        self._originals = setup.originals() if gathers_remotely and self.worker.split_check.is_due else None

        reshard = setup.split.reshard_after_forward
        if position.is_hybrid:
            self.sharder = Sharder(setup.mesh[DATA, SHARDED], reshard, replicas=position.link_on(DATA))
        else:
            self.sharder = Sharder(setup.mesh[SHARDED], reshard)
        if ctx.link.transport == "nccl":
            order = CollectiveOrder(self.link, ctx.link if position.is_hybrid else self.link)
            self.sharder.order = setup.cleanup.enter_context(closing(order))
        if BLOCKS in ctx.groups:
            collectives = BackgroundCollectives(ctx.groups[BLOCKS], sums_like=ctx.link.transport)
            self.sharder.overlap = Overlap(setup.cleanup.enter_context(closing(collectives)))
            self.background_groups = [BLOCKS]

    def apply(self, inner: Callable[[nn.Module], None], model: nn.Module) -> None:
        self.sharder.apply(model, map(model.get_submodule, self.blocks), prepare=inner)
        link_requires_grad(model)
        gather_in(self.facts.gather_dtype, model, self.facts.gathered_in_half)
        if not self.blocks:
            keep_gathered_during_backward(model)
        if self.skippable:
            # The stand-in for a last block precedes the root's backward pass, which would prefetch that block again.
            self.root.set_modules_to_backward_prefetch([self.root])
        if self._originals is not None:
            self.sharder.substitute = LocalGather(self.link, model, self._originals)

    def after_check(self) -> None:
        self.sharder.substitute = self._originals = None

    # Training

    def begin_step(self) -> None:
        self.sharder.log.begin()

    def training(self) -> AbstractContextManager[Any]:
        return self.sharder.order.training() if self.sharder.order else nullcontext()

    def before_forward(self) -> None:
        if self.sharder.overlap is not None:
            self.sharder.overlap.begin()

    def loss(self, inner: Callable[[Any], Tensor], batch: Any) -> Tensor:
        loss = loss_with_stand_ins(self.skippable, self.ctx.device, lambda: full_tensor(inner(batch)))
        if loss.requires_grad:
            finalize_with_backward(self.model, loss)
        return loss

    @contextmanager
    def backward(self, is_last: bool, has_examples: bool) -> Iterator[None]:
        sharder = self.sharder
        sharder.log.counting = has_examples
        if self.position.is_hybrid:
            self.root.set_requires_all_reduce(is_last)
        yield
        if sharder.overlap is not None:
            sharder.overlap.end()
        if sharder.order is not None:
            sharder.order.end_microbatch()

    def after_trial(self) -> None:
        forget_forward(self.model)

    @property
    def waited_s(self) -> float:
        return self.sharder.overlap.waited_s if self.sharder.overlap else 0.0

    @property
    def gather_order(self) -> int:
        return self.sharder.log.order

    @property
    def used_params(self) -> Collection[int]:
        return self.sharder.log.used

    # Between steps

    def evaluating(self) -> AbstractContextManager[Any]:
        return GatherOnDemand(self.model, self.link).serving(self.facts.evaluates_outside_blocks)

    def release(self) -> None:
        reshard_all(self.model)
