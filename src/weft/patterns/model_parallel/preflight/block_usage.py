"""Finds the parameters that a loss needs while FSDP would not have their block gathered."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import _common_utils  # its functions are missing in the older torch that pipelines support
from torch.utils._pytree import tree_leaves

from weft.engine.model.function_mode import FunctionMode
from weft.engine.model.precision import without_compilation
from weft.patterns.model_parallel.dtensors import is_safe_when_sharded


@dataclass
class BlockUsage:
    """What one forward pass has shown.

    Attributes:
        calls: The blocks that were called, in order.
        used_outside: The parameters that were used outside their block, or that a module outside it shares.
        exposed: The other parameters of which a view has left their block.
        changing_inputs: The blocks that have changed an input in place.
    """

    calls: list[str] = field(default_factory=list)
    used_outside: set[str] = field(default_factory=set)
    changing_inputs: set[str] = field(default_factory=set)
    exposed: set[str] = field(default_factory=set)


def trace_usage(
    model: nn.Module, blocks: Mapping[str, nn.Module], loss: Callable[[], Tensor], reshards: bool
) -> BlockUsage:
    """Run ``loss`` on the unsplit ``model``.

    Args:
        reshards: Whether blocks are freed after their forward pass.
    """
    tracer = UsageTracer(model, blocks, reshards)
    with ExitStack() as hooks, without_compilation():
        for name, block in blocks.items():
            hooks.enter_context(
                block.register_forward_pre_hook(partial(tracer.enter, name), prepend=True, with_kwargs=True)
            )
            hooks.enter_context(block.register_forward_hook(partial(tracer.leave, name), always_call=True))
        with tracer:
            loss()
    tracer.usage.exposed -= tracer.usage.used_outside
    return tracer.usage


class UsageTracer(FunctionMode):
    """Follows which blocks FSDP would have gathered."""

    def __init__(self, model: nn.Module, blocks: Mapping[str, nn.Module], reshards: bool) -> None:
        super().__init__()
        self.reshards = reshards
        self.usage = BlockUsage()
        self.gathered: set[str] = set()
        self.versions: dict[str, list[tuple[Tensor, int]]] = {}  # the inputs of the running blocks

        # A block gathers the parameters that belong to no module outside of it.
        block_of = {module: name for name, block in blocks.items() for module in block.modules()}
        names = {p: name for name, p in model.named_parameters() if p.dim()}
        self.homes: dict[int, tuple[str, str]] = {}  # the name and the block of each parameter
        for module, block_name in block_of.items():
            self.homes |= {id(p): (names[p], block_name) for p in module.parameters(recurse=False) if p in names}
        for module in set(model.modules()) - block_of.keys():
            shared = [p for p in module.parameters(recurse=False) if id(p) in self.homes]
            self.usage.used_outside.update(names[p] for p in shared)
        self.by_storage = {storage_of(p): self.homes[id(p)] for p in names if id(p) in self.homes and p.numel()}

    def enter(self, name: str, block: nn.Module, *inputs: Any) -> None:
        self.gathered.add(name)
        self.versions[name] = [(tensor, tensor._version) for tensor in _common_utils.collect_grad_tensors(inputs)]
        self.usage.calls.append(name)

    def leave(self, name: str, block: nn.Module, args: Any, output: Any) -> None:
        if any(tensor._version != version for tensor, version in self.versions.pop(name, ())):
            self.usage.changing_inputs.add(name)
        if self.reshards:
            self.gathered.discard(name)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not is_safe_when_sharded(func, args, kwargs):
            for value in tree_leaves((args, kwargs)):
                self._note_use(value)
        return func(*args, **(kwargs or {}))

    def _note_use(self, value: Any) -> None:
        home = self.homes.get(id(value))
        found = self.usage.used_outside if home else self.usage.exposed
        name, block = home or self.by_storage.get(storage_of(value), ("", ""))
        if name and block not in self.gathered:
            found.add(name)


def storage_of(value: Any) -> int:
    """Return a key that a tensor shares with its views."""
    is_plain = type(value) in (Tensor, nn.Parameter) and value.layout == torch.strided
    return value.untyped_storage()._cdata if is_plain and torch._C._has_storage(value) else id(value)
