"""``fully_shard`` for parameters with their own memory layout, dtype or gather precision, which FSDP itself lacks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.fsdp._fully_shard import _fully_shard
from torch.distributed.tensor import DTensor

from weft.user_code.patching import wrapped


def shard_module(module: nn.Module, params: Sequence[nn.Parameter], **options: Any) -> None:
    """Apply ``fully_shard`` with ``options`` to exactly ``params``, which may be inside of sharded submodules.

    The shards are contiguous, and gathered parameters keep their strides.
    """
    plain = [p for p in params if not isinstance(p, DTensor)]
    strides = {p: torch.empty_like(p, device="meta").stride() for p in plain}
    for p in plain:
        p.data = p.data.contiguous()

    def init_groups(init_group: Callable[..., None], state: Any, found: Any, *args: Any, **kwargs: Any) -> None:
        for members in by_gradient_dtype(params):
            init_group(state, members, *args, **kwargs)
            for p, param in zip(members, state._fsdp_param_groups[-1].fsdp_params, strict=True):
                if strides.get(p, param._contiguous_orig_stride) != param._contiguous_orig_stride:
                    gather_with_strides(param, strides[p])

    with wrapped(_fully_shard, "_init_param_group", init_groups):
        fully_shard(module, ignored_params=set(module.parameters()) - set(params), **options)
    # With this flag, transformers runs the layers that LayerDrop should skip. generate needs it to stay in step.
    for each in module.modules():
        vars(each)["_is_fsdp_managed_module"] = hasattr(type(each), "generate")


def unsharded_parameters(module: nn.Module) -> list[nn.Parameter]:
    """Return the parameters of ``module`` that FSDP can shard and has not sharded yet, in the order that it uses."""
    sharded = {param.sharded_param for group in fsdp_groups(module) for param in group.fsdp_params}

    def children_first(owner: nn.Module) -> Iterator[nn.Parameter]:
        for child in owner.children():
            yield from children_first(child)
        yield from owner.parameters(recurse=False)

    return [p for p in dict.fromkeys(children_first(module)) if p.dim() and p not in sharded]


def by_gradient_dtype(params: Sequence[nn.Parameter]) -> list[list[nn.Parameter]]:
    """Divide ``params`` into as few groups as possible, given that FSDP reduces each group in one dtype."""
    dtypes = list(dict.fromkeys(p.dtype for p in params if p.requires_grad))
    groups: dict[int, list[nn.Parameter]] = {}
    for p in params:
        groups.setdefault(dtypes.index(p.dtype) if p.dtype in dtypes else 0, []).append(p)
    return list(groups.values())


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


def keep_class_paths(model: nn.Module) -> None:
    """Give the subclasses that FSDP has created the import paths of the original classes.

    transformers finds the layers that record ``hidden_states`` and ``router_logits`` by the path of the model's class.
    """
    for cls in {type(module) for module in model.modules() if isinstance(module, FSDPModule)}:
        original = cls.__bases__[-1]
        cls.__module__ = original.__module__
        cls.__qualname__ = original.__qualname__
