"""Placement of a task on a worker's device, which covers ``Task.device`` and the modules that the task keeps."""

from __future__ import annotations

import re
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from weft.engine.facts import Casting
from weft.engine.inspection.object_parts import inspectable_children
from weft.engine.inspection.traversal import MAX_ITEMS
from weft.engine.model.batch_placement import place_model, tensors_in
from weft.engine.model.quantized_layers import prevent_repacking
from weft.task import DEVICE_ATTR, Task
from weft.utils.name_lists import abbreviate_names

MAX_DEPTH = 3  # of nested lists, tuples and dicts in an attribute
#: torch's messages for an operation that gets tensors or generators on the wrong device.
MISMATCH = re.compile(
    r"same device|device type (tensor to numpy|for generator)|Input type \(.*cuda|expected device", re.IGNORECASE
)


def assign_device(task: Task, device: torch.device) -> None:
    """Set the value of ``task.device``. Call this before ``task.data``."""
    if ":" not in str(device):  # "cuda" would not compare equal to a tensor's "cuda:0"
        device = torch.empty(0, device=device).device
    object.__setattr__(task, DEVICE_ATTR, device)  # the task may be a frozen dataclass


def build_model(task: Task, device: torch.device, casting: Casting) -> nn.Module:
    """Create the task's model on ``device``, and move the task's other modules there."""
    model = place_model(task.model(), device, casting)
    place_modules(task, model, device)
    return model


def place_modules(task: Task, model: nn.Module, device: torch.device) -> None:
    """Move the modules that ``task`` keeps outside ``model``, such as a weighted loss or a teacher, to ``device``.

    Plain tensors are not moved, because they often hold the dataset or are used to load it.
    """
    if device.type == "cpu":
        for module in (model, *modules_of(task)):
            prevent_repacking(module)
        return
    of_model = set(model.modules())

    def move(module: nn.Module) -> None:
        if module in of_model:
            return
        if not of_model.isdisjoint(module.modules()):  # it wraps a part of the model, which a pattern may have split
            module._apply(lambda tensor: tensor.to(device), recurse=False)
            for child in module.children():
                move(child)
        elif any(tensor.is_cpu for tensor in (*module.parameters(), *module.buffers())):
            _return_to_cpu_if_called_there(module.to(device))

    for module in modules_of(task):
        move(module)


def modules_of(task: Task) -> list[nn.Module]:
    return [value for _, value in _attributes(task) if isinstance(value, nn.Module)]


def _return_to_cpu_if_called_there(module: nn.Module) -> None:
    """Move ``module`` back if its first call has only CPU tensors, as for a transform that ``collate`` applies."""

    def on_call(_: nn.Module, args: Any, kwargs: Any) -> None:
        if not hooks:  # the call is to a copy of the module
            return
        while hooks:
            hooks.pop().remove()
        if {tensor.device.type for _, tensor in tensors_in([args, kwargs])} == {"cpu"}:
            module.cpu()

    hookable = (each for each in module.modules() if not isinstance(each, torch.jit.ScriptModule))
    hooks = [each.register_forward_pre_hook(on_call, with_kwargs=True) for each in hookable]


def _attributes(task: Task) -> Iterator[tuple[str, Any]]:
    """Yield (path, value) for the attributes of the task and its classes, and for the items of small containers."""

    def walk(path: str, value: Any, depth: int) -> Iterator[tuple[str, Any]]:
        yield path, value
        if isinstance(value, list | tuple | dict) and depth < MAX_DEPTH and len(value) <= MAX_ITEMS:
            for key, item in inspectable_children(value).items():
                yield from walk(f"{path}[{key!r}]", item, depth + 1)

    of_classes = {name: value for cls in type(task).__mro__[::-1] for name, value in vars(cls).items()}
    for name, value in (inspectable_children(of_classes) | inspectable_children(task)).items():
        yield from walk(f"self.{name}", value, 0)


@contextmanager
def explaining_device_errors() -> Iterator[None]:
    """Add a remedy to torch's error if a method of a task mixes devices."""
    try:
        yield
    except (RuntimeError, TypeError) as error:
        if MISMATCH.search(str(error)):
            owners = (frame.f_locals.get("self") for frame, _ in traceback.walk_tb(error.__traceback__))
            if (task := next((each for each in owners if isinstance(each, Task)), None)) is not None:
                error.add_note(_device_advice(task))
        raise


def _device_advice(task: Task) -> str:
    device = getattr(task, DEVICE_ATTR, torch.device("cpu"))
    on_cpu = [path for path, value in _attributes(task) if isinstance(value, Tensor) and value.is_cpu]
    left = f", but not plain tensors such as {abbreviate_names(on_cpu)}" if on_cpu else ""
    override_note = f" This task sets self.device itself, to {task.device!r}." if task.device != device else ""
    return (
        f"{type(task).__name__} uses a tensor on the wrong device. Weft moves the model, the batches and the task's "
        f"modules to {device}{left}. Create other tensors with device=self.device or move them with .to(self.device), "
        f"in any method except __init__. Call .cpu() before .numpy().{override_note}"
    )
