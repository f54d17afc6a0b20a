"""Optimizers that update each element independently, and can therefore step a shard of a parameter."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor, optim
from torch.optim import optimizer as torchs

#: tests/patterns/allreduce/test_shared_optimizer.py checks bitwise that these are elementwise in all implementations
#: (loop, foreach, fused). Other optimizers, including subclasses, are never assumed to be. A short trial would prove
#: nothing, because some mix elements (Shampoo, LAMB) or quantize blocks (8-bit Adam) only in later steps or in large
#: tensors.
ELEMENTWISE: tuple[type[optim.Optimizer], ...] = (
    *(optim.SGD, optim.Adam, optim.AdamW, optim.NAdam, optim.RAdam, optim.Adamax),
    *(optim.RMSprop, optim.Adagrad, optim.Adadelta, optim.ASGD, optim.Rprop),
)
#: The state keys that hold one scalar per parameter. All other state has the parameter's shape.
PER_PARAMETER = frozenset({"step", "mu_product", "mu", "eta"})


def is_per_element(key: str, value: Any) -> bool:
    """Return True if the optimizer state under ``key`` has the parameter's shape."""
    return isinstance(value, Tensor) and key not in PER_PARAMETER


def has_hooks(optimizer: optim.Optimizer) -> bool:
    """Return True if the optimizer has its own step hooks, or if ``step`` was replaced on the instance."""
    replaced = "step" in vars(optimizer) and inspect.unwrap(optimizer.step) is not inspect.unwrap(type(optimizer).step)
    return replaced or bool(optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks)


def unwrapped_step(optimizer: optim.Optimizer) -> Callable[[], Any]:
    """Return a low-overhead equivalent of ``optimizer.step``. The result must be called under ``torch.no_grad()``.

    For a built-in elementwise optimizer without hooks, the result bypasses torch's profiler and dynamo wrappers, which
    dominate the step time of a small model.
    """
    if type(optimizer) not in ELEMENTWISE or optimizer.defaults["differentiable"]:
        return optimizer.step
    if has_hooks(optimizer) or torchs._global_optimizer_pre_hooks or torchs._global_optimizer_post_hooks:
        return optimizer.step
    return partial(inspect.unwrap(type(optimizer).step), optimizer)
