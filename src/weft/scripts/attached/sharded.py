"""The `sharded` pattern for scripts. Each worker holds one shard of every parameter.

The ``state_dict`` of the model and the optimizer is still unsharded, as the script expects.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from weft.comm.link import Link, T, WrappedLink, all_gather_object
from weft.comm.nccl_groups import make_mesh, nccl_groups
from weft.comm.process_group_backend import process_groups
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE
from weft.engine.training.gradient_all_reduce import RunningBuffers, sync_late_buffers
from weft.errors import Incompatible, Mismatch
from weft.patterns.model_parallel.dtensors import distributed_like, full_tensor, local
from weft.patterns.model_parallel.pattern import Sharded
from weft.patterns.model_parallel.replica.optimizer_step import local_state
from weft.patterns.model_parallel.sharding.fsdp_hooks import forget_forward
from weft.patterns.model_parallel.sharding.fsdp_layout import fsdp_groups
from weft.patterns.model_parallel.sharding.gather_log import GatherLog
from weft.patterns.model_parallel.sharding.live_sharding import (
    WeightedSharder,
    patch_dtensor_for_scripts,
    shard,
)
from weft.scripts.attached.lockstep import Call, Lockstep, Position
from weft.scripts.attached.sharded_state_dicts import FullStateDicts
from weft.scripts.attached.strategy import LOAD_TOGETHER, PatternState
from weft.scripts.attached.synchronous import SynchronousStrategy
from weft.scripts.attached.training_setup import Setup
from weft.scripts.checksums import are_close
from weft.scripts.request import WRITE_A_TASK
from weft.scripts.script_model import parameters_of

TOGETHER = (
    "With `sharded`, all workers must call the model and read its parameters together. Evaluate outside `if "
    "run.is_main:`, and skip a batch with `if run.any(condition): continue`."
)
SAME_BLOCKS = (
    "With `sharded`, the workers gather each block's parameters together, so all must run the same blocks of the "
    "model in every step. A branch that depends on the examples or on chance breaks that. Compute both branches and "
    "select with a mask, move the branch into one block, or use --pattern allreduce."
)


def different_parts(lockstep: Lockstep) -> Mismatch:
    return Mismatch(f"The workers ran different parts of the model in step {lockstep.steps + 1}. {SAME_BLOCKS}")


class LockstepLink(WrappedLink):
    """A link that checks before each collective that all workers are at the same point of the script.

    FSDP can start a collective anywhere in a script. While a step is being skipped, collectives send nothing and
    produce placeholder results.
    """

    def __init__(self, lockstep: Lockstep) -> None:
        super().__init__(lockstep.link)
        self.lockstep = lockstep

    def _intercept(self, name: str, call: Callable[..., T], *inputs: Tensor, output: Tensor | None = None) -> T | None:
        self.lockstep.agree(Call.PARTS)
        if self.lockstep.skipping:
            if output is not None:
                output.zero_()
            return None
        try:
            return call(*inputs)
        except Mismatch as error:
            raise different_parts(self.lockstep) from error


def admit_collective(lockstep: Lockstep, link: Link, nbytes: int) -> bool:
    """Run the checks of ``LockstepLink`` before an NCCL collective. Return False if the step is skipped."""
    sizes = lockstep.agree(Call.PARTS, nbytes)
    if not lockstep.skipping and len(set(sizes)) > 1:
        raise different_parts(lockstep)
    return not lockstep.skipping


def open_process_groups(setup: Setup) -> None:
    """Route FSDP's collectives through the lockstep check until training ends."""
    excepthook = sys.excepthook
    if setup.link.transport == "nccl":
        admit = partial(admit_collective, setup.lockstep)
        setup.cleanup.enter_context(nccl_groups(setup.link, {}, admit))
    else:
        link = LockstepLink(setup.lockstep)
        setup.cleanup.enter_context(process_groups(link))
    sys.excepthook = excepthook  # torch's hook would prefix every line with the rank
    setup.cleanup.enter_context(patch_dtensor_for_scripts())


class ShardedState(PatternState):
    """The shards of the accumulated gradients."""

    def __init__(self, setup: Setup, log: GatherLog) -> None:
        super().__init__(setup)
        self.log = log
        self._before_skip: dict[str, Tensor] | None = None

    def gradients(self) -> dict[str, Tensor]:
        return {name: full_tensor(shard).cpu() for name, shard in self._shards().items()}

    def load_gradients(self, gradients: Mapping[str, Tensor]) -> None:
        for name, gradient in gradients.items():
            p = self.params[name]
            p.grad = distributed_like(gradient, p)
            self.log.used.add(id(p))

    def begin_skip(self) -> None:
        """Set the gradients aside, because the rest of a skipped step adds placeholders to them."""
        self._before_skip = {name: shard.clone() for name, shard in self._shards().items()}

    def end_skip(self, skipper: int) -> None:
        """Restore the gradients from before the skipped step, or clear them if rank ``skipper`` has none."""
        has_some = any(local(shard).any() for shard in self._shards().values())
        is_kept = all_gather_object(self.setup.link, has_some)[skipper]
        if self._before_skip is not None:
            for name, p in self.params.items():
                p.grad = self._before_skip.get(name) if is_kept else None
        self._before_skip = None

    def _shards(self) -> dict[str, Tensor]:
        return {name: p.grad for name, p in self.params.items() if p.grad is not None}


