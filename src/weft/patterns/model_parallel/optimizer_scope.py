"""Whether an optimizer steps each parameter by itself, as it must where workers hold different ones."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from weft.errors import Incompatible
from weft.patterns.training.equal_copies import numbers_in
from weft.patterns.training.exchanged_parameters import exchanged, trained
from weft.patterns.training.optimizers.elementwise_optimizers import ELEMENTWISE
from weft.patterns.training.optimizers.optimizer_state import options_of
from weft.patterns.training.rng_state import host_state_kept, random_state, seed_everything
from weft.task import Task

#: The sizes of the gradients, step by step: a norm that an optimizer bounds is surely exceeded. They point one way, by which rates that follow the gradients grow.
SIZES = (1.0, 1000.0, 1.0)
SECOND_HALF = 10.0  # times the gradients of the first: what is made of one half is not what both would give
FAR = 0.01  # of how far a parameter moves


def check_steps_by_parameter(task: Task, model: nn.Module) -> None:
    """Incompatible for an optimizer that makes a step of all gradients together, such as one that bounds their common norm, or takes its rate from them. A stage of a
    pipeline has only those of its own parameters."""
    optimizer = task.optimizer(trained(model))
    if type(optimizer) in ELEMENTWISE and "step" not in vars(optimizer):
        return
    names = [name for name, p in model.named_parameters() if p.requires_grad]
    halves = names[: len(names) // 2], names[len(names) // 2 :]
    if not halves[0]:
        return
    try:
        with host_state_kept(), torch.random.fork_rng(devices=[]):
            whole = stepped_alone(task, model, names)
            if whole is None:
                return
            parts = [stepped_alone(task, model, half) for half in halves]
    except Exception:  # of an optimizer's code that does not take this: nobody asked it to
        return
    if any(is_far(part[key], whole[key]) for part in parts if part is not None for key in part):
        raise Incompatible(
            f"each step of {type(optimizer).__name__} goes by the gradients of all parameters together (their norm, or a learning rate made of them), and in a pipeline "
            "each worker has only those of its own stages: bound the norm by -o clip_norm=, or use --pattern sharded or allreduce."
        )


def is_far(alone: Tensor, whole: Tensor) -> bool:
    return float((alone - whole).norm()) > FAR * float(whole.norm())


def stepped_alone(task: Task, model: nn.Module, names: Sequence[str]) -> Mapping[str | int, Tensor] | None:
    """Where some steps lead an optimizer that has only these parameters: by how much each has moved, and, by number, the options of each group. None: it draws
    random numbers, so that nothing can be told."""
    own = dict(model.named_parameters())
    copies = {name: nn.Parameter(p.detach().clone(), p.requires_grad) for name, p in own.items()}
    with exchanged(model, {id(p): copies[name] for name, p in own.items()}):
        optimizer = task.optimizer(trained(model))
    own_ids = {id(copies[name]) for name in names}
    for group in optimizer.param_groups:
        group["params"] = [p for p in group["params"] if id(p) in own_ids]
    for size in SIZES:
        for place, (name, p) in enumerate(copies.items()):
            seed_everything(place)
            unlike = SECOND_HALF if place >= len(copies) // 2 else 1.0
            p.grad = torch.randn_like(p) * size * unlike if name in names else None
        before = random_state()
        optimizer.step()
        if random_state() != before:
            return None
    found: dict[str | int, Tensor] = {name: (copies[name].detach() - own[name].detach()).double() for name in names}
    for number, (group, options) in enumerate(zip(optimizer.param_groups, options_of(optimizer), strict=True)):
        if group["params"]:
            found[number] = torch.tensor([float(value) for value in numbers_in(options)], dtype=torch.float64)
    return found
