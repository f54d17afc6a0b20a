"""Finds the lists of blocks in which a model may skip some at random, as with LayerDrop (Fan et al. 2019)."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn

from weft.engine.inspection.rng_state import host_rng_state, seed_everything
from weft.engine.model.function_mode import FunctionMode
from weft.engine.model.precision import without_compilation
from weft.engine.side_effects import preserve_model_state
from weft.errors import Incompatible

SAMPLERS = re.compile(r"rand|bernoulli|uniform|multinomial")
RATE = re.compile(r"layer_?drop|drop_?layer")
NUM_SEEDS = 8


class BlockList(NamedTuple):
    """The blocks of a container, and the module whose forward pass calls them."""

    owner: nn.Module
    blocks: list[nn.Module]


def block_lists(model: nn.Module, blocks: Mapping[str, nn.Module]) -> dict[str, BlockList]:
    """Group ``blocks`` by the name of their outermost container, or of their parent if that has its own code."""
    lists_by_name: dict[str, BlockList] = {}
    for name, block in blocks.items():
        path = list_name = name.rpartition(".")[0]
        while path and is_container(model.get_submodule(path)):
            list_name = path
            path = path.rpartition(".")[0]
        if not is_container(model.get_submodule(path)):
            lists_by_name.setdefault(list_name, BlockList(model.get_submodule(path), [])).blocks.append(block)
    return lists_by_name


def is_container(module: nn.Module) -> bool:
    return type(module).forward in (nn.Module.forward, nn.Sequential.forward)


class ListTracer(FunctionMode):
    """Runs a loss, and notes which blocks ran and which owners sampled a few random numbers in their own code."""

    def __init__(self, model: nn.Module, lists_by_name: Mapping[str, BlockList]) -> None:
        super().__init__()
        self.model = model
        self.lists_by_name = lists_by_name
        self.sampling: set[nn.Module | None] = set()
        self.calls: list[nn.Module] = []
        self._stack: list[nn.Module | None] = [None]
        self._most_values = max(len(each.blocks) for each in lists_by_name.values())  # more of them are not decisions

    def trace(self, loss: Callable[[], Tensor], seed: int) -> list[nn.Module]:
        """Return the watched modules in the order of their calls."""
        watched = {
            module for owner, blocks in self.lists_by_name.values() for module in (owner, *owner.children(), *blocks)
        }
        self.calls = []
        with preserve_model_state(self.model), without_compilation(), ExitStack() as hooks, self:
            for module in watched:
                hooks.enter_context(module.register_forward_pre_hook(partial(self._switch, True)))
                hooks.enter_context(module.register_forward_hook(partial(self._switch, False)))
            seed_everything(seed)
            self._host_state = host_rng_state()
            loss()
        return self.calls

    def _switch(self, enters: bool, module: nn.Module, *hook_args: Any) -> None:
        before = self._host_state
        self._host_state = host_rng_state()
        if not before.equal(self._host_state):
            self.sampling.add(self._stack[-1])
        if enters:
            self._stack.append(module)
            self.calls.append(module)
        else:
            self._stack.pop()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        is_sample = isinstance(result, Tensor) and SAMPLERS.search(getattr(func, "__name__", ""))
        if is_sample and result.numel() <= self._most_values:
            self.sampling.add(self._stack[-1])
        return result


def skippable_lists(model: nn.Module, blocks: Mapping[str, nn.Module], loss: Callable[[], Tensor]) -> list[str]:
    """Return the lists whose owner makes random decisions, and calls the blocks in their order."""
    lists_by_name = block_lists(model, blocks)
    if not lists_by_name:
        return []
    tracer = ListTracer(model, lists_by_name)
    calls = tracer.trace(loss, 0)
    skippable = []
    for name, (owner, members) in lists_by_name.items():
        last = -1
        is_in_order = True
        for module in calls:
            if module is owner:
                last = -1
            elif module in members:
                is_in_order &= members.index(module) > last
                last = members.index(module)
        if owner in tracer.sampling and is_in_order:
            skippable.append(name)
    return skippable


def check_fixed_blocks(who: str, model: nn.Module, blocks: Mapping[str, nn.Module], loss: Callable[[], Tensor]) -> None:
    """Raise Incompatible if random numbers decide which blocks run, so that no trace shows all of them.

    Args:
        who: The task's name, for the error message.
    """
    lists_by_name = block_lists(model, blocks)
    for name in skippable_lists(model, blocks, loss):
        owner = lists_by_name[name].owner
        rates = rates_in(owner) or rates_in(getattr(owner, "config", None))
        causes = [f"{key}={value}" for key, value in rates.items() if 0 < value < 1]
        if not rates:
            tracer = ListTracer(model, {name: lists_by_name[name]})
            if len({tuple(tracer.trace(loss, seed)) for seed in range(NUM_SEEDS)}) > 1:
                causes = ["stochastic depth"]
        if causes:
            raise Incompatible(
                f"{who}'s model skips blocks of {name or 'model'!r} at random ({', '.join(causes)}), but a pipeline "
                "must trace all of them to place its stages. Set the rate to 0, or use --pattern sharded or allreduce."
            )


def rates_in(holder: object) -> dict[str, float]:
    """Return the attributes of ``holder`` that are named like a LayerDrop rate."""
    attributes = getattr(holder, "__dict__", {})
    return {key: value for key, value in attributes.items() if RATE.search(key) and isinstance(value, int | float)}
