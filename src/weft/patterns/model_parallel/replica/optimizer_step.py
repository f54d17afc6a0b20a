"""The optimizer step and gradient norm for sharded parameters."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Replicate
from torch.distributed.tensor.experimental import implicit_replication

from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE, PER_PARAMETER, is_per_element
from weft.engine.optimizers.parameter_replacement import optimizer_parameters, replaced_parameters
from weft.engine.update import tensor_norms
from weft.patterns.model_parallel.dtensors import (
    ReadFullValues,
    distributed_like,
    from_local,
    local,
    num_copies,
    placed_like,
)
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.task import Task


def make_optimizer(task: Task, model: nn.Module, device: torch.device) -> torch.optim.Optimizer:
    """Create the task's optimizer for the parameters that this worker holds.

    The task may group parameters by name, order or shape, so it receives all of the model's parameters, with
    placeholders for those that other pipeline workers hold. This gives every worker the same parameter groups. The
    placeholders use no memory, and are then removed from the optimizer.
    """
    stand_ins = {
        id(p): nn.Parameter(torch.zeros((), dtype=p.dtype, device=device).expand(p.shape), p.requires_grad)
        for p in model.parameters()
        if p.is_meta
    }
    with replaced_parameters(model, stand_ins):
        optimizer = build_optimizer(task, optimizer_parameters(model))
    elsewhere = {id(p) for p in stand_ins.values()}
    for group in optimizer.param_groups:
        group["params"] = [p for p in group["params"] if id(p) not in elsewhere]
    for p in stand_ins.values():
        optimizer.state.pop(p, None)
    return optimizer


class OptimizerShards:
    """An adapter that gives the optimizer either the local shards of the parameters or their DTensors.

    An elementwise optimizer gets the local shards as plain tensors, which work with every kernel and avoid DTensor
    overhead. Any other optimizer gets the DTensors.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, params: Mapping[str, nn.Parameter], is_split: bool) -> None:
        self.optimizer = optimizer
        self.are_plain = is_split and type(optimizer) in ELEMENTWISE
        self.params = {n: nn.Parameter(local(p.detach())) for n, p in params.items()} if self.are_plain else params
        self._shard_of: dict[Tensor, Tensor] = {p: self.params[name] for name, p in params.items()}
        self._param_of = {shard: p for p, shard in self._shard_of.items()}
        self._unsharded = [(p, shard) for p, shard in self._shard_of.items() if type(p) is nn.Parameter]
        self._wrappers: dict[Tensor, Tensor] = {}  # the DTensors of the local state, which are slow to create
        if self.are_plain:
            self._rebind(self._shard_of, lambda value, p: local(value))

    def _rebind(self, replacements: Mapping[Tensor, Tensor], convert: Callable[[Tensor, Tensor], Tensor]) -> None:
        """Replace the optimizer's parameters, and each tensor of their state with ``convert(tensor, old_param)``."""
        for group in self.optimizer.param_groups:
            group["params"] = [replacements.get(p, p) for p in group["params"]]
        states = self.optimizer.state
        for p in [p for p in states if p in replacements]:
            state = states.pop(p)
            state.update({key: convert(value, p) for key, value in state.items() if is_per_element(key, value)})
            states[replacements[p]] = state

    @contextmanager
    def keyed_by_model(self) -> Iterator[None]:
        """Let the optimizer hold the model's own parameters in this context, with state that is sharded like them."""
        originals: dict[Tensor, Tensor] = {}

        def wrap(value: Tensor, shard: Tensor) -> Tensor:
            wrapper = self._wrappers.get(value, value)
            if wrapper is value and self.are_plain and value.shape == shard.shape:
                wrapper = placed_like(value, self._param_of[shard])
            originals[wrapper] = value
            return wrapper

        def unwrap(value: Tensor, p: Tensor) -> Tensor:
            if value in originals:
                return originals[value]
            if not isinstance(value, DTensor) and value.shape == p.shape:  # the hook has assigned a full tensor
                value = distributed_like(value, p).clone()
            return local(value) if self.are_plain else value

        self._rebind(self._param_of, wrap)
        try:
            yield
        finally:
            self._rebind(self._shard_of, unwrap)
            if self.are_plain:
                self._wrappers = {value: wrapper for wrapper, value in originals.items()}

    def follow_assignments(self) -> None:
        """Point the optimizer at the new memory of each unsharded parameter after ``p.data = ...``."""
        for p, shard in self._unsharded:
            if p.data_ptr() != shard.data_ptr():
                shard.data = p.data

    def clear_gradients(self) -> None:
        if self.are_plain:
            for p in self.params.values():
                p.grad = None

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Provide the context for the optimizer step, in which ``item()`` on a DTensor reads the full tensor.

        It also lets ``foreach`` kernels, the default on GPUs, mix DTensors with the parameters that are not split.
        """
        if self.are_plain:
            yield
            return
        with ReadFullValues(), implicit_replication():
            yield


def local_state(optimizer: torch.optim.Optimizer, key: str, value: Any, param: Tensor) -> Any:
    """Return this worker's part of the optimizer state ``value``, which was saved for the unsharded ``param``."""
    if isinstance(value, Tensor) and value.shape == param.shape and value.dim() > 0:
        return distributed_like(value, param)
    steps_whole = isinstance(param, DTensor) and type(optimizer) not in ELEMENTWISE
    if not steps_whole or not isinstance(value, Tensor) or key in PER_PARAMETER:
        return value
    # An optimizer that updates DTensors keeps state of any other shape as a replicated DTensor.
    assert isinstance(param, DTensor)
    return from_local(value, param, [Replicate()] * param.device_mesh.ndim)


def gradient_norm(gradients: Mapping[str, Tensor], position: MeshPosition) -> Tensor:
    """Return the global L2 norm of the gradients across all workers, counting replicated shards only once.

    All workers must call this function.
    """
    workers_of_stage = position.layout.world // position.layout.pipeline
    by_copies = defaultdict[int, list[Tensor]](list)
    for name, gradient in gradients.items():
        copies = num_copies(gradient, workers_of_stage) * len(position.holders(name))
        by_copies[copies].append(local(gradient))

    squares = torch.zeros(1, dtype=torch.float64, device="cpu" if position.layout.offloads else position.device)
    for copies, shards in by_copies.items():
        squares += tensor_norms(shards).square().sum().to(squares.device) / copies
    position.link.all_reduce_on_stream([squares])
    return squares[0].sqrt()
