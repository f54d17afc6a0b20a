"""Lets the workers of a sharded model skip different blocks of a list, as they do with LayerDrop.

A worker still joins the collectives of a block that it skips. It passes a scalar through that block's FSDP hooks, and
adds the result, which is zero, to its loss. Autograd runs nodes in the reverse order of their creation, so the
collectives of the backward pass also stay in step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten, tree_leaves

from weft.patterns.model_parallel.sharding.fsdp_hooks import pass_through_hooks
from weft.patterns.model_parallel.sharding.random_skips import BlockList


def loss_with_stand_ins(skippable: Sequence[BlockList], device: torch.device, loss: Callable[[], Tensor]) -> Tensor:
    """Compute ``loss``, and stand in for each block of ``skippable`` that it skips."""
    zeros: list[Tensor] = []
    with ExitStack() as hooks:
        for owner, blocks in skippable:
            stand_ins = StandIns(blocks, device, zeros)
            hooks.enter_context(owner.register_forward_hook(stand_ins.after_owner, prepend=True))
            for block in blocks:
                hook = block.register_forward_pre_hook(stand_ins.before_block, prepend=True, with_kwargs=True)
                hooks.enter_context(hook)
        result = loss()
    for zero in zeros:
        result = result + zero.to(result.dtype)
    return result


class StandIns:
    """The hooks for one list of blocks. They collect the results of the stand-ins in ``zeros``."""

    def __init__(self, blocks: Sequence[nn.Module], device: torch.device, zeros: list[Tensor]) -> None:
        self.blocks = blocks
        self.device = device
        self.zeros = zeros
        self._next = 0
        self._has_gradient = False  # whether one would reach the next block, if none were skipped

    def before_block(self, block: nn.Module, args: Any, kwargs: Any) -> Any:
        leaves, structure = tree_flatten((args, kwargs))
        has_input_gradient = needs_gradient(leaves)
        self._has_gradient |= has_input_gradient
        index = self.blocks.index(block)
        self._stand_in_until(index)
        self._next = index + 1
        self._has_gradient |= needs_gradient(list(block.parameters()))
        if has_input_gradient or not (self._has_gradient and torch.is_grad_enabled()):
            return None

        # FSDP would postpone this block's reduction, but only on the workers that have skipped all earlier ones.
        for position, leaf in enumerate(leaves):
            if isinstance(leaf, Tensor) and leaf.is_floating_point():
                leaves[position] = leaf.detach().requires_grad_()
                break
        return structure.unflatten(leaves)

    def after_owner(self, owner: nn.Module, args: Any, output: Any) -> None:
        if not self._next:  # no block has shown whether the list's input has a gradient
            self._has_gradient = needs_gradient(tree_leaves(output))
        self._stand_in_until(len(self.blocks))
        self._next = 0
        self._has_gradient = False

    def _stand_in_until(self, stop: int) -> None:
        for block in self.blocks[self._next : stop]:
            self._has_gradient |= needs_gradient(list(block.parameters()))
            zero = torch.zeros((), device=self.device, requires_grad=self._has_gradient)
            self.zeros.append(pass_through_hooks(block, zero))


def needs_gradient(values: Sequence[Any]) -> bool:
    return any(isinstance(value, Tensor) and value.requires_grad for value in values)
