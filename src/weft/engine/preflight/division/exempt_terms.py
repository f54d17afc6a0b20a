"""Turns off the statistics that a model computes for each local batch, so that a check sees the rest of the loss.

These are BatchNorm's, and the auxiliary losses that transformers computes for routers. Both belong to whatever batch
the model gets, under Trainer and DistributedDataParallel too.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch.nn.functional as F
from torch import Tensor, nn

from weft.user_code.patching import Patches, wrapped

#: Each model's module in transformers defines its own copy of these.
FUNCTIONS = ("load_balancing_loss_func", "router_z_loss_func")


@contextmanager
def without_router_losses(modules: Iterable[nn.Module]) -> Iterator[set[str]]:
    """Make the auxiliary losses of ``modules`` zero, and yield the names of the functions that have computed one."""
    called: set[str] = set()

    def zeroed(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        loss = function(*args, **kwargs)
        if isinstance(loss, Tensor):
            called.add(function.__name__)
        return loss * 0

    sources = {kind.__module__ for module in modules for kind in type(module).__mro__}
    with Patches() as patches:
        for source in (sys.modules[name] for name in sources if name.startswith("transformers.models.")):
            for name in vars(source).keys() & FUNCTIONS:
                patches.around(source, name, zeroed)
        yield called


@contextmanager
def without_batch_statistics() -> Iterator[list[bool]]:
    """Make BatchNorm use fixed statistics, even if it keeps none for eval mode. Yield a list that records each use."""
    uses: list[bool] = []

    def normalize(
        original: Callable[..., Tensor],
        input: Tensor,
        running_mean: Tensor | None,
        running_var: Tensor | None,
        weight: Tensor | None = None,
        bias: Tensor | None = None,
        training: bool = False,
        *args: Any,
        **kwargs: Any,
    ) -> Tensor:
        if training:
            uses.append(True)
            running_mean = (input if weight is None else weight).new_zeros(input.shape[1])
            running_var = running_mean + 1
        return original(input, running_mean, running_var, weight, bias, False, *args, **kwargs)

    with wrapped(F, "batch_norm", normalize):
        yield uses
