"""Checks that a task trains exactly the parameters its optimizer was given, and warnings about unusual models."""

from __future__ import annotations

import gc
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from operator import attrgetter

import torch
from torch import Tensor, nn

from weft.engine.inspection.object_parts import inspectable_children
from weft.engine.model.autograd_graph import leaves_behind
from weft.errors import Incompatible, TaskError
from weft.task import Task

NEEDS_GRADIENT = attrgetter("requires_grad")


class ParameterWatcher:
    """A per-step check that no parameter was unfrozen or replaced after the optimizer was created."""

    def __init__(self, model: nn.Module, trained: Mapping[str, nn.Parameter], who: str) -> None:
        """Watch ``trained``, the optimizer's parameters by name. ``who`` names the task in messages."""
        self.model = model
        self.trained = trained
        self.who = who
        self.frozen = {n: p for n, p in model.named_parameters() if not p.requires_grad}
        self.unused = 0  # parameters without a gradient in the last step

    def check(self, step: int) -> None:
        """Raise TaskError if a parameter was unfrozen or replaced.

        Call this after the backward pass of ``step``, counting from 1. A replaced parameter gets no gradient, so the
        model is searched for one only when more gradients are missing than in the previous step.
        """
        if any(map(NEEDS_GRADIENT, self.frozen.values())):
            name = next(n for n, p in self.frozen.items() if p.requires_grad)
            raise TaskError(
                f"Step {step} unfreezes parameter {name!r} of {self.who}'s model. It was frozen when model() "
                "returned, so the optimizer does not have it and would never update it. Leave requires_grad=True in "
                "model(), and freeze the parameter in loss() for as long as needed: "
                f"model.get_parameter({name!r}).requires_grad_(should_train)."
            )
        unused = sum(p.grad is None for p in self.trained.values())
        if unused > self.unused:
            now = dict(self.model.named_parameters(remove_duplicate=False))
            if name := next((n for n, p in self.trained.items() if now.get(n) is not p), ""):
                raise TaskError(
                    f"Step {step} replaces or removes parameter {name!r} of {self.who}'s model, but the optimizer "
                    "still holds the original parameter. Create the final parameter in model(), and write new values "
                    "to it in place, under torch.no_grad()."
                )
        self.unused = unused


def check_no_outside_parameters(task: Task, model: nn.Module, loss: Tensor) -> None:
    """Raise TaskError if ``loss`` depends on a parameter outside ``model``.

    Modules in eval mode are exempt, because they are taken to be fixed, like a teacher model.
    """
    parameter_ids = {id(p) for p in model.parameters()}
    for leaf in leaves_behind(loss.grad_fn):
        if id(leaf) in parameter_ids:
            continue
        if isinstance(leaf, nn.Parameter):
            module, name = find_owner(leaf)
            if module is not None and not module.training:
                continue
            where = f"parameter {name!r} of {type(module).__name__}" if module is not None else "a parameter"
        else:
            name = next((key for key, value in vars(task).items() if value is leaf), "")
            if not name:
                continue  # a temporary that the loss differentiates with respect to
            where = f"tensor self.{name}"
        raise TaskError(
            f"{type(task).__name__}.loss depends on {where} of shape {tuple(leaf.shape)}. It requires a gradient but "
            f"is not in the model, so it would not be trained or saved. {PUT_INTO_MODEL} If it should stay constant, "
            "freeze it (requires_grad_(False))."
        )


PUT_INTO_MODEL = (
    "Add it to the model: create its module in model() (net.extra = ...), return net, and use model.extra in loss."
)


def hooked_parameter(model: nn.Module) -> str:
    """Return the name of a parameter that has a gradient hook, or "" if there is none."""
    for name, p in model.named_parameters():
        if p._backward_hooks or p._post_accumulate_grad_hooks:
            return name
    return ""


def embeddings_with_max_norm(model: nn.Module) -> dict[str, nn.Embedding | nn.EmbeddingBag]:
    return {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm is not None
    }


def max_norm_warning(model: nn.Module, who: str, workers: int) -> str:
    for name, module in embeddings_with_max_norm(model).items():
        if workers > 1:
            return (
                f"{name!r} of {who}'s model has max_norm={module.max_norm:g}. Each worker renormalizes only the rows "
                "that its local batch looks up, which differs from a single process. Normalize the rows where they "
                "are used (functional.normalize), or remove max_norm."
            )
    return ""


def check_not_compiled(model: nn.Module, who: str, in_place: bool) -> None:
    """Raise Incompatible if a model whose blocks must be split or wrapped was compiled by the task.

    ``in_place`` also rejects ``Module.compile``, which leaves the model's structure intact.
    """
    for name, module in model.named_modules():
        is_scripted = isinstance(module, torch.jit.ScriptModule)
        if is_scripted or hasattr(module, "_orig_mod") or (in_place and module._compiled_call_impl):
            compiler = "torch.jit" if is_scripted else "torch.compile"
            call = "torch.jit.script or trace" if is_scripted else "compiling it"
            raise Incompatible(
                f"{who}.model returns a model compiled by {compiler} ({name or 'the model'!r}), which Weft cannot "
                f"split, recompute or compile by block. Return the model without {call} and use -o compile=true, or "
                "use --pattern allreduce without recompute and compile."
            )


@contextmanager
def noting_outside_parameters(task: Task, model: nn.Module) -> Iterator[None]:
    """Add a hint to a RuntimeError raised in this context if the task holds parameters outside its model.

    Weft does not cast such parameters, which often causes dtype errors.
    """
    try:
        yield
    except RuntimeError as error:
        parameter_ids = {id(p) for p in model.parameters()}
        for key, value in inspectable_children(task).items():
            if isinstance(value, nn.Module) and any(id(p) not in parameter_ids for p in value.parameters()):
                error.add_note(
                    f"The task has parameters of its own in self.{key}. They are not trained, and --dtype does not "
                    f"apply to them. {PUT_INTO_MODEL}"
                )
        raise


def describe_foreign_parameter(parameter: Tensor) -> str:
    """Describe a parameter that the task's optimizer holds although it is not part of the model.

    The text names the module that owns the parameter, and is meant to be appended to an error message. It is empty if
    no module owns the parameter.
    """
    module, name = find_owner(parameter)
    if module is None:
        return ""
    return (
        f" The first is {name!r} of {type(module).__name__}, of shape {tuple(parameter.shape)}. Is it a parameter of "
        f"the loss? {PUT_INTO_MODEL}"
    )


def find_owner(parameter: Tensor) -> tuple[nn.Module | None, str]:
    """Search all live modules for ``parameter``, and return its module and its name there."""
    for thing in gc.get_objects():
        if issubclass(type(thing), nn.Module):
            for name, candidate in thing.__dict__.get("_parameters", {}).items():
                if candidate is parameter:
                    return thing, name
    return None, ""


def restore_order(module: nn.Module, names: Iterable[str]) -> None:
    """List the module's own parameters in the order of ``names``.

    A parameter moves to the end when its parametrization is removed. If only some ranks have run that code, they would
    visit the parameters in different orders.
    """
    for name in names:
        if name in module._parameters:
            module._parameters[name] = module._parameters.pop(name)
