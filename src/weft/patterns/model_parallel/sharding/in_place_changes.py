"""Lets a model change the inputs and outputs of a sharded block in place.

FSDP passes a block views of its inputs, which autograd does not allow to be changed. It also puts hooks on the outputs,
which autograd drops if an output is a view and is changed. Copies avoid both problems.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.fsdp._common_utils import collect_grad_tensors, replace_grad_tensors
from torch.utils._pytree import tree_map_only

from weft.patterns.model_parallel.sharding.fsdp_layout import fsdp_groups


def allow_in_place_changes(block: nn.Module) -> None:
    """Hook the sharded ``block``, so that it receives copies and returns no views."""
    copied: list[tuple[Tensor, Tensor]] = []

    def copy_inputs(register_hook: Callable[..., Any], *inputs: Any) -> Any:
        views = register_hook(*inputs)
        if not torch.is_grad_enabled():
            return views
        copies = [view.clone() for view in collect_grad_tensors(views)]
        copied.extend(zip(collect_grad_tensors(inputs), copies, strict=True))
        return replace_grad_tensors(views, iter(copies))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def write_back(*hook_args: Any) -> None:
        while copied:
            original, copy = copied.pop()
            if copy._version:
                original.copy_(copy)

    for group in fsdp_groups(block):
        vars(group)["_register_post_backward_hook"] = partial(copy_inputs, group._register_post_backward_hook)
    block.register_forward_hook(write_back, always_call=True)
    block.register_forward_hook(copy_views, prepend=True)


@torch.compiler.disable  # type: ignore[untyped-decorator]
def copy_views(block: nn.Module, args: Any, output: Any) -> Any:
    """Replace each view in ``output`` that needs a gradient with a copy. This is a forward hook."""
    copies = {id(tensor): tensor.clone() for tensor in collect_grad_tensors(output) if tensor._base is not None}
    return tree_map_only(Tensor, lambda tensor: copies.get(id(tensor), tensor), output) if copies else None


def ignore_view_warning(module: nn.Module) -> None:
    """Silence FSDP's warning that a sharded module of this class has returned a view."""
    warnings.filterwarnings("ignore", re.escape(f"FSDP2-wrapped module ({type(module).__name__}) returned a view"))
