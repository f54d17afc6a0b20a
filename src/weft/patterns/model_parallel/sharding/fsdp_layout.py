"""``fully_shard`` for parameters with their own memory layout or gather precision, which FSDP itself lacks."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor


def shard_module(module: nn.Module, **options: Any) -> None:
    """Apply ``fully_shard`` with ``options``. The shards are contiguous, and gathered parameters keep their strides."""
    strides = {
        (owner, name): torch.empty_like(p, device="meta").stride()
        for owner in module.modules()
        for name, p in owner.named_parameters(recurse=False)
        if not isinstance(p, DTensor)
    }
    for owner, name in strides:
        p = owner.get_parameter(name)
        p.data = p.data.contiguous()
    fully_shard(module, **options)
    # With this flag, transformers runs the layers that LayerDrop should skip. generate needs it to stay in step.
    for each in module.modules():
        vars(each)["_is_fsdp_managed_module"] = hasattr(type(each), "generate")
    for group in fsdp_groups(module):
        for param in group.fsdp_params:
            original = strides.get((param._module_info.module, param._module_info.param_name))
            if original is not None and original != param._contiguous_orig_stride:
                gather_with_strides(param, original)


def gather_with_strides(param: Any, strides: tuple[int, ...]) -> None:
    """Rearrange ``param`` in place after each all-gather, which delivers its elements in row-major order."""
    row_major = param._contiguous_orig_stride
    param._contiguous_orig_stride = strides  # FSDP views the gathered memory with these
    init_unsharded_param = param.init_unsharded_param

    def init_and_rearrange() -> None:
        init_unsharded_param()
        gathered = param.unsharded_param.data  # autograd must not see the write, because backward gathers again
        gathered.copy_(gathered.as_strided(gathered.shape, row_major).clone())

    vars(param)["init_unsharded_param"] = init_and_rearrange


def fsdp_groups(model: nn.Module) -> list[Any]:
    """Return FSDP's parameter groups: that of the parameters outside any block, if there are some, and the blocks'."""
    modules = (module for module in model.modules() if isinstance(module, FSDPModule))
    return [group for module in modules for group in module._get_fsdp_state()._fsdp_param_groups]


def reshard_all(model: nn.Module) -> None:
    for group in fsdp_groups(model):
        group.reshard()


def link_requires_grad(model: nn.Module) -> None:
    """Make freezing or unfreezing a parameter apply to both its shard and its gathered copy.

    A task reaches whichever of the two is in the module at that moment. FSDP only copies the shard's flag when it
    gathers, so a parameter that is frozen for one forward pass could stay frozen.
    """
    for group in fsdp_groups(model):
        flags = [param.sharded_param.requires_grad for param in group.fsdp_params]
        for name in ("unshard", "reshard"):
            vars(group)[name] = partial(with_equal_flags, group, flags, getattr(group, name))


def with_equal_flags(group: Any, flags: list[bool], method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Call ``method`` after applying the changes since ``flags`` to both copies of each parameter."""
    for index, param in enumerate(group.fsdp_params):
        shard = param.sharded_param
        gathered = getattr(param, "_unsharded_param", shard)
        if shard.requires_grad != flags[index] or gathered.requires_grad != flags[index]:
            flags[index] = not flags[index]
            shard.requires_grad = gathered.requires_grad = flags[index]
    method(*args, **kwargs)


def gather_in(dtype: str, model: nn.Module, names: list[str]) -> None:
    """Gather the named parameters in ``dtype``. Their shards and their reduced gradients stay in float32."""
    chosen = {id(model.get_parameter(name)) for name in names}
    policy = MixedPrecisionPolicy(getattr(torch, dtype))
    for group in fsdp_groups(model):
        for param in group.fsdp_params:
            if id(param.sharded_param) in chosen:
                param.init_dtype_attrs(policy)
                param.init_dtype_attrs = lambda block_policy: None
                param._get_grad_inner_tensor = lambda grad, inner=param._get_grad_inner_tensor: inner(grad.float())
