"""The backward pass of a pipeline stage.

It runs either in full or in two halves: first the input gradients, which the previous stage waits for, and later the
weight gradients.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.pipelining._backward import stage_backward_input, stage_backward_weight
from torch.utils._pytree import tree_map


def full_backward(made: Sequence[Tensor], grads: Sequence[Tensor], given: Sequence[Tensor]) -> list[Tensor]:
    """Backpropagate from the outputs ``made``, and return the gradients of the inputs ``given``.

    The weight gradients are accumulated as usual.
    """
    if made:
        torch.autograd.backward(list(made), list(grads))
    return [take_grad(t) for t in given]


def input_gradient(
    made: Sequence[Tensor], grads: Sequence[Tensor], given: Sequence[Tensor], weights: Sequence[nn.Parameter]
) -> tuple[list[Tensor], Callable[[], None]]:
    """Return the gradients of the inputs ``given``, and a function that computes the weight gradients later.

    The first stage has no inputs, so its entire backward pass is deferred.
    """
    if not given:
        return [], lambda: torch.autograd.backward(list(made), list(grads))
    outputs = [t.clone() if t._is_view() else t for t in made]  # torch detaches them in place, which fails for views
    _, groups = stage_backward_input(outputs, list(grads), list(given), iter(weights))

    def later() -> None:
        stage_backward_weight(iter(weights), groups)

    return [take_grad(t) for t in given], later


def take_grad(tensor: Tensor) -> Tensor:
    """Clear the gradient of ``tensor`` and return it, or return zeros if there is none."""
    grad, tensor.grad = tensor.grad, None
    return torch.zeros_like(tensor) if grad is None else grad


def as_received(made: Any) -> Any:
    """Detach the tensors in ``made`` into autograd leaves, as the next stage would receive them."""
    return tree_map(lambda t: t.detach().requires_grad_(t.is_floating_point()) if isinstance(t, Tensor) else t, made)
