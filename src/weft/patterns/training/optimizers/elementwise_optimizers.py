"""Optimizers that may be given a part of a parameter, for they treat each number by itself."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor, optim
from torch.optim import optimizer as torchs

#: At every step, in all their ways (loop, foreach, fused); tests/patterns/allreduce/test_shared_optimizer.py holds them to it, to the bit.
#: Trying out a few steps of an unknown optimizer would prove nothing: some begin to mix numbers (Shampoo, LAMB) or to
#: quantise them in blocks (8-bit Adam) only later, or in large tensors. So it is exactly these, and no subclass.
ELEMENTWISE: tuple[type[optim.Optimizer], ...] = (
    *(optim.SGD, optim.Adam, optim.AdamW, optim.NAdam, optim.RAdam, optim.Adamax),
    *(optim.RMSprop, optim.Adagrad, optim.Adadelta, optim.ASGD, optim.Rprop),
)
#: What these keep once for a parameter. All else that they keep is as large as the parameter.
PER_PARAMETER = frozenset({"step", "mu_product", "mu", "eta"})


def is_large(key: str, value: Any) -> bool:
    """Whether what they keep under ``key`` is as large as the parameter."""
    return isinstance(value, Tensor) and key not in PER_PARAMETER


def has_hooks(optimizer: optim.Optimizer) -> bool:
    """Whether the optimizer has its own step pre- or post-hooks, or a ``step`` that replaces its class's."""
    replaced = "step" in vars(optimizer) and inspect.unwrap(optimizer.step) is not inspect.unwrap(type(optimizer).step)
    return replaced or bool(optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks)


def plain_step(optimizer: optim.Optimizer) -> Callable[[], Any]:
    """Its ``step``, to be called under no_grad. Of torch's own, if there are no hooks by now, without what torch puts around it (a profiler's label, a break in
    dynamo's graph), which for a small model takes twice as long as the step."""
    if type(optimizer) not in ELEMENTWISE or optimizer.defaults["differentiable"]:
        return optimizer.step
    if has_hooks(optimizer) or torchs._global_optimizer_pre_hooks or torchs._global_optimizer_post_hooks:
        return optimizer.step
    return partial(inspect.unwrap(type(optimizer).step), optimizer)
