"""The task's optimizer where a worker holds parts of parameters: what it steps, and the norm by which gradients are clipped."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Replicate

from weft.patterns.model_parallel.replica.dtensors import ReadWholeValues, distributed_like, local, num_copies
from weft.patterns.model_parallel.replica.mesh_position import MeshPosition
from weft.patterns.training.exchanged_parameters import exchanged, trained
from weft.patterns.training.optimizers.elementwise_optimizers import ELEMENTWISE, PER_PARAMETER, is_large
from weft.patterns.update import norm
from weft.task import Task


def make_optimizer(task: Task, model: nn.Module) -> torch.optim.Optimizer:
    """The task's optimizer, over the parameters that live on this worker.

    The task may sort parameters into groups by name, order or shape. So it is given all of them, which makes the same groups on all workers; those of
    other stages are then left out.
    """
    stand_ins = {
        id(p): nn.Parameter(torch.zeros((), dtype=p.dtype).expand(p.shape), p.requires_grad)  # takes no memory
        for p in model.parameters()
        if p.is_meta
    }
    with exchanged(model, stand_ins):
        optimizer = task.optimizer(trained(model))
    elsewhere = {id(p) for p in stand_ins.values()}
    for group in optimizer.param_groups:
        group["params"] = [p for p in group["params"] if id(p) not in elsewhere]
    for p in stand_ins.values():
        optimizer.state.pop(p, None)
    return optimizer


class SteppedParts:
    """What the optimizer steps.

    An optimizer that treats each value by itself steps this worker's parts as plain tensors, which every kernel of torch takes, without the cost of a
    DTensor for each call. One that looks at a parameter as a whole steps the DTensors.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, params: Mapping[str, nn.Parameter], world: int) -> None:
        self.optimizer = optimizer
        self.are_plain = world > 1 and type(optimizer) in ELEMENTWISE
        self.params = {n: nn.Parameter(local(p.detach())) for n, p in params.items()} if self.are_plain else params
        if self.are_plain:
            self._hand_over(params)

    def _hand_over(self, params: Mapping[str, nn.Parameter]) -> None:
        """Has the optimizer step the plain tensors, with the state that it has."""
        names = {id(p): n for n, p in params.items()}
        for group in self.optimizer.param_groups:
            group["params"] = [self.params[names[id(p)]] for p in group["params"]]
        states = {names[id(p)]: state for p, state in self.optimizer.state.items()}
        self.optimizer.state.clear()
        for name, state in states.items():
            self.optimizer.state[self.params[name]] = {
                key: local(value) if is_large(key, value) else value for key, value in state.items()
            }

    def clear_gradients(self) -> None:
        for p in self.params.values() if self.are_plain else ():
            p.grad = None

    def reading(self) -> AbstractContextManager[Any]:
        """The context of a step: an optimizer of whole parameters may read a number of one, and gets that of the whole."""
        return nullcontext() if self.are_plain else ReadWholeValues()


def own_part_of_state(optimizer: torch.optim.Optimizer, key: str, value: Any, param: Tensor) -> Any:
    """What this worker keeps of ``value``, which the optimizer holds for the whole of ``param``."""
    if isinstance(value, Tensor) and value.shape == param.shape and value.dim() > 0:
        return distributed_like(value, param)
    steps_whole = isinstance(param, DTensor) and type(optimizer) not in ELEMENTWISE
    if not steps_whole or not isinstance(value, Tensor) or key in PER_PARAMETER:
        return value
    # Of another shape than the parameter: an optimizer that steps DTensors has it whole on every worker, as a DTensor too.
    assert isinstance(param, DTensor)
    everywhere = [Replicate()] * param.device_mesh.ndim
    return DTensor.from_local(value, param.device_mesh, everywhere, run_check=False)


def gradient_norm(gradients: Mapping[str, Tensor], position: MeshPosition) -> float:
    """The L2 norm of the whole gradient, of which each worker holds a part; a part that several hold counts once."""
    workers_of_stage = position.layout.world // position.layout.pipeline
    squares = sum(
        norm([local(t)]) ** 2 / num_copies(t, workers_of_stage) / len(position.holders(name))
        for name, t in gradients.items()
    )
    total = torch.tensor([squares], dtype=torch.float64)
    position.link.all_reduce([total])
    return math.sqrt(total.item())
