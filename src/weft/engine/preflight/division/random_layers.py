"""Finds the modules that sample random numbers, so that only those need to leave training mode.

Eval mode for the whole model would also turn off activation checkpointing, and terms that exist only in training.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook

from weft.engine.inspection.rng_state import host_rng_state


@contextmanager
def finding_random_layers(model: nn.Module, locates_all: bool) -> Iterator[set[nn.Module | None]]:
    """Collect the modules whose own code uses the global generators. None stands for code outside of any module.

    Reading NumPy's and Python's generators at every module can take as long as the pass. Without ``locates_all``, any
    use of them therefore counts as None.
    """
    found: set[nn.Module | None] = set()
    running: list[nn.Module | None] = [None]
    is_on_gpu = any(p.is_cuda for p in islice(model.parameters(), 1))

    def read_state() -> list[bytes]:
        states = [torch.get_rng_state()]
        if is_on_gpu:
            states.append(torch.cuda.get_rng_state())
        if locates_all:
            states.append(host_rng_state())
        return [each.numpy().tobytes() for each in states]

    state = read_state()
    host_state = host_rng_state()

    def attribute() -> None:
        nonlocal state
        before = state
        state = read_state()
        if state != before:
            found.add(running[-1])

    def enter(module: nn.Module, _: Any) -> None:
        attribute()
        running.append(module)
        if is_on_gpu and isinstance(module, nn.RNNBase) and module.training and module.dropout:
            found.add(module)  # cuDNN has a generator of its own

    def leave(*_: Any) -> None:
        attribute()
        running.pop()

    with register_module_forward_pre_hook(enter), register_module_forward_hook(leave, always_call=True):
        yield found
        attribute()
    if not locates_all and not host_state.equal(host_rng_state()):
        found.add(None)
