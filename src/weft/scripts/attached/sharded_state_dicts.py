"""Unsharded state dicts for a script whose model and optimizers are sharded.

They are gathered into host memory, because they may not fit on one GPU.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_map

from weft.engine.model.memory_layout import in_layout_of
from weft.errors import Incompatible
from weft.patterns.model_parallel.dtensors import distributed_like, full_tensor
from weft.patterns.model_parallel.replica.optimizer_step import local_state
from weft.patterns.model_parallel.sharding.fsdp_hooks import forget_forward
from weft.scripts.attached.hooks import Hook
from weft.scripts.attached.lockstep import Call
from weft.scripts.attached.training_setup import Setup
from weft.scripts.checksums import checksum_of_samples
from weft.scripts.script_model import parameters_of


class FullStateDicts:
    """Hooks that gather the shards in ``state_dict()``, and split the tensors in ``load_state_dict()``.

    One worker may call ``state_dict()`` alone. The others help to gather it at their next lockstep check.
    """

    def __init__(self, setup: Setup, layouts: dict[str, Tensor]) -> None:
        """Hook the sharded model.

        ``layouts`` has each unsharded parameter as a meta tensor. Gathered state gets its layout, so that it loads
        without Weft.
        """
        self.setup = setup
        self.loaded_checksum = 0.0  # of the last state passed to the model's load_state_dict
        self._layouts = {id(p): layouts[name] for name, p in setup.model.named_parameters()}
        self._methods: list[Callable[[], Any]] = []  # the state_dict methods, by the number that workers announce
        self._is_helping = False
        #: Version counters of the tensors in the last state_dict, with their values at that time.
        self._handed_out: list[tuple[Tensor, int]] = []
        for module in setup.modules:
            self._add_module(module)

    def _add_module(self, module: nn.Module) -> None:
        number = len(self._methods)
        self._methods.append(module.state_dict)
        gather = Hook(partial(self._gather_model, number))
        split = Hook(self._before_load)
        self.setup.track(
            module.register_state_dict_post_hook(gather),
            module.register_load_state_dict_pre_hook(split),
        )

    def add_optimizer(self, optimizer: Optimizer) -> None:
        number = len(self._methods)
        self._methods.append(optimizer.state_dict)
        gather = partial(self._gather_optimizer, number)
        self.setup.track(
            optimizer.register_state_dict_post_hook(gather),
            optimizer.register_load_state_dict_pre_hook(shard_optimizer_state),
        )

    def help_gather(self, number: int) -> None:
        """Send this worker's shards for the state dict that another worker has asked for."""
        self._is_helping = True
        try:
            self._methods[number]()
        finally:
            self._is_helping = False

    def check_not_modified(self) -> None:
        if any(counter._version != before for counter, before in self._handed_out):
            raise Incompatible(
                "The script modified a tensor from model.state_dict(). With `sharded`, that tensor is a copy, so the "
                "model did not change. To change the model, pass the state to model.load_state_dict(...). To change "
                "only the copy, call clone() first."
            )
        self._handed_out = []

    def _announce(self, number: int) -> None:
        if not self._is_helping:
            lockstep = self.setup.lockstep
            lockstep.skipping = False  # gathering needs all workers, so a skipped batch must raise an error
            lockstep.agree(Call.WHOLE, number)

    def _gather(self, gathered: dict[int, Any], param: Tensor, value: Any) -> Any:
        """Return the unsharded ``value`` of ``param`` or of its optimizer state, or None on a worker that only helps.

        ``gathered`` caches the results, so that tied parameters remain one tensor.
        """
        if id(value) in gathered:
            return gathered[id(value)]
        full = full_tensor(value)
        if self._is_helping:
            full = None
        elif full is not value:
            layout = self._layouts.get(id(param), full)
            full = in_layout_of(full, layout)
        if isinstance(full, Tensor):
            full = full.cpu()
        gathered[id(value)] = full
        return full

    def _gather_model(self, number: int, module: nn.Module, state: dict[str, Any], prefix: str, *unused: Any) -> None:
        self._announce(number)
        gathered: dict[int, Any] = {}
        with torch.no_grad():
            for name, p in module.named_parameters(remove_duplicate=False):
                key = prefix + name
                if key in state:
                    state[key] = self._gather(gathered, p, p)

        # Watch for writes to the copies, which would not reach the model.
        self._handed_out = []
        for tensor in gathered.values():
            if tensor is not None and not tensor.is_inference():
                self._handed_out.append(counter_of(tensor))

    def _gather_optimizer(self, number: int, optimizer: Optimizer, state: dict[str, Any]) -> None:
        self._announce(number)
        gathered: dict[int, Any] = {}
        params = parameters_of(optimizer)
        full = {}
        for index, shards in state["state"].items():
            gather = partial(self._gather, gathered, params[index])
            full[index] = tree_map(gather, shards)
        state["state"] = full

    def _before_load(self, module: nn.Module, state: dict[str, Any], prefix: str, *unused: Any) -> None:
        unsharded = []
        for name, _ in module.named_parameters():
            value = state.get(prefix + name)
            if type(value) is Tensor:
                unsharded.append(value)
        self.loaded_checksum = checksum_of_samples(unsharded)
        self._handed_out = []
        shard_model_state(module, state, prefix)


def counter_of(tensor: Tensor) -> tuple[Tensor, int]:
    """Return an empty tensor that shares the version counter of ``tensor``, and the current version.

    This allows detecting in-place writes to ``tensor`` without keeping its memory alive.
    """
    counter = tensor.detach()
    counter.data = tensor.new_empty(0)
    return counter, counter._version


def shard_model_state(module: nn.Module, state: dict[str, Any], prefix: str) -> None:
    forget_forward(module)
    prefix = prefix.removesuffix(".")
    for name, p in module.named_parameters(prefix, remove_duplicate=False):
        value: Any = state.get(name)
        is_unsharded = type(value) in (Tensor, nn.Parameter)
        if is_unsharded and value.shape == p.shape:
            state[name] = distributed_like(value.detach(), p)


def shard_optimizer_state(optimizer: Optimizer, saved: dict[str, Any]) -> dict[str, Any]:
    indices = [index for group in saved["param_groups"] for index in group["params"]]
    params = dict(zip(indices, parameters_of(optimizer)))
    shards: dict[int, dict[str, Any]] = {}
    for index, state in saved["state"].items():
        shards[index] = {}
        for key, value in state.items():
            shards[index][key] = local_state(optimizer, key, value, params[index])
    return saved | {"state": shards}
