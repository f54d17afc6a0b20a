"""The backward pass of a pipeline stage.

The pass runs either all at once or in two parts. In the second case, the input gradients come first, because the
previous stage is waiting for them, and the weight gradients are computed later.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from weft.engine.model.deferred_init import tensors_of
from weft.patterns.model_parallel.dtensors import full_tensor
from weft.patterns.model_parallel.pipeline.tape import Boundary


def needing_gradients(result: Any) -> list[Tensor]:
    """Return the tensors of a ``Boundary`` or a loss for which gradients are exchanged."""
    return [t for t in tensors_of(result.tensors if isinstance(result, Boundary) else result) if t.requires_grad]


def differentiable(outputs: Sequence[Tensor], grads: Sequence[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
    """Drop the outputs that need no gradient or did not get one."""
    pairs = [(t, grad) for t, grad in zip(outputs, grads, strict=True) if t.requires_grad and grad.numel()]
    return [t for t, _ in pairs], [grad.to(t.device) for t, grad in pairs]


def full_backward(outputs: Sequence[Tensor], grads: Sequence[Tensor], inputs: Sequence[Tensor]) -> list[Tensor]:
    """Run a stage's backward pass, accumulate its weight gradients, and return the gradients of its inputs.

    Args:
        outputs: The stage's outputs.
        grads: The gradient of each output.
        inputs: The stage's inputs.
    """
    torch.autograd.backward(*differentiable(outputs, grads))
    return gradients_of(inputs)


def input_gradient(
    outputs: Sequence[Tensor],
    grads: Sequence[Tensor],
    inputs: Sequence[Tensor],
    weights: Sequence[nn.Parameter],
    allows_reuse: bool = False,
) -> tuple[list[Tensor], Callable[[], None]]:
    """Return the gradients of a stage's inputs, and a callback that computes the weight gradients later.

    ``outputs``, ``grads`` and ``inputs`` are as in ``full_backward``. The first stage needs no input gradients, so its
    entire backward pass is deferred to the callback.

    Args:
        allows_reuse: Whether to also handle a module that is called several times. That repeats work, so the preflight
            turns it off, and excludes the schedules that need it for every batch.
    """
    from torch.distributed.pipelining._backward import (
        construct_reverse_graph,
        reverse_closure,
        stage_backward_input,
        stage_backward_weight,
    )

    outputs, grads = differentiable(outputs, grads)
    edges = [get_gradient_edge(t) for t in outputs]
    ends = [edge.node for edge in edges]
    reached: set[Any] = set()
    if inputs:
        reached, _ = reverse_closure([get_gradient_edge(t).node for t in inputs], set(), construct_reverse_graph(ends))
    if reached.isdisjoint(ends):
        return gradients_of(inputs), lambda: torch.autograd.backward(outputs, grads)
    if not reached.issuperset(ends):  # torch would lose the gradients of an output that depends on no input
        return full_backward(outputs, grads, inputs), lambda: None
    roots = [t.clone() if t._is_view() or t.is_leaf else t for t in outputs]  # torch detaches them in place
    try:
        _, groups = stage_backward_input(roots, list(grads), list(inputs), iter(weights))
    except RuntimeError as error:  # torch wraps every error, which would hide a lack of memory or a GPU's fault
        cause = error.__cause__ or error
        raise cause from cause.__cause__

    def later() -> None:
        # The pass for a reused module crosses the nodes of other groups. torch may also put its weights in two groups,
        # which would count their gradients twice.
        grouped = [node for group in groups for node in group["params"]]
        is_reused = allows_reuse and any(len(group["intermediates"]) > 1 for group in groups)
        if is_reused and len(set(grouped)) < len(grouped):
            torch.autograd.backward(edges, grads, inputs=weights)
        else:
            stage_backward_weight(iter(weights), groups, retain_graph=is_reused)

    return gradients_of(inputs), later


def take_grad(tensor: Tensor) -> Tensor:
    """Return ``tensor.grad`` (zeros if it is None), and reset ``tensor.grad`` to None."""
    grad = tensor.grad
    tensor.grad = None
    return torch.zeros_like(tensor) if grad is None else grad


def gradients_of(inputs: Sequence[Tensor]) -> list[Tensor]:
    """Take the gradients of ``inputs``. An empty tensor stands for None, which optimizers do not treat as zero."""
    return [t.new_empty(0) if t.grad is None else full_tensor(take_grad(t)) for t in inputs]
