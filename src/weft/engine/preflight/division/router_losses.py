"""Turns off the auxiliary losses that transformers computes for routers, so that a check sees the rest of the loss.

These terms are statistics of whatever batch the model gets, under Trainer and DistributedDataParallel too.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from weft.user_code.patching import Patches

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