class ShardedStrategy(SynchronousStrategy):
    """A strategy that shards the model with FSDP, and checks that all workers run the same blocks of it."""

    state: ShardedState

    def __post_init__(self) -> None:
        super().__post_init__()
        setup = self.setup
        link = setup.link
        self._stepped_at = -1  # the batch count at the last step
        open_process_groups(setup)

        # These need the unsharded model.
        self.replica = setup.make_replica()
        self.running = RunningBuffers(self.replica, link)
        layouts = {name: torch.empty_like(p, device="meta") for name, p in setup.model.named_parameters()}

        # Replace each parameter with this worker's shard.
        pattern = cast(Sharded, self.replica.ctx.pattern)
        mesh = make_mesh(link, setup.device, {"sharded": link.world})
        self.sharder = WeightedSharder(mesh, pattern.reshard)
        self.log = self.sharder.log
        self.successors = shard(setup.modules, self.sharder)
        self.state_dicts = FullStateDicts(setup, layouts)
        self.state = ShardedState(setup, self.log)

    def add_optimizer(self, optimizer: Optimizer) -> None:
        if type(optimizer) not in ELEMENTWISE:
            raise Incompatible(
                f"With `sharded`, the optimizer updates parameter shards, but {type(optimizer).__name__} is not known "
                f"to be elementwise, unlike PyTorch's SGD and AdamW. Use --pattern allreduce, or {WRITE_A_TASK}. "
                "Task.optimizer may return any optimizer."
            )

        # Point the optimizer at the shards, and shard any state that it has.
        states = {id(p): state for p, state in optimizer.state.items()}
        optimizer.state.clear()
        for group in optimizer.param_groups:
            for index, old in enumerate(group["params"]):
                new = self.successors.get(old, old)
                group["params"][index] = new
                for key, value in states.get(id(old), {}).items():
                    if new is not old:
                        value = local_state(optimizer, key, value, new)
                    optimizer.state[new][key] = value

        super().add_optimizer(optimizer)
        self.state_dicts.add_optimizer(optimizer)

    def set_factor(self, factor: float) -> None:
        self.sharder.weight = factor / self.setup.link.world

    def leaves(self) -> Iterable[Tensor]:
        params = (p for group in fsdp_groups(self.setup.model) for p in group.fsdp_params)
        return (p._unsharded_param for p in params if hasattr(p, "_unsharded_param"))

    def before_forward(self, module: nn.Module) -> None:
        self.lockstep.skipping = False
        checksums = self.lockstep.agree(Call.FORWARD, self.state_dicts.loaded_checksum)
        if not are_close(checksums):
            raise Mismatch(f"The workers loaded their shards from different models. {LOAD_TOGETHER}")
        self.state_dicts.check_not_modified()

    def before_step(self, optimizer: Optimizer) -> None:
        super().before_step(optimizer)
        lockstep = self.lockstep
        if lockstep.skipping:
            return
        link = lockstep.link
        log = self.log
        replica = self.replica

        # Compare the buffers.
        if self.buffer_check.is_due(lockstep.steps):
            own_buffers = self.buffer_check.checksum(lockstep.steps)
            self.buffer_check.compare(lockstep.agree(Call.SYNC, own_buffers))
        replica.late_buffers = replica.buffers.after_step()

        # One all-reduce finds the range of the gather orders, any late buffers, and the parameters that were used.
        params = parameters_of(optimizer)
        summary = [log.order, -log.order, len(replica.late_buffers)]
        summary += [id(p) in log.used for p in params]
        largest = torch.tensor(summary, dtype=torch.int64)
        link.all_reduce([largest], "max")
        max_order, negated_min_order, late_buffers, *used = largest.tolist()
        if max_order != -negated_min_order:
            raise different_parts(lockstep)

        # Drop the gradients of unused parameters, which AdamW would update even with a zero gradient.
        for p, is_used in zip(params, used, strict=True):
            log.used.discard(id(p))
            if not is_used:
                p.grad = None

        # Average the buffers.
        if late_buffers:
            sync_late_buffers(replica, link)
            self.running = RunningBuffers(replica, link)
        if self.running.count:
            link.all_reduce(self.running.stage(1 / link.world))
            self.running.finish(1.0)

    def after_step(self) -> None:
        self._stepped_at = self.lockstep.batches

    def take_gradients_of(self, skipper: int) -> None:
        self.state.end_skip(skipper)
        self.log.order = 0
        for module in self.setup.modules:
            forget_forward(module)

    def reconcile(self, positions: Sequence[Position]) -> bool:
        lockstep = self.lockstep
        calls = {each.call for each in positions}
        if Call.WHOLE in calls:
            return self._reconcile_state_dict(positions)

        # Only a training step can be skipped. Any other use of the model needs all workers.
        has_stepped = self._stepped_at == lockstep.batches
        if Call.FORWARD in calls or (Call.PARTS in calls and has_stepped):
            return lockstep.require_same_call(positions, TOGETHER)
        if Call.PARTS in calls and Call.BATCH not in calls:
            return lockstep.require_same_call(positions, f"{SAME_BLOCKS} {TOGETHER}")

        may_proceed = super().reconcile(positions)
        if lockstep.skipping:
            self.state.begin_skip()
        return may_proceed

    def _reconcile_state_dict(self, positions: Sequence[Position]) -> bool:
        """Gather the state dict that the lowest rank asks for. Return True if this worker has asked for it too."""
        if self.skipper is not None:
            return self.lockstep.require_same_call(positions, TOGETHER)
        first = next(each for each in positions if each.call is Call.WHOLE)
        own_position = positions[self.setup.link.rank]
        if own_position.call is Call.WHOLE and own_position.detail == first.detail:
            return True
        self.state_dicts.help_gather(int(first.detail))
        return False
