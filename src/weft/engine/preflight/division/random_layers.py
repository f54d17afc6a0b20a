"""Finds the modules that sample random numbers, so that only those need to leave training mode.

Eval mode for the whole model would also turn off activation checkpointing, and terms that exist only in training.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any

from torch import nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook

from weft.engine.inspection.rng_state import random_state


@contextmanager
def finding_random_layers(model: nn.Module) -> Iterator[set[nn.Module | None]]:
    """Collect the modules whose own code uses the global generators. None stands for code outside of any module."""
    found: set[nn.Module | None] = set()
    running: list[nn.Module | None] = [None]
    params = list(islice(model.parameters(), 1))
    state = random_state(params)

    def attribute() -> None:
        nonlocal state
        before = state
        state = random_state(params)
        if state != before:
            found.add(running[-1])

    def enter(module: nn.Module, _: Any) -> None:
        attribute()
        running.append(module)

    def leave(*_: Any) -> None:
        attribute()
        running.pop()

    with register_module_forward_pre_hook(enter), register_module_forward_hook(leave, always_call=True):
        yield found
        attribute()
