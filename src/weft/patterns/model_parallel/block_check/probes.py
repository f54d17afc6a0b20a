"""Helpers that measure a block in the same way in the unsplit and the split model."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes
from torch.utils._pytree import tree_leaves

from weft.patterns.model_parallel.dtensors import full_tensor, local, region_of

SKETCH_SIZE = 32
Inputs = tuple[tuple[Any, ...], dict[str, Any]]


def is_dense_float(value: Any) -> bool:
    is_dense = isinstance(value, Tensor) and value.layout is torch.strided and not value.is_nested
    return is_dense and value.is_floating_point()


def map_inputs(replace: Callable[[str, Tensor], Tensor], inputs: Inputs) -> Inputs:
    """Pass each floating-point argument through ``replace``, together with its position or keyword.

    Lists and dicts stay as they are, because the caller may rely on a block's changes to them.
    """
    replacements: dict[int, Tensor] = {}  # attention checks whether its inputs are the same object

    def visit(key: str, value: Any) -> Any:
        if type(value) is tuple:
            return tuple(visit(f"{key}.{index}", each) for index, each in enumerate(value))
        if not is_dense_float(value):
            return value
        if id(value) not in replacements:
            replacements[id(value)] = replace(key, value)
        return replacements[id(value)]

    args, kwargs = inputs
    new_args = tuple(visit(str(index), each) for index, each in enumerate(args))
    return new_args, {key: visit(key, each) for key, each in kwargs.items()}


def outputs_of(result: Any) -> list[Tensor]:
    return [full_tensor(each) for each in tree_leaves(result) if is_dense_float(each)]


def linear_probe(outputs: list[Tensor]) -> Tensor | None:
    """Return a fixed random linear function of ``outputs``, or None if none of them needs a gradient."""
    terms = [
        (each * normal(each.shape, seed).to(each)).sum() for seed, each in enumerate(outputs) if each.requires_grad
    ]
    return sum(terms[1:], terms[0]) if terms else None


def normal(shape: tuple[int, ...], seed: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float32, device="cpu")


@torch.no_grad()
def sketch(tensor: Tensor) -> Tensor:
    """Project the local part of ``tensor`` onto fixed random tensors of rank one.

    The sketches of all shards add up to that of the full tensor. Distances are preserved up to a small factor.
    """
    result = local(tensor.detach())
    result = result.to(torch.promote_types(result.dtype, torch.float32))
    if not tensor.dim():
        return result.double().cpu().repeat(SKETCH_SIZE)
    offsets, sizes = region_of(tensor)
    for dim in reversed(range(tensor.dim())):
        factors = normal((tensor.shape[dim], SKETCH_SIZE), seed=1000 + dim).narrow(0, offsets[dim], sizes[dim])
        is_first = dim == tensor.dim() - 1
        result = result @ factors.to(result) if is_first else (result * factors.to(result)).sum(-2)
    return result.double().cpu()


def keeping_activations() -> torch.autograd.graph.saved_tensors_hooks:
    """Return a context that saves activations, although the pass around it discards them."""
    return torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda tensor: tensor)


@contextmanager
def outside_forward_pass(device: torch.device) -> Iterator[None]:
    """Suspend autocast and the modes that watch the model's operations."""
    with _disable_current_modes(), torch.autocast(device.type, enabled=False):
        yield


def output_label(block: str, index: int) -> str:
    return f"output {index} of {block or 'the model'}"


def input_label(layer: str) -> str:
    return f"the input of {layer}"


def input_gradient_label(block: str, key: str) -> str:
    return f"the gradient of argument {key} of {block or 'the model'}"


def gradient_label(parameter: str) -> str:
    return f"the gradient of {parameter}"
