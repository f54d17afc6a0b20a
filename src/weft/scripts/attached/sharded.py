"""The `sharded` pattern for scripts. Each worker holds one shard of every parameter.

The ``state_dict`` of the model and the optimizer is still unsharded, as the script expects. It is gathered into host
memory, because it may not fit on one GPU.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_map

from weft.comm.link import Link, T, WrappedLink, all_gather_object
from weft.comm.nccl_groups import make_mesh, nccl_groups
from weft.comm.process_group_backend import process_groups
from weft.engine.training.gradient_all_reduce import RunningBuffers, sync_late_buffers
from weft.engine.training.memory_layout import in_layout_of
from weft.engine.training.optimizers.elementwise_optimizers import ELEMENTWISE
from weft.errors import Incompatible, Mismatch
from weft.patterns.model_parallel.dtensors import distributed_like, full_tensor, local
from weft.patterns.model_parallel.replica.live_sharding import (
    WeightedGatherLog,
    forget_forward,
    patch_dtensor_for_scripts,
    shard,
)
from weft.patterns.model_parallel.replica.optimizer_step import local_state
from weft.patterns.model_parallel.sharded import Sharded
from weft.scripts.attached.hooks import Hook
from weft.scripts.attached.lockstep import Call, Lockstep, Position
from weft.scripts.attached.synchronous import Synchronous
from weft.scripts.attached.training import LOAD_TOGETHER
from weft.scripts.checksums import are_close, checksum_of_samples
from weft.scripts.request import WRITE_A_TASK
from weft.scripts.script_model import ScriptModel, parameters_of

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


class ShardedTraining(Synchronous):
    def start(self) -> None:
        super().start()
        self.log = WeightedGatherLog()
        self.at_end = contextlib.ExitStack()
        on_error = sys.excepthook
        if self.link.transport == "nccl":
            self.at_end.enter_context(nccl_groups(self.link, {}, self._admit))
        else:
            self.at_end.enter_context(process_groups(LockstepLink(self.lockstep)))
        sys.excepthook = on_error  # torch's hook would prefix every line with the rank
        self.at_end.enter_context(patch_dtensor_for_scripts())
        self.replica = ScriptModel(self.model, self.config, self.facts, self.link, self.recorder.emit)
        self.running = RunningBuffers(self.replica, self.link)
        mesh = make_mesh(self.link, self.device, {"sharded": self.link.world})
        layouts = {name: torch.empty_like(p, device="meta") for name, p in self.model.named_parameters()}
        self.successors = shard(self.modules, mesh, cast(Sharded, self.replica.ctx.pattern).reshard, self.log)
        #: Each shard's parameter as a meta tensor. Gathered state gets its layout, so that it loads without Weft.
        self._layouts = {id(p): layouts[name] for name, p in self.model.named_parameters()}
        #: The state_dict methods that one worker may call alone. The others help gather at their next lockstep check.
        self.state_dicts: list[Callable[[], Any]] = []
        self._helps = False
        self._loaded = 0.0  # checksum of the last state passed to load_state_dict
        self._stepped_at = -1  # the batch count at the last step
        #: Version counters of the tensors in the last state_dict, with their values at that time.
        self._handed_out: list[tuple[Tensor, int]] = []
        self._before_skip: dict[str, Tensor] | None = None  # the gradients before a skipped step
        for module in self.modules:
            gather = partial(self._gather_state_dict, len(self.state_dicts))
            self.state_dicts.append(module.state_dict)
            self.handles.append(module.register_state_dict_post_hook(Hook(gather)))
            self.handles.append(module.register_load_state_dict_pre_hook(Hook(self._before_load)))

    def _admit(self, link: Link, nbytes: int) -> bool:
        """Run the checks of ``LockstepLink`` before an NCCL collective. Return False if the step is skipped."""
        sizes = self.lockstep.agree(Call.PARTS, nbytes)
        if not self.lockstep.skipping and len(set(sizes)) > 1:
            raise different_parts(self.lockstep)
        return not self.lockstep.skipping

    def add_optimizer(self, optimizer: Optimizer) -> None:
        if type(optimizer) not in ELEMENTWISE:
            raise Incompatible(
                f"With `sharded`, the optimizer updates parameter shards, but {type(optimizer).__name__} is not known "
                f"to be elementwise, unlike PyTorch's SGD and AdamW. Use --pattern allreduce, or {WRITE_A_TASK}. "
                "Task.optimizer may return any optimizer."
            )
        states = {id(p): state for p, state in optimizer.state.items()}
        optimizer.state.clear()
        for group in optimizer.param_groups:
            for place, old in enumerate(group["params"]):
                group["params"][place] = new = self.successors.get(old, old)
                for key, value in states.get(id(old), {}).items():
                    optimizer.state[new][key] = value if new is old else local_state(optimizer, key, value, new)
        super().add_optimizer(optimizer)
        self.handles.append(
            optimizer.register_state_dict_post_hook(partial(self._gather_state_dict, len(self.state_dicts)))
        )
        self.handles.append(optimizer.register_load_state_dict_pre_hook(shard_optimizer_state))
        self.state_dicts.append(optimizer.state_dict)

    def set_factor(self, factor: float) -> None:
        super().set_factor(factor)
        self.log.weight = factor / self.link.world

    def before_forward(self, module: nn.Module) -> None:
        self.lockstep.skipping = False
        if not are_close(self.lockstep.agree(Call.FORWARD, self._loaded)):
            raise Mismatch(f"The workers loaded their shards from different models. {LOAD_TOGETHER}")
        if any(counter._version != before for counter, before in self._handed_out):
            self.recorder.warn(
                "The script modified a tensor from model.state_dict(). With `sharded`, that tensor is a copy, so the "
                "model did not change. To change the model, call model.load_state_dict(...)."
            )
        self._handed_out = []

    def _before_load(self, module: nn.Module, state: dict[str, Any], prefix: str, *unused: Any) -> None:
        given = (state.get(prefix + name) for name, _ in module.named_parameters())
        self._loaded = checksum_of_samples(each for each in given if type(each) is Tensor)
        self._handed_out = []
        shard_model_state(module, state, prefix)

    def after_step(self) -> None:
        self._stepped_at = self.lockstep.batches

    def reconcile(self, positions: Sequence[Position]) -> bool:
        asked = [int(each.detail) for each in positions if each.call is Call.WHOLE]
        if not asked:
            calls = {each.call for each in positions}
            if Call.FORWARD in calls or (Call.PARTS in calls and self._stepped_at == self.lockstep.batches):
                return self.lockstep.require_same_call(positions, TOGETHER)
            if Call.PARTS in calls and Call.BATCH not in calls:
                return self.lockstep.require_same_call(positions, f"{SAME_BLOCKS} {TOGETHER}")
            goes_ahead = super().reconcile(positions)
            if self.lockstep.skipping:
                self._before_skip = {n: p.grad.clone() for n, p in self.params.items() if p.grad is not None}
            return goes_ahead
        if self._skipper is not None:
            return self.lockstep.require_same_call(positions, TOGETHER)
        own = positions[self.link.rank]
        if own.call is Call.WHOLE and own.detail == asked[0]:
            return True
        self._helps = True
        try:
            self.state_dicts[asked[0]]()
        finally:
            self._helps = False
        return False

    def _gather_state_dict(self, number: int, owner: Any, state: dict[str, Any], *unused: Any) -> None:
        keeps = not self._helps
        if keeps:
            self.lockstep.skipping = False  # gathering needs all workers, so a skipped batch must raise an error
            self.lockstep.agree(Call.WHOLE, number)
        gathered: dict[int, Any] = {}

        def gather(value: Any, param: Tensor) -> Any:
            if id(value) not in gathered:
                found = full_tensor(value)
                if keeps and found is not value:
                    found = in_layout_of(found, self._layouts.get(id(param), found))
                gathered[id(value)] = None if not keeps else found.cpu() if isinstance(found, Tensor) else found
            return gathered[id(value)]

        if isinstance(owner, Optimizer):
            params = list(parameters_of(owner))
            state["state"] = {k: tree_map(partial(gather, param=params[k]), own) for k, own in state["state"].items()}
            return
        prefix = unused[0]
        with torch.no_grad():
            for name, p in owner.named_parameters(remove_duplicate=False):  # tied parameters remain one tensor
                if prefix + name in state:
                    state[prefix + name] = gather(p, p)
        self._handed_out = [counter_of(each) for each in gathered.values() if keeps and not each.is_inference()]

    def before_step(self, optimizer: Optimizer) -> None:
        super().before_step(optimizer)
        if self.lockstep.skipping:
            return
        params, replica = parameters_of(optimizer), self.replica
        if self.buffer_check.is_due(self.lockstep.steps):
            self.buffer_check.compare(self.lockstep.agree(Call.SYNC, self.buffer_check.checksum(self.lockstep.steps)))
        replica.late_buffers = replica.buffers.after_step()
        own = [self.log.order, -self.log.order, len(replica.late_buffers), *(id(p) in self.log.used for p in params)]
        self.link.all_reduce([largest := torch.tensor(own, dtype=torch.int64)], "max")
        last, first, late, *used = largest.tolist()
        if last != -first:
            raise different_parts(self.lockstep)
        for p, is_used in zip(params, used, strict=True):
            self.log.used.discard(id(p))
            if not is_used:  # AdamW would update the parameter even with a zero gradient
                p.grad = None
        if late:
            sync_late_buffers(replica, self.link)
            self.running = RunningBuffers(replica, self.link)
        if self.running.count:
            self.link.all_reduce(self.running.stage(1 / self.link.world))
            self.running.finish(1.0)

    def take_gradients_of(self, skipper: int) -> None:
        has_some = any(p.grad is not None and bool(local(p.grad).any()) for p in self.params.values())
        kept = all_gather_object(self.link, has_some)[skipper]
        if self._before_skip is not None:
            for name, p in self.params.items():
                p.grad = self._before_skip.get(name) if kept else None
        self._before_skip, self.log.order = None, 0
        for module in self.modules:
            forget_forward(module)

    def gradients(self) -> dict[str, Tensor]:
        return {name: full_tensor(p.grad).cpu() for name, p in self.params.items() if p.grad is not None}

    def load_gradients(self, gradients: Mapping[str, Tensor]) -> None:
        for name, gradient in gradients.items():
            p = self.params[name]
            p.grad = distributed_like(gradient, p)
            self.log.used.add(id(p))

    def close(self) -> None:
        super().close()
        self.at_end.close()


def counter_of(tensor: Tensor) -> tuple[Tensor, int]:
    """Return an empty tensor that shares the version counter of ``tensor``, and the current version.

    This allows detecting in-place writes to ``tensor`` without keeping its memory alive.
    """
    counter = tensor.detach()
    counter.data = tensor.new_empty(0)
    return counter, counter._version


def shard_model_state(module: nn.Module, state: dict[str, Any], prefix: str) -> None:
    forget_forward(module)
    for name, p in module.named_parameters(prefix.removesuffix("."), remove_duplicate=False):
        if type(state.get(name)) in (Tensor, nn.Parameter) and state[name].shape == p.shape:
            state[name] = distributed_like(state[name].detach(), p)


def shard_optimizer_state(optimizer: Optimizer, saved: dict[str, Any]) -> dict[str, Any]:
    params = dict(zip((k for group in saved["param_groups"] for k in group["params"]), parameters_of(optimizer)))
    parts = {
        k: {key: local_state(optimizer, key, value, params[k]) for key, value in state.items()}
        for k, state in saved["state"].items()
    }
    return saved | {"state": parts}
