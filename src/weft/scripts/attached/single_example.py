"""Makes a script's code work on a local batch of one example, which it would not have met in a single process."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from weft.user_code.patching import Patches


@contextmanager
def allowing_single_example(replays_batch_norm: bool) -> Iterator[None]:
    """Wrap the two operations of torch that treat a batch of one differently.

    Args:
        replays_batch_norm: Whether an equivalence check supplies the statistics of BatchNorm.
    """
    with Patches() as patches:
        patches.around(torch, "squeeze", squeeze)
        patches.around(Tensor, "squeeze", squeeze)
        if not replays_batch_norm:
            patches.around(F, "batch_norm", batch_norm)
        yield


def squeeze(original: Callable[..., Tensor], input: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Keep the batch dimension, unless the call names its dimensions."""
    if args or kwargs or input.dim() < 2:
        return original(input, *args, **kwargs)
    return original(input, tuple(range(1, input.dim())))


def batch_norm(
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
    """Use the running statistics if each channel has a single value, which has no variance."""
    if training and input.numel() == input.shape[1]:
        training = False
        if running_mean is None or running_var is None:
            running_mean = input.detach().flatten().to(input.dtype if weight is None else weight.dtype)
            running_var = torch.ones_like(running_mean)
        else:  # autograd saves them, and another call may update them
            running_mean = running_mean.clone()
            running_var = running_var.clone()
    return original(input, running_mean, running_var, weight, bias, training, *args, **kwargs)
