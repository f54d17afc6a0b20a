"""A forward pass of a model that is not split yet, which holds the values of only one block at a time."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import _disable_current_modes

from weft.engine.context import Context
from weft.engine.model.blocks import find_blocks
from weft.engine.model.parameters import restore_order
from weft.patterns.model_parallel.pipeline.stage_runner import seeded_as_stages
from weft.patterns.model_parallel.planning.facts import PipelineFacts


@contextmanager
def block_by_block(
    ctx: Context, model: nn.Module, borrow: Callable[..., Tensor], seed: int, notify: Callable[..., object]
) -> Iterator[None]:
    """Let ``model`` run on this worker's device, although its tensors are deferred or in host memory.

    Args:
        borrow: ``InitialWeights.borrow``, which returns a tensor's values on the device.
        notify: Tells the waiting ranks of progress, or passes them a request.
    """
    blocks = find_blocks(ctx.task, model, disjoint=False).values()
    in_blocks = {module for block in blocks for module in block.modules()}
    running = {id(model.get_buffer(buffer.name)) for buffer in ctx.facts.model.running}
    held = {block: ExitStack() for block in blocks}
    hold = partial(holding_values, partial(borrow, notify), ctx.device)

    def enter(block: nn.Module, args: Any) -> None:
        held[block].enter_context(hold(block.modules()))

    def leave(block: nn.Module, args: Any, output: Any) -> None:
        held[block].close()
        notify()

    with ExitStack() as stack:
        for parameter in model.parameters():  # the pass may fail while the task has frozen some
            stack.callback(parameter.requires_grad_, parameter.requires_grad)
        stack.enter_context(hold((module for module in model.modules() if module not in in_blocks), as_leaves=True))
        stack.enter_context(hold(in_blocks, only=running))  # a block's next call may read what this one has written
        for block in blocks:
            stack.enter_context(held[block])
            stack.enter_context(block.register_forward_pre_hook(enter, prepend=True))
            stack.enter_context(block.register_forward_hook(leave))

        if pipeline := PipelineFacts.find(ctx.facts):
            stack.enter_context(seeded_as_stages(ctx.task, model, pipeline, seed))
        yield


@contextmanager
def holding_values(
    values_of: Callable[[Tensor], Tensor],
    device: torch.device,
    modules: Iterable[nn.Module],
    only: Collection[int] | None = None,
    as_leaves: bool = False,
) -> Iterator[None]:
    """Replace the tensors of ``modules`` that are not on ``device`` with copies.

    Args:
        only: The IDs of the tensors to replace.
        as_leaves: Whether the copies are leaves, which a task can freeze, but which the autograd graph keeps alive.
    """
    copies: dict[int, Tensor] = {}
    with ExitStack() as stack:
        for module in modules:
            stack.callback(restore_order, module, list(module._parameters))
            stores: list[dict[str, Any]] = [module._parameters, module._buffers]
            for tensors in stores:
                for name, tensor in tensors.items():
                    if (
                        tensor is None
                        or tensor.device.type == device.type
                        or (only is not None and id(tensor) not in only)
                    ):
                        continue
                    if id(tensor) not in copies:
                        copies[id(tensor)] = copy_to(device, tensor, values_of, as_leaves)
                    tensors[name] = copies[id(tensor)]
                    stack.callback(put_back, module, tensors, name, tensor)
        yield


def put_back(module: nn.Module, tensors: dict[str, Any], name: str, tensor: Tensor) -> None:
    if name not in tensors:  # a copy is no Parameter, so removing its parametrization has made it a buffer
        module._buffers.pop(name, None)
    tensors[name] = tensor


def copy_to(device: torch.device, tensor: Tensor, values_of: Callable[[Tensor], Tensor], as_leaf: bool) -> Tensor:
    if type(tensor) not in (Tensor, nn.Parameter):
        raise NotImplementedError(f"a copy of a {type(tensor).__name__} may behave differently")
    with _disable_current_modes(), torch.autocast("cpu", enabled=False):
        with torch.no_grad():
            values = values_of(tensor)
        if as_leaf:
            values.requires_grad_(tensor.requires_grad)
        elif tensor.requires_grad:
            values.add_(torch.zeros((), dtype=values.dtype, device=device, requires_grad=True))
    vars(values).update(vars(tensor))
    return values
