"""The backward pass of a pipeline stage.

The pass runs either all at once or in two parts. In the second case, the input gradients come first, because the
previous stage is waiting for them, and the weight gradients are computed later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.pipelining._backward import stage_backward_input, stage_backward_weight
from torch.utils._pytree import tree_map_only


def differentiable(pairs: Iterable[tuple[Tensor, Tensor]]) -> tuple[list[Tensor], list[Tensor]]:
    """Unzip pairs of an output and its gradient, and drop the outputs that do not require a gradient."""
    kept = [(t, grad) for t, grad in pairs if t.requires_grad]
    return [t for t, _ in kept], [grad for _, grad in kept]


def full_backward(outputs: Sequence[Tensor], grads: Sequence[Tensor], inputs: Sequence[Tensor]) -> list[Tensor]:
    """Run a stage's backward pass, accumulate its weight gradients, and return the gradients of its inputs.

    Args:
        outputs: The stage's outputs.
        grads: The gradient of each output.
        inputs: The stage's inputs.
    """
    if outputs:
        torch.autograd.backward(list(outputs), list(grads))
    return [take_grad(t) for t in inputs]


def input_gradient(
    outputs: Sequence[Tensor], grads: Sequence[Tensor], inputs: Sequence[Tensor], weights: Sequence[nn.Parameter]
) -> tuple[list[Tensor], Callable[[], None]]:
    """Return the gradients of a stage's inputs, and a callback that computes the weight gradients later.

    ``outputs``, ``grads`` and ``inputs`` are as in ``full_backward``. The first stage needs no input gradients, so its
    entire backward pass is deferred to the callback.
    """
    if not inputs:
        return [], lambda: torch.autograd.backward(list(outputs), list(grads))
    roots = [t.clone() if t._is_view() else t for t in outputs]  # torch detaches them in place, which fails for views
    _, groups = stage_backward_input(roots, list(grads), list(inputs), iter(weights))

    def later() -> None:
        stage_backward_weight(iter(weights), groups)

    return [take_grad(t) for t in inputs], later


def take_grad(tensor: Tensor) -> Tensor:
    """Return ``tensor.grad`` (zeros if it is None), and reset ``tensor.grad`` to None."""
    grad, tensor.grad = tensor.grad, None
    return torch.zeros_like(tensor) if grad is None else grad


def as_received(outputs: Any) -> Any:
    """Detach the tensors of a stage's output and make them autograd leaves, as if the next stage had received them."""
    return tree_map_only(Tensor, lambda t: t.detach().requires_grad_(t.is_floating_point()), outputs)
