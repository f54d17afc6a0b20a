"""Calls ``Task.num_examples`` with the host's copy of a batch, because reading a count from a GPU drains its queue.

A method that needs the GPU's batch gets that instead: one that fails on the host, calls a module, modifies the batch,
or stores a tensor on the task, where ``loss`` would expect it on the GPU.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.module import register_module_forward_pre_hook

from weft.engine.attributes.attribute_state import AttributeState
from weft.engine.facts import Casting
from weft.engine.inspection.fingerprints import shallow_fingerprint
from weft.engine.inspection.object_parts import children_of
from weft.engine.model.batch_placement import HOST_COPIES, BatchPlacer, tensors_in
from weft.task import Task
from weft.task_support.batch_size import recorded_examples

#: Whether each task class can count on the host, once that has been tried.
_counts_on_host: dict[type, bool] = {}


class NeedsDevice(Exception):
    """Raised if ``num_examples`` does more than count."""


class HostPlacer(BatchPlacer):
    """Rebuilds the latest batch from the host tensors that were copied to the GPU."""

    def __init__(self, clones: bool) -> None:
        super().__init__(torch.device("cpu"), Casting())
        self.clones = clones

    def tensor(self, tensor: Tensor, name: str) -> Tensor:
        if tensor not in HOST_COPIES:
            return tensor
        host: Tensor = HOST_COPIES[tensor]
        return host.to(tensor.dtype, copy=self.clones)


def has_own_count(task: Task) -> bool:
    """Return True if the task overrides ``num_examples``."""
    return getattr(task.num_examples, "__func__", None) is not Task.num_examples


def declares_count(task: Task) -> bool:
    """Return True if ``num_examples`` states what the loss divides by."""
    return has_own_count(task) and not getattr(task.num_examples, "is_estimate", False)


def call_num_examples(task: Task, batch: Any) -> Any:
    """Return ``task.num_examples(batch)``, without waiting for the GPU if ``batch`` is the latest one."""
    kind = type(task)
    if not HOST_COPIES or not has_own_count(task) or not _counts_on_host.get(kind, True):
        return task.num_examples(batch)
    examples = recorded_examples(batch)
    if examples is None or not any(tensor in HOST_COPIES for _, tensor in tensors_in(batch)):
        return task.num_examples(batch)

    # The first call gets clones, because it may write to memory that the GPU is still reading.
    is_first = kind not in _counts_on_host
    place = HostPlacer(clones=is_first)
    attributes = dict(vars(task))
    with suppress(Exception):  # a real error is raised again below
        nested = AttributeState(task, torch.nn.Identity()) if is_first else None  # too slow for every call
        count = _count_only(task, place(batch, examples), attributes)
        if nested is not None and any(tensors_in([changed.value for changed in nested.places()])):
            raise NeedsDevice
        _counts_on_host[kind] = True
        return count

    # Undo the assignments of the failed call.
    _counts_on_host[kind] = False
    for name in vars(task).keys() - attributes.keys():
        del vars(task)[name]
    vars(task).update(attributes)
    return task.num_examples(batch)


def _count_only(task: Task, batch: Any, attributes: dict[str, Any]) -> Any:
    """Call ``num_examples``, or raise NeedsDevice. ``attributes`` are those of the task before the call."""
    parts = _parts_of(batch)
    before = list(map(shallow_fingerprint, parts))
    with register_module_forward_pre_hook(partial(_reject_module, threading.get_ident())):
        count = task.num_examples(batch)
    assigned = [value for name, value in vars(task).items() if value is not attributes.get(name)]
    if any(tensors_in(assigned)) or list(map(shallow_fingerprint, _parts_of(batch))) != before:
        raise NeedsDevice
    return count


def _parts_of(batch: Any) -> list[Any]:
    return [*children_of(batch).values(), *(tensor for _, tensor in tensors_in(batch))]


def _reject_module(thread: int, *_: object) -> None:
    """Keep host tensors from the task's modules, which ``place_modules`` would then move to the CPU for good."""
    if threading.get_ident() == thread:
        raise NeedsDevice
