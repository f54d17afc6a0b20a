"""Turns off the auxiliary losses that transformers computes for routers, so that a check sees the rest of the loss.

These terms are statistics of whatever batch the model gets, under Trainer and DistributedDataParallel too.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch import Tensor, nn

#: Each model's module in transformers defines its own copy of these.
FUNCTIONS = ("load_balancing_loss_func", "router_z_loss_func")


@contextmanager
def without_router_losses(modules: Iterable[nn.Module]) -> Iterator[set[str]]:
    """Make those functions return zero. Yield a set that collects the names of the ones that compute a loss."""
    called: set[str] = set()

    def zeroed(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        loss = function(*args, **kwargs)
        if isinstance(loss, Tensor):
            called.add(function.__name__)
        return loss * 0

    sources = {kind.__module__ for module in modules for kind in type(module).__mro__}
    with ExitStack() as stack:
        for source in sources:
            names = vars(sys.modules[source]) if source.startswith("transformers.models.") else {}
            for name in names.keys() & set(FUNCTIONS):
                stack.callback(names.__setitem__, name, names[name])
                names[name] = partial(zeroed, names[name])
        yield called
