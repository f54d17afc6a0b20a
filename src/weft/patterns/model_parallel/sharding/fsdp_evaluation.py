"""Evaluation of a sharded model in which each worker may run different modules, as in ``generate``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map

from weft.comm.link import Link
from weft.engine.model.precision import without_compilation
from weft.patterns.model_parallel.dtensors import SAFE_WHEN_SHARDED
from weft.patterns.model_parallel.sharding.fsdp_layout import fsdp_groups

FINISHED = -1  # requested instead of a block's index


class GatherOnDemand(TorchFunctionMode):
    """A protocol in which all workers on ``link`` help to gather the blocks that any of them needs.

    As a mode, it also gathers the parameters that an operation uses outside their block's forward pass.
    """

    def __init__(self, model: Any, link: Link) -> None:
        self.model = model
        self.link = link
        self.groups = fsdp_groups(model)
        self.owners = {id(p.sharded_param): (k, p) for k, group in enumerate(self.groups) for p in group.fsdp_params}

    @contextmanager
    def serving(self, outside_blocks: bool) -> Iterator[None]:
        """Provide the context for one batch. ``outside_blocks`` enables the mode, which slows every operation."""
        self.model._get_fsdp_state()._lazy_init()  # or the first block to run would become the root
        self.model.unshard()  # the parameters outside any block
        with ExitStack() as undo:
            for index, group in enumerate(self.groups):
                group.pre_forward = partial(self._pre_forward, index, group.pre_forward)
                undo.callback(delattr, group, "pre_forward")
            # With this flag, transformers adds collectives that need the same calls of generate on every worker.
            for module in self.model.modules():
                undo.callback(setattr, module, "_is_fsdp_managed_module", hasattr(type(module), "generate"))
                module._is_fsdp_managed_module = False
            if outside_blocks:
                undo.enter_context(without_compilation())
                undo.enter_context(self)
            yield
        self._request(FINISHED)

    def _request(self, index: int) -> None:
        """Join the other workers' gathers until block ``index`` is gathered, or until all of them have finished."""
        while index == FINISHED or not self.groups[index].is_unsharded:
            # The last block goes first, so that a worker that is ahead completes its pass and rejoins the others.
            chosen = torch.tensor(index, device="cpu")
            self.link.all_reduce([chosen], "max")
            if chosen == FINISHED:
                return
            group = self.groups[chosen]
            group.unshard()
            group.wait_for_unshard()
            if chosen != index:
                release(group)

    def _pre_forward(self, index: int, pre_forward: Any, *args: Any) -> Any:
        self._request(index)
        return pre_forward(*args)

    def _gathered(self, value: Any) -> Any:
        if id(value) not in self.owners:
            return value
        index, param = self.owners[id(value)]
        if self.groups[index].is_unsharded:
            return param.unsharded_param
        self._request(index)
        copy = param.unsharded_param.clone()
        release(self.groups[index])
        return copy

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func not in SAFE_WHEN_SHARDED:
            args, kwargs = tree_map(self._gathered, (args, kwargs))
        return func(*args, **(kwargs or {}))


def release(group: Any) -> None:
    """Free a block if its forward pass would, so that the same blocks stay gathered on every worker."""
    if group._reshard_after_forward:
        group.reshard()
