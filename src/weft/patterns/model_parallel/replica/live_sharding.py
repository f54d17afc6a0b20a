"""Shards a model that a script has made, and whose parameters its optimizer holds already."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial, partialmethod
from typing import Any, cast
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.utils import clip_grad
from torch.utils.weak import WeakIdKeyDictionary

from weft.errors import Incompatible
from weft.patterns.model_parallel.blocks import outermost, with_own_parameters
from weft.patterns.model_parallel.replica.dtensors import local, whole
from weft.patterns.model_parallel.replica.fsdp_hooks import GatherLog, install_hooks
from weft.patterns.training.exchanged_parameters import keeping_attributes


class ReplacedParameter(nn.Parameter):
    """What a script has kept from before: clipping it, or averaging it, would do nothing and say nothing."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        raise Incompatible(
            "the script uses a parameter that it took from the model before run.prepare, and `sharded` has put parts in its place: ask model.parameters() after "
            "run.prepare, and give each optimizer to it."
        )


class WeighingLog(GatherLog):
    """Also multiplies this worker's gradients by ``weight`` before they are summed: a script's backward knows nothing of that."""

    weight = 1.0

    def watch(self, module: FSDPModule) -> None:
        super().watch(module)
        for group in module._get_fsdp_state()._fsdp_param_groups:
            vars(group)["post_backward"] = partial(self._weigh, group, group.post_backward)

    def _weigh(self, group: Any, reduce: Callable[..., None], *unused: Any) -> None:
        for p in group.fsdp_params:
            if hasattr(p, "_unsharded_param") and (gradient := p.unsharded_param.grad) is not None:
                gradient.mul_(self.weight) if self.weight else gradient.zero_()
        reduce(*unused)


def shard(modules: Sequence[nn.Module], world: int, reshard: bool, log: WeighingLog) -> WeakIdKeyDictionary:
    """In place, over torch's default group. Returns the new parameters by the old ones."""
    mesh = init_device_mesh("cpu", (world,))
    successors = WeakIdKeyDictionary()
    for model in modules:
        before = dict(model.named_parameters())
        check(model)
        for p in before.values():
            p.data = p.data.contiguous()
        names = {module: name for name, module in model.named_modules()}
        blocks = with_own_parameters(model, {names[block]: block for block in outermost(model)})
        with keeping_attributes(model):
            for block in blocks.values():
                if type(block).forward is not nn.Module.forward:  # a container is never called, and so never gathered
                    fully_shard(block, mesh=mesh, reshard_after_forward=reshard)
            fully_shard(model, mesh=mesh, reshard_after_forward=reshard)
        cast(FSDPModule, model).set_reduce_scatter_unused_params(True)
        install_hooks(model, log)
        for name, new in model.named_parameters():
            old = before[name]
            successors[old] = new
            old.grad, old.data = None, old.new_empty(0)
            old.__class__ = ReplacedParameter
    return successors


def forget_forward(model: nn.Module) -> None:
    """Lets go of what was gathered for a backward that does not come."""
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.reshard()


def check(model: nn.Module) -> None:
    cure = "or use --pattern allreduce"
    if any(isinstance(m, torch.jit.ScriptModule) or hasattr(m, "_orig_mod") for m in model.modules()):
        raise Incompatible(
            f"`sharded` takes the model apart, and it is compiled: give run.prepare the plain one, {cure}."
        )
    if type(model).forward is nn.Module.forward:
        raise Incompatible(
            f"`sharded` gathers parameters when their model is called, and {type(model).__name__} has no forward: put it into one that has, {cure}."
        )
    if any(getattr(module, "sparse", False) is True for module in model.modules()):
        raise Incompatible(f"`sharded` cannot cut sparse gradients: write sparse=False, {cure}.")
    for name, p in model.named_parameters():
        if p.device.type != "cpu":
            raise Incompatible(
                f"`sharded` runs on CPUs so far, and {name!r} lies on {p.device}: leave it on the CPU, {cure}."
            )
        if not p.dim():
            raise Incompatible(
                f"`sharded` cuts parameters by rows, and {name!r} has none: give it the shape (1,), {cure}."
            )


@contextlib.contextmanager
def parts_as_wholes() -> Iterator[None]:
    """Meanwhile DTensors are safe in a script that does not know of them.

    torch by itself reads the number of this worker's part where that of the whole is meant (``p.grad.norm().item()``), and drops what is assigned to ``p.data``.
    """
    norm = clip_grad._get_total_norm
    reading = {name: partialmethod(read_whole, name) for name in ("item", "tolist", "__float__", "__int__", "__bool__")}
    with (
        patch.object(clip_grad, "_get_total_norm", lambda *args, **kwargs: whole(norm(*args, **kwargs))),
        patch.multiple(DTensor, data=property(cast(Any, Tensor).data.__get__, refuse_assignment), **cast(Any, reading)),
    ):
        yield


def read_whole(tensor: DTensor, method: str) -> Any:
    return getattr(whole(tensor.detach()), method)()


def refuse_assignment(tensor: DTensor, value: Tensor) -> None:
    if (
        value is not tensor and local(value).data_ptr() != local(tensor).data_ptr()
    ):  # `p.data += x` assigns it to itself
        raise Incompatible(
            "under `sharded` what is assigned to p.data would be lost: write in place (p.data.copy_(...), p.data.clamp_(...)), or use --pattern allreduce."
        )
