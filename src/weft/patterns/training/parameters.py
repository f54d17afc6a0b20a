"""Whether a task trains what its optimizer was given: parameters that are thawed, replaced, or kept beside the model are told."""

from __future__ import annotations

import gc
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from operator import attrgetter

import torch
from torch import Tensor, nn

from weft.errors import Incompatible, TaskError
from weft.task import Task

NEEDS_GRADIENT = attrgetter("requires_grad")


class ModelParameters:
    """Watches that those which the optimizer holds are the model's, and all that need a gradient."""

    def __init__(self, model: nn.Module, trained: Mapping[str, nn.Parameter], who: str) -> None:
        """``trained``: by name, what the optimizer was given. ``who``: the task, for messages."""
        self.model, self.trained, self.who = model, trained, who
        self.frozen = {n: p for n, p in model.named_parameters() if not p.requires_grad}
        self.unused = 0  # parameters without a gradient in the last step

    def check(self, step: int) -> None:
        """After the backward of ``step``, counted from 1. What is replaced gets no gradient any more: it is looked for when more have none than before."""
        if any(map(NEEDS_GRADIENT, self.frozen.values())):
            name = next(n for n, p in self.frozen.items() if p.requires_grad)
            raise TaskError(
                f"step {step} thaws parameter {name!r} of {self.who}'s model, which was frozen when model() returned it: the optimizer was given only those that "
                "needed a gradient then, and would never move it. Leave requires_grad=True in model(), and freeze it in loss for as long as it is to stay: "
                f"model.{name.rpartition('.')[0] or name}.requires_grad_(is_thawed)."
            )
        unused = sum(p.grad is None for p in self.trained.values())
        if unused > self.unused:
            now = dict(self.model.named_parameters(remove_duplicate=False))
            if name := next((n for n, p in self.trained.items() if now.get(n) is not p), ""):
                raise TaskError(
                    f"step {step} replaces parameter {name!r} of {self.who}'s model by another (or takes it away), and the optimizer holds the one that model() "
                    "returned: make it as it shall be in model(), and write new values to it in place, under torch.no_grad()."
                )
        self.unused = unused


def check_beside(task: Task, model: nn.Module, loss: Tensor) -> None:
    """TaskError for a parameter that ``loss`` depends on and ``model`` does not hold, unless its module is in eval mode: a fixed one that judges."""
    own = {id(p) for p in model.parameters()}
    for leaf in leaves_of(loss):
        if id(leaf) in own:
            continue
        if isinstance(leaf, nn.Parameter):
            module, name = home_of(leaf)
            if module is not None and not module.training:
                continue
            where = f"parameter {name!r} of {type(module).__name__}" if module is not None else "a parameter"
        else:
            name = next((key for key, value in vars(task).items() if value is leaf), "")
            if not name:
                continue  # made in the loss, to take a gradient by it
            where = f"tensor self.{name}, which requires a gradient,"
        raise TaskError(
            f"{type(task).__name__}.loss depends on {where} of shape {tuple(leaf.shape)} that is not in the model: nobody would train or save it. "
            + PUT_INTO_MODEL
            + " If it is to stay as it is, freeze it (requires_grad_(False))."
        )


PUT_INTO_MODEL = (
    "Put it into the model: make its module in model() (net.extra = ...), return net, and use model.extra in loss."
)


def hooked_parameter(model: nn.Module) -> str:
    """The name of one whose gradient a hook of the task's sees; empty: there is none."""
    for name, p in model.named_parameters():
        if p._backward_hooks or getattr(p, "_post_accumulate_grad_hooks", None):
            return name
    return ""


def about_hooks(model: nn.Module, who: str, workers: int) -> str:
    """What to say of a hook on gradients where each worker computes them of its part; empty if there is nothing."""
    if workers == 1:
        return ""
    hooked = next(
        (n or "the model" for n, m in model.named_modules() if m._backward_hooks or m._backward_pre_hooks), ""
    )
    if not (name := hooked_parameter(model) or hooked):
        return ""
    return (
        f"a hook on the gradient of {name!r} in {who}'s model sees what each worker's part of a batch gives, before it is averaged: one that clips or normalises does not do "
        "what it does in one process. -o clip_norm= clips the whole gradient"
    )


