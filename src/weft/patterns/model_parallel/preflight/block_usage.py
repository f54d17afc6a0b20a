"""Finds the parameters that a loss needs while FSDP would not have their block gathered."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch._C._autograd import _get_sequence_nr
from torch.distributed.fsdp._common_utils import collect_grad_tensors
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from weft.engine.model.precision import without_compilation
from weft.engine.side_effects import preserve_gradients
from weft.patterns.model_parallel.dtensors import is_safe_when_sharded


@dataclass
class BlockUsage:
    """What one forward and backward pass has shown.

    Attributes:
        calls: The blocks that were called, in order.
        used_outside: The parameters that were used outside their block, or that a module outside it shares.
        changing_inputs: The blocks that have changed an input in place.
        exposed: The parameters whose memory is read while their block is not gathered, for example through a view.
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
    with ExitStack() as hooks, preserve_gradients(model.parameters()), without_compilation():
        for name, block in blocks.items():
            hooks.enter_context(
                block.register_forward_pre_hook(partial(tracer.enter, name), prepend=True, with_kwargs=True)
            )
            hooks.enter_context(block.register_forward_hook(partial(tracer.leave, name), always_call=True))
        with tracer.forward():
            result = loss()
        if reshards and result.requires_grad:
            with tracer.backward():
                result.backward()
    tracer.usage.exposed -= tracer.usage.used_outside
    return tracer.usage


class UsageTracer:
    """Follows which blocks FSDP would have gathered."""

    def __init__(self, model: nn.Module, blocks: Mapping[str, nn.Module], reshards: bool) -> None:
        self.reshards = reshards
        self.usage = BlockUsage()
        self.gathered: set[str] = set()
        self.versions: dict[str, list[tuple[Tensor, int]]] = {}  # the inputs of the running blocks
        self.first_nodes: dict[str, int] = {}  # the sequence number at which each running block has started
        self.block_of_node: dict[int, str] = {}
        self.is_backward = False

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
        self.first_nodes[name] = _get_sequence_nr()
        self.versions[name] = [(tensor, tensor._version) for tensor in collect_grad_tensors(inputs)]
        if not self.is_backward:
            self.usage.calls.append(name)

    def leave(self, name: str, block: nn.Module, args: Any, output: Any) -> None:
        if any(tensor._version != version for tensor, version in self.versions.pop(name, ())):
            self.usage.changing_inputs.add(name)
        if self.is_backward or not self.reshards:
            return
        self.gathered.discard(name)
        self._note_reads(output)
        self.block_of_node |= dict.fromkeys(range(self.first_nodes[name], _get_sequence_nr()), name)

    def forward(self) -> TorchFunctionMode:
        tracer = self

        class Uses(TorchFunctionMode):
            def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
                if not is_safe_when_sharded(func, args, kwargs):
                    homes = filter(None, (tracer.homes.get(id(value)) for value in tree_leaves((args, kwargs))))
                    tracer.usage.used_outside.update(name for name, block in homes if block not in tracer.gathered)
                return func(*args, **(kwargs or {}))

        return Uses()

    @contextmanager
    def backward(self) -> Iterator[None]:
        tracer = self

        class Reads(TorchDispatchMode):
            def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
                node = torch._C._current_autograd_node()
                if node is not None and (block := tracer.block_of_node.get(node._sequence_nr())):
                    tracer.gathered.add(block)
                tracer._note_reads((args, kwargs))
                return func(*args, **(kwargs or {}))

        self.is_backward = True
        with Reads():  # type: ignore[no-untyped-call]
            yield

    def _note_reads(self, values: Any) -> None:
        with torch._C.DisableTorchFunction():
            storages = [storage_of(value) for value in tree_leaves(values) if type(value) in (Tensor, nn.Parameter)]
        for name, block in filter(None, map(self.by_storage.get, storages)):
            if block not in self.gathered:
                self.usage.exposed.add(name)


def storage_of(tensor: Tensor) -> int:
    """Return a key that ``tensor`` shares with its views."""
    return tensor.untyped_storage()._cdata if tensor.layout == torch.strided else id(tensor)
