"""The ``sharded`` axis: each worker holds a shard of every parameter, and gathers a block while it runs.

It applies ``fully_shard`` to each block (FSDP2; Rajbhandari et al. 2020, stage 3; Zhao et al. 2023, arXiv 2304.11277).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from weft.comm.background_collectives import BackgroundCollectives
from weft.patterns.model_parallel.axis import Axis, AxisSetup
from weft.patterns.model_parallel.dtensors import full_tensor
from weft.patterns.model_parallel.layout import DATA, SHARDED
from weft.patterns.model_parallel.planning.facts import ShardingFacts
from weft.patterns.model_parallel.planning.sharding_axis import BLOCKS
from weft.patterns.model_parallel.sharding.blocks import in_call_order
from weft.patterns.model_parallel.sharding.collective_order import CollectiveOrder
from weft.patterns.model_parallel.sharding.expert_groups import ExpertGroups
from weft.patterns.model_parallel.sharding.fsdp_hooks import Sharder, forget_forward
from weft.patterns.model_parallel.sharding.fsdp_layout import (
    gather_in,
    keep_class_paths,
    link_requires_grad,
    reshard_all,
)
from weft.patterns.model_parallel.sharding.fsdp_overlap import Overlap
from weft.patterns.model_parallel.sharding.fsdp_root import FSDPRoot
from weft.patterns.model_parallel.sharding.in_place_changes import (
    allow_in_place_changes,
)
from weft.patterns.model_parallel.sharding.local_gather import LocalGather
from weft.patterns.model_parallel.sharding.replicated_parameters import ReplicatedParameters


class ShardingAxis(Axis):
    def __init__(self, setup: AxisSetup) -> None:
        super().__init__(setup)
        ctx = self.ctx
        position = self.position
        self.facts = ShardingFacts.of(ctx.facts)
        self.link = position.link_on(SHARDED)
        self.all_peers = ctx.link if position.is_hybrid else self.link  # the workers that share FSDP's collectives
        self.experts = ExpertGroups(setup)
        self._is_training = False
        gathers_remotely = ctx.facts.machines.between_hosts and setup.split.spans_hosts(SHARDED)
        self._originals = setup.originals() if gathers_remotely and self.worker.split_check.is_due else None

        reshard = setup.split.reshard_after_forward
        offloads = position.layout.offloads
        if position.is_hybrid:
            self.sharder = Sharder(setup.mesh[DATA, SHARDED], reshard, position.link_on(DATA), offloads)
        else:
            self.sharder = Sharder(setup.mesh[SHARDED], reshard, offloads=offloads)
        if ctx.link.transport == "nccl":
            order = CollectiveOrder(self.link, self.all_peers)
            self.sharder.order = setup.cleanup.enter_context(closing(order))
        if BLOCKS in ctx.groups:
            collectives = BackgroundCollectives(ctx.groups[BLOCKS], sums_like=ctx.link.transport)
            self.sharder.overlap = Overlap(setup.cleanup.enter_context(closing(collectives)))
            self.background_groups = [BLOCKS]

    def apply(self, inner: Callable[[nn.Module], None], model: nn.Module) -> None:
        facts = self.facts
        sparse = [p.name for p in self.ctx.facts.model.params if p.sparse]
        blocks = {name: model.get_submodule(name) for name in facts.block_bytes}
        self.sharder.apply(
            model,
            blocks.values(),
            prepare=partial(self.experts.divide, inner),
            outside=facts.used_outside,
            ignored=[*sparse, *self.experts.param_names],
        )
        keep_class_paths(model)
        link_requires_grad(model)
        gather_in(facts.gather_dtype, model, facts.gathered_in_half)
        links = [self.link, self.position.link_on(DATA)] if self.position.is_hybrid else [self.link]
        self.replicated = ReplicatedParameters(model, sparse, links)

        calls = [blocks[name] for name in facts.calls]
        checked_classes = set(map(type, calls))
        for name, block in blocks.items():
            if name in facts.changed_in_place or type(block) not in checked_classes:
                allow_in_place_changes(block)
        has_barriers = self.ctx.facts.global_batch.is_used or bool(self.experts.modules)
        self.root = FSDPRoot(
            model,
            self.sharder,
            self.all_peers,
            blocks=[blocks[name] for name in in_call_order(list(blocks), facts.calls)],
            calls=None if has_barriers else calls,  # they lack the barriers in between
            has_services=bool(self.experts.modules),
        )
        self.experts.connect(self.root)
        if self._originals is not None:
            self.sharder.substitute = LocalGather(self.link, model, self._originals)

    def after_check(self) -> None:
        self.sharder.substitute = self._originals = None
        self.root.reset_plan()

    # Training

    def begin_step(self) -> None:
        self.sharder.log.begin()

    @contextmanager
    def training(self) -> Iterator[None]:
        self._is_training = True
        with self.sharder.order.training() if self.sharder.order else nullcontext():
            yield
        self._is_training = False
        self.replicated.sum_gradients()

    def before_forward(self) -> None:
        if self.sharder.overlap is not None:
            self.sharder.overlap.begin()

    def loss(self, inner: Callable[[Any], Tensor], batch: Any) -> Tensor:
        with self.experts.guarding():
            return self.root.loss(lambda: full_tensor(inner(batch)), self._is_training)

    def before_batch_collective(self) -> None:
        self.root.barrier()

    @contextmanager
    def backward(self, is_last: bool, has_examples: bool) -> Iterator[None]:
        sharder = self.sharder
        sharder.log.counting = has_examples
        model = cast(FSDPModule, self.model)
        model.set_reshard_after_backward(is_last, recurse=False)  # the next micro-batch would gather the root at once
        if self.position.is_hybrid and not sharder.offloads:  # until the all-reduce, the gradients stay on the GPU
            model.set_requires_all_reduce(is_last)
        with self.replicated.backward(has_examples, sharder.log.used):
            yield
        if sharder.overlap is not None:
            sharder.overlap.end()
        if sharder.order is not None:
            sharder.order.end_microbatch()
        if sharder.offloads:  # FSDP waits for the gradients' copies to the host, but not for those of stand-ins
            self.ctx.link.wait_for_gpu(torch.accelerator.current_stream().record_event())

    def before_partial_backward(self) -> None:
        for unit in self.root.units:
            unit.reduce_only_if_reached()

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

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        with self.experts.guarding(), self.root.evaluating():
            yield

    def release(self) -> None:
        reshard_all(self.model)
