"""Checks that an optimizer updates each parameter independently of the others, as a pipeline requires."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from weft.engine.checks.divergence import numeric_options
from weft.engine.inspection.rng_state import preserve_host_rng, random_state, seed_everything
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.optimizers.parameter_replacement import optimizer_parameters, replaced_parameters
from weft.engine.preflight.division.passes import sketch
from weft.errors import Incompatible
from weft.task import Task

#: The gradient scale in each test step. The large one exceeds any clipping threshold. The gradients keep their
#: direction, so learning rates that adapt to them grow.
GRADIENT_SCALES = (1.0, 1000.0, 1.0)
SECOND_HALF = 10.0  # gradient scale of the second half of the parameters, so that the halves differ
TOLERANCE = 0.01  # tolerance, relative to how far a parameter moves


def check_independent_updates(task: Task, model: nn.Module) -> None:
    """Raise Incompatible if the optimizer's update of one parameter depends on the gradients of other parameters.

    An optimizer that clips by the global gradient norm is one example. It would give wrong results in a pipeline, where
    each worker has only the gradients of its own stages.
    """
    optimizer = build_optimizer(task, optimizer_parameters(model))
    if type(optimizer) in ELEMENTWISE and "step" not in vars(optimizer):
        return
    names = [name for name, p in model.named_parameters() if p.requires_grad and p.numel()]
    halves = names[: len(names) // 2], names[len(names) // 2 :]
    if not halves[0]:
        return
    try:
        with preserve_host_rng(), torch.random.fork_rng(devices=[]):
            full_step = step_subset(task, model, names)
            if full_step is None:
                return
            parts = [step_subset(task, model, half) for half in halves]
    except Exception:  # the optimizer is not required to support this test
        return
    if any(differs(part[key], full_step[key]) for part in parts if part is not None for key in part):
        raise Incompatible(
            f"{type(optimizer).__name__} uses the gradients of all parameters together, for example to compute their "
            "norm or a learning rate. A pipeline worker has only the gradients of its own stages. Clip with -o "
            "clip_norm=VALUE instead, or use --pattern sharded or allreduce."
        )


def differs(alone: Tensor, whole: Tensor) -> bool:
    return float((alone - whole).norm()) > TOLERANCE * float(whole.norm())


def step_subset(task: Task, model: nn.Module, names: Sequence[str]) -> Mapping[str | int, Tensor] | None:
    """Test the task's optimizer on the parameters in ``names``, by running a few steps with random gradients.

    The steps update copies of the parameters, so the model is unchanged.

    Returns:
        A dict that maps each parameter name to a sketch of its change, and each parameter group's index to its numeric
        hyperparameters. The result is None if the optimizer uses random numbers, because such runs cannot be compared.
    """
    originals = dict(model.named_parameters())
    copies = {name: nn.Parameter(p.detach().clone(), p.requires_grad) for name, p in originals.items()}
    with replaced_parameters(model, {id(p): copies[name] for name, p in originals.items()}):
        optimizer = build_optimizer(task, optimizer_parameters(model))
    own_ids = {id(copies[name]) for name in names}
    for group in optimizer.param_groups:
        group["params"] = [p for p in group["params"] if id(p) in own_ids]
    for size in GRADIENT_SCALES:
        for place, (name, p) in enumerate(copies.items()):
            seed_everything(place)
            unlike = SECOND_HALF if place >= len(copies) // 2 else 1.0
            p.grad = torch.randn_like(p) * size * unlike if name in names else None
        before = random_state(copies.values())
        optimizer.step()
        if random_state(copies.values()) != before:
            return None
    effects: dict[str | int, Tensor] = {
        name: sketch(copies[name].detach() - originals[name].detach()) for name in names
    }
    for number, (group, options) in enumerate(zip(optimizer.param_groups, options_of(optimizer), strict=True)):
        if group["params"]:
            effects[number] = torch.tensor([float(value) for value in numeric_options(options)], dtype=torch.float64)
    return effects
