"""Builds a task's model without values, and replaces its tensors with fake ones."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn

from weft.engine.facts import BuildFacts
from weft.engine.model.deferred_init import KEEPS_TENSORS, DeferredInit, all_tensors, describe_failure
from weft.engine.model.quantized_layers import quantized_layers
from weft.engine.model.task_device import modules_of
from weft.engine.preflight.model import ModelBuilder, TooLarge, check_lazy, limiting_parameters, restored_on_error
from weft.engine.preflight.shapes.shape_mode import ShapeMode, is_small, storages_of
from weft.engine.task_setup import seed_model
from weft.errors import Incompatible, TaskError, WeftError
from weft.machine.resource_limits import free_bytes
from weft.task import Task
from weft.utils.tracebacks import one_line

EAGER_SHARE = 0.5  # of the free memory, for a model whose construction needs values
NO_CUDA = re.compile("not compiled with CUDA|No CUDA GPUs|no NVIDIA driver")


class BuiltModel(NamedTuple):
    model: nn.Module
    build: BuildFacts
    other_bytes: int  # of the tensors that it has created besides the model's own, such as a teacher or a queue


def build_without_values(task: Task, seed: int) -> BuiltModel:
    """Call ``task.model`` with deferred initialization, as a worker would. If that fails, build a model that fits."""
    name = type(task).__name__
    deferred = DeferredInit(is_exact=False, limits_reads=True)
    seed_model(seed)
    try:
        with restored_on_error(task):
            model = deferred.try_building(partial(build_quantized, task))
        why = ""
    except WeftError:
        raise
    except Exception as error:
        if NO_CUDA.search(str(error)):
            raise Incompatible(
                f"{name}.model needs a GPU ({one_line(error)}), but a plan from shapes builds it on the CPU. Use "
                'self.device instead of "cuda", or leave it to Weft to move the model.'
            ) from error
        why = describe_failure(error, definition="")
        model = build_eagerly(task, why)

    if not isinstance(model, nn.Module) or not list(model.parameters()):
        raise TaskError(f"{name}.model returned {type(model).__name__}. Return a torch.nn.Module with parameters.")
    check_lazy(model, name)
    deferred.materialize(each for each in model.buffers() if not each.is_floating_point() and is_small(each))
    own = storages_of(tensor for _, tensor in all_tensors(model))
    kept = {storage._cdata: storage.nbytes() for storage in deferred.live_storages() if storage._cdata not in own}
    other_bytes = sum((kept | storages_of(outside_tensors(task, model))).values())
    return BuiltModel(model, BuildFacts(why_not_deferred=why or (KEEPS_TENSORS if kept else "")), other_bytes)


def build_quantized(task: Task) -> nn.Module:
    """Call ``task.model``, and pack the weights of the layers that would do so when they move to a GPU."""
    model = task.model()
    if isinstance(model, nn.Module):
        ModelBuilder().quantize(task, model, torch.device("cpu"))
    return model


def build_eagerly(task: Task, why: str) -> nn.Module:
    with suppress(TooLarge), limiting_parameters(EAGER_SHARE * free_bytes() or math.inf):
        return build_quantized(task)
    raise Incompatible(
        f"{type(task).__name__}'s model cannot be built without its weights ({why}), and they do not fit in this "
        "machine's memory. Load it with from_pretrained or from safetensors files, and do not read its values."
    )


def outside_tensors(task: Task, model: nn.Module) -> set[Tensor]:
    """Return the tensors of the task's other modules, such as a teacher. Each worker has them in full."""
    of_model = {tensor for _, tensor in all_tensors(model)}
    return {tensor for module in modules_of(task) for _, tensor in all_tensors(module)} - of_model


def make_fake(task: Task, model: nn.Module, mode: ShapeMode) -> None:
    """Replace the parameters and the deferred buffers of the model, and of the task's other modules."""
    packed = {layer.weight for layer in quantized_layers(model).values()}  # their scales are attributes
    fakes: dict[Tensor, Tensor] = {}
    for module in {each: None for root in (model, *modules_of(task)) for each in root.modules()}:
        for name, tensor in (
            *module.named_parameters(recurse=False, remove_duplicate=False),
            *module.named_buffers(recurse=False, remove_duplicate=False),
        ):
            is_parameter = isinstance(tensor, nn.Parameter)
            if tensor in packed or not (is_parameter or tensor.is_meta):
                continue
            if tensor not in fakes:
                fake = mode.fake_like(tensor)
                fakes[tensor] = nn.Parameter(fake, tensor.requires_grad) if is_parameter else fake
            setattr(module, name, fakes[tensor])