def about_max_norm(model: nn.Module, who: str, workers: int) -> str:
    for name, module in model.named_modules() if workers > 1 else ():
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm is not None:
            return (
                f"{name!r} of {who}'s model has max_norm={module.max_norm:g}: each worker shortens those rows that its own part of a batch looks up, which is not what one "
                "process does. Shorten them where they are used (functional.normalize), or leave it out"
            )
    return ""


def about_joint_norm(model: nn.Module, who: str, workers: int, splits: bool) -> str:
    """What to say of a SyncBatchNorm, which finds no process group of torch where each worker has a whole model. Incompatible where the model ``splits``:
    there it finds one, and takes GPUs only."""
    name = next((n for n, m in model.named_modules() if isinstance(m, nn.SyncBatchNorm) and m.training), None)
    if name is None or workers == 1:
        return ""
    does = f"{name or 'the whole'!r} of {who}'s model is a SyncBatchNorm, which"
    cure = "GroupNorm and LayerNorm give the result of one process"
    if splits:
        raise Incompatible(
            f"{does} needs GPUs, and this pattern computes on CPUs: {cure}; or use BatchNorm, which takes each worker's or micro-batch's own examples."
        )
    return f"{does} here does not join workers' statistics: like BatchNorm, it normalises each worker's part of a batch by itself. {cure}"


def check_not_compiled(model: nn.Module, who: str) -> None:
    """Raise Incompatible if a model that the pattern must split was compiled by torch.jit or torch.compile."""
    if scripted := next(
        (n or "the model" for n, m in model.named_modules() if isinstance(m, torch.jit.ScriptModule)), ""
    ):
        raise Incompatible(
            f"{who}.model returns a model that torch.jit has compiled ({scripted!r}), and this pattern takes it apart: return it as it is before torch.jit.script or trace, or use "
            "--pattern allreduce."
        )
    if compiled := next((m for m in model.modules() if hasattr(m, "_orig_mod")), None):
        raise Incompatible(
            f"{who}.model returns a model that torch.compile has made one piece of ({type(compiled._orig_mod).__name__}), and this pattern takes it apart: return it uncompiled, or "
            "use --pattern allreduce."
        )


@contextmanager
def noting_own_parameters(task: Task, model: nn.Module) -> Iterator[None]:
    """An error of the task's loss says that the task keeps parameters beside the model: these are neither moved nor cast, which is often its cause."""
    try:
        yield
    except RuntimeError as error:
        own = {id(p) for p in model.parameters()}
        for key, value in vars(task).items():
            if isinstance(value, nn.Module) and any(id(p) not in own for p in value.parameters()):
                error.add_note(
                    f"The task keeps parameters of its own in self.{key}. They stay where they are, and as they are, whatever --device and --dtype say of the "
                    f"model, and nobody trains them. {PUT_INTO_MODEL}"
                )
        raise


def whose(parameter: Tensor) -> str:
    """Name a parameter that the optimizer holds but was not given, with advice in case it belongs to the loss.

    Empty if its module is unknown.
    """
    module, name = home_of(parameter)
    if module is None:
        return ""
    return f" The first is {name!r} of {type(module).__name__}, of shape {tuple(parameter.shape)}. Is it a parameter of the loss? {PUT_INTO_MODEL}"


def home_of(parameter: Tensor) -> tuple[nn.Module | None, str]:
    """A module that holds it, wherever that is kept, and its name there."""
    for thing in gc.get_objects():
        if issubclass(type(thing), nn.Module):
            for name, own in thing.__dict__.get("_parameters", {}).items():
                if own is parameter:
                    return thing, name
    return None, ""


def leaves_of(result: Tensor) -> Iterator[Tensor]:
    """Those tensors that a backward from ``result`` gives gradients to."""
    left, seen = [result.grad_fn], set[torch.autograd.graph.Node]()
    while left:
        node = left.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if isinstance(leaf := getattr(node, "variable", None), Tensor):
            yield leaf
        left += [each for each, _ in node.next_functions]
