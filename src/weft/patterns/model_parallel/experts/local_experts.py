"""Runs a module's own forward pass on the experts that this worker holds.

The module takes ``(tokens, indices, weights)``, and returns the weighted sum of each token's experts. It is called with
one row for each pair of a token and a local expert, while it has only those experts. Adding the results of all workers
gives that of the full module. See docs/experts.md for the convention.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial, update_wrapper
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from weft.errors import Incompatible
from weft.patterns.model_parallel.dtensors import local, region_of
from weft.user_code.patching import overriding

Forward = Callable[..., Tensor]


class Routing(NamedTuple):
    """The arguments of a module of experts."""

    tokens: Tensor  # (tokens, features)
    indices: Tensor  # (tokens, top_k), the chosen experts
    weights: Tensor  # (tokens, top_k)


def arguments_of(forward: Forward, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> tuple[Any, ...]:
    """Return the arguments of a call in the order of the signature."""
    return tuple(inspect.signature(forward).bind(*args, **kwargs).arguments.values()) if kwargs else args


def replace_forward(module: nn.Module, compute: Callable[[nn.Module, Forward, Routing], Tensor]) -> None:
    """Make a call of ``module`` run ``compute(module, original_forward, routing)``."""
    # Unlike a closure, a partial follows the module into a deep copy.
    forward = partial(torch.compiler.disable(call_with_routing), compute, module, module.forward)
    module.forward = update_wrapper(forward, module.forward)


def call_with_routing(compute: Forward, module: nn.Module, forward: Forward, /, *args: Any, **kwargs: Any) -> Tensor:
    return compute(module, forward, Routing(*arguments_of(forward, args, kwargs)))


def run_shards(module: nn.Module, forward: Forward, routing: Routing) -> Tensor:
    """Run the local experts of a ``module`` whose parameters are DTensors that are sharded by expert."""
    with torch._C.DisableTorchFunction():  # these calls are not part of the model
        (first, *_), (count, *_) = region_of(next(module.parameters()))
        shards = {id(p): local(p) for p in module.parameters()}
    return run_experts(module, forward, routing, shards, range(first, first + count))


def run_experts(
    module: nn.Module, forward: Forward, routing: Routing, shards: Mapping[int, Tensor], held: range
) -> Tensor:
    """Return the weighted sum of the experts ``held`` for each token. It is zero if the token uses none of them.

    Args:
        shards: The part of each parameter that belongs to these experts, by the parameter's ID.
    """
    is_held = (routing.indices >= held.start) & (routing.indices < held.stop)
    rows, slots = is_held.nonzero(as_tuple=True)
    tokens = take_rows(routing.tokens, rows)
    indices = routing.indices[rows, slots, None] - held.start
    weights = routing.weights[rows, slots, None]

    # Without tokens, a placeholder keeps the inputs and the parameters in the graph, which all workers must share.
    if not len(rows):
        tokens = torch.cat([tokens, tokens.new_ones(1, tokens.shape[1])])
        indices = indices.new_zeros(1, 1)
        weights = torch.cat([weights, weights.new_ones(1, 1)])

    with holding_only(module, shards, len(held)):
        outputs = forward(tokens, indices, weights)
    return add_rows(outputs if len(rows) else outputs[:0], rows, len(routing.tokens))


@contextmanager
def holding_only(module: nn.Module, shards: Mapping[int, Tensor], count: int) -> Iterator[None]:
    """Make ``module`` look as if it had been built with ``count`` experts, whose parameters are ``shards``."""
    names = {id(p): name for name, p in module.named_parameters()}
    with torch._C.DisableTorchFunction():
        storages = {key: shard.untyped_storage() for key, shard in shards.items()}
    with ExitStack() as stack:
        stack.enter_context(overriding(vars(module), {"num_experts": count}))
        for owner in module.modules():
            parameters = {name: shards[id(p)] for name, p in owner._parameters.items() if p is not None}
            stack.enter_context(overriding(owner._parameters, parameters))
        yield
    with torch._C.DisableTorchFunction():
        assigned = [key for key, shard in shards.items() if shard.untyped_storage() is not storages[key]]
    if assigned:
        raise Incompatible(
            f"{type(module).__name__} writes to parameter {names[assigned[0]]!r} of its experts (p.data = ...). That "
            "would only change a view of this worker's experts. Write in place (p.data.copy_(...)), or move the write "
            "to the task's after_update(model)."
        )


class TakeRows(torch.autograd.Function):
    """Computes ``x[rows]``, with a deterministic backward pass."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, rows: Tensor) -> Tensor:
        ctx.save_for_backward(rows)
        ctx.num_rows = len(x)
        return x.index_select(0, rows)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        (rows,) = ctx.saved_tensors
        return add_rows(grad, rows, ctx.num_rows), None


class AddRows(torch.autograd.Function):
    """The transpose of ``TakeRows``. It sums in at least float32, and saves only the indices."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, rows: Tensor, num_rows: int) -> Tensor:
        ctx.save_for_backward(rows)
        total = x.new_zeros(num_rows, x.shape[1], dtype=torch.promote_types(x.dtype, torch.float32))
        if x.is_cuda:  # each of these two operations is deterministic on only one kind of device
            total.index_put_((rows,), x.to(total.dtype), accumulate=True)
        else:
            total.index_add_(0, rows, x.to(total.dtype))
        return total.to(x.dtype)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        (rows,) = ctx.saved_tensors
        return take_rows(grad, rows), None, None


take_rows: Callable[[Tensor, Tensor], Tensor] = TakeRows.apply
add_rows: Callable[[Tensor, Tensor, int], Tensor] = AddRows.apply
