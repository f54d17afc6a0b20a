"""Helpers that replace a model's parameters in place, so that existing references to the model stay valid."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from torch import nn

from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.errors import TaskError
from weft.task import Parameters, Task

#: For each replaced parameter: its module's parameter dict, its name there, and the original parameter.
Replaced = list[tuple[dict[str, nn.Parameter | None], str, nn.Parameter]]


def replace_parameters(model: nn.Module, others: Mapping[int, nn.Parameter]) -> Replaced:
    """Replace parameters in ``model``, including every use of a tied one, and return a record of the originals.

    ``others`` maps the ``id`` of each old parameter to its replacement.
    """
    replaced: Replaced = []
    for module in model.modules():
        for name, p in module._parameters.items():
            if p is not None and id(p) in others:
                replaced.append((module._parameters, name, p))
    for parameters, name, p in replaced:
        parameters[name] = others[id(p)]
        copy_attributes(others[id(p)], vars(p))
    return replaced


def copy_attributes(parameter: nn.Parameter, attributes: Mapping[str, object]) -> None:
    """Set custom ``attributes`` on ``parameter``, except for those that it already has.

    Tasks use attributes such as ``p.no_weight_decay`` to build optimizer groups.
    """
    for key, value in attributes.items():
        vars(parameter).setdefault(key, value)


@contextmanager
def keeping_attributes(model: nn.Module) -> Iterator[None]:
    """Carry custom attributes over to any parameters that are replaced inside this context."""
    before = {name: dict(vars(p)) for name, p in model.named_parameters(remove_duplicate=False)}
    yield
    for name, p in model.named_parameters():
        copy_attributes(p, before.get(name, {}))


@contextmanager
def replaced_parameters(model: nn.Module, others: Mapping[int, nn.Parameter]) -> Iterator[None]:
    replaced = replace_parameters(model, others)
    try:
        yield
    finally:
        for parameters, name, p in replaced:
            parameters[name] = p


def optimizer_parameters(model: nn.Module) -> Parameters:
    """Return the trainable parameters to pass to ``Task.optimizer``."""
    return Parameters({n: p for n, p in model.named_parameters() if p.requires_grad})


def check_optimizer_uses_params(task: Task, model: nn.Module) -> None:
    """Raise TaskError if ``Task.optimizer`` uses parameters that the task stored earlier instead of its argument.

    Splitting the model replaces its parameters, so the stored ones would no longer be trained.
    """
    others = {id(p): nn.Parameter(p.detach(), p.requires_grad) for p in model.parameters()}
    with replaced_parameters(model, others):
        params = optimizer_parameters(model)
        optimizer = build_optimizer(task, params)
    given = {id(p) for p in params}
    if foreign := sum(id(p) not in given for group in optimizer.param_groups for p in group["params"]):
        raise TaskError(foreign_parameters_message(type(task).__name__, foreign))


def foreign_parameters_message(name: str, number: int) -> str:
    return (
        f"{name}.optimizer holds {number} tensor(s) that are not among the given params. Use only those. To group "
        "them by name, iterate over params.named_parameters(), which yields (name, parameter) pairs."
    )
