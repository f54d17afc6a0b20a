"""Reads and writes a model's tensors by name, so that any pattern or layout can load them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from weft.comm.link import Link, all_gather_object
from weft.engine.attributes.extra_state import place_extra_state
from weft.engine.inspection.fingerprints import fingerprint
from weft.engine.model.quantized_layers import load_scales, quantized_layers, scales_of
from weft.engine.optimizers.optimizer_modes import evaluation_weights
from weft.engine.optimizers.optimizer_state import load_optimizer_state_by_name
from weft.engine.step.exchange import WorkerModel
from weft.resilience.checkpoint import materialize
from weft.resilience.checkpoint.same_model import fixed_shape

MIN_COMPARED_BYTES = 1 << 20  # sending less is as fast as comparing it


class ModelState:
    """The tensors of a model that one worker holds in full, and those of its optimizer.

    Args:
        names: The result of ``first_names`` for the model, before it was wrapped or split.
    """

    def __init__(self, worker: WorkerModel, names: Mapping[str, str]) -> None:
        self.worker = worker
        self.first_names = names

    def state_dict(self) -> dict[str, Any]:
        return retie_weights(self.worker.model.state_dict(), self.first_names)

    def evaluated_state(self) -> dict[str, Any]:
        """Return copies of the tensors with the optimizer in eval mode, except for the frozen parameters."""
        frozen = {param.name for param in self.worker.ctx.facts.model.params if not param.trainable}
        with evaluation_weights(self.worker.optimizer):
            tensors = {
                name: value
                for name, value in self.state_dict().items()
                if isinstance(value, torch.Tensor) and self.first_names.get(name) not in frozen
            }
            copies = {tensor: tensor.to("cpu", copy=True) for tensor in set(tensors.values())}
        return {name: copies[tensor] for name, tensor in tensors.items()}

    def load(self, state: Mapping[str, Any], only_matching: bool = False) -> None:
        load_weights(self.worker.model, state, self.worker.ctx.device, only_matching)

    def load_optimizer(self, state: Mapping[str, Any]) -> None:
        load_optimizer_state_by_name(self.worker.optimizer, self.worker.params, state)

    def broadcast(self) -> None:
        """Copy rank 0's model to all ranks, in case the task initializes it differently despite the shared seed."""
        model = self.worker.model
        tensors = [*parameters_to_send(model, self.worker.link), *model.buffers(), *scales_of(model)]
        if tensors:
            self.worker.link.broadcast([tensor.detach() for tensor in tensors])


def parameters_to_send(model: nn.Module, link: Link) -> list[nn.Parameter]:
    """Return the model's parameters, or none if checksums show that all ranks have built the same ones."""
    params = list(model.parameters())
    is_plain = all(type(p) is nn.Parameter and p.is_cpu and p.layout is torch.strided for p in params)
    if link.world == 1 or not is_plain or sum(p.nbytes for p in params) < MIN_COMPARED_BYTES:
        return params
    digests = all_gather_object(link, fingerprint(params))
    return [] if len(set(digests)) == 1 else params


def load_weights(model: nn.Module, state: Mapping[str, Any], device: torch.device, only_matching: bool) -> None:
    """Load a checkpoint's ``state``, whose tensors may still be on disk, into a model that is not split.

    Args:
        only_matching: Whether to load only the entries whose names and shapes match the model.
    """
    if only_matching:
        state = matching_state(state, model)
    placed = place_extra_state(model, load_scales(model, materialize(state)), device)
    if only_matching:
        model.load_state_dict(placed, strict=False)
    else:
        model.load_state_dict(placed)  # an override may lack the argument


def matching_state(state: Mapping[str, Any], model: nn.Module) -> dict[str, Any]:
    """Return the entries of ``state`` that ``model``, which may be split, has with the same name and shape."""
    shapes = {name: fixed_shape(name, value) for name, value in model.state_dict().items()}
    matching = {name: value for name, value in state.items() if shapes.get(name) == fixed_shape(name, value)}

    # A quantized weight and its scales are loaded together or not at all.
    for weight in quantized_layers(model):
        names = {name for name in (*shapes, *state) if f"{name}.".startswith(f"{weight}.")}
        if not names <= matching.keys():
            matching = {name: value for name, value in matching.items() if name not in names}
    return matching


def first_names(model: nn.Module) -> dict[str, str]:
    """Map each parameter and buffer name to its canonical name, which for tied tensors is the first one."""
    parameters = model.named_parameters(remove_duplicate=False)
    buffers = model.named_buffers(remove_duplicate=False)
    first: dict[int, str] = {}
    return {name: first.setdefault(id(tensor), name) for name, tensor in [*parameters, *buffers]}


def retie_weights(state: Mapping[str, Any], first: Mapping[str, str]) -> dict[str, Any]:
    """Return ``state`` with all names of a tied tensor pointing to one object. ``first`` is from ``first_names``."""
    return {name: state[first.get(name, name)] for name in state}
