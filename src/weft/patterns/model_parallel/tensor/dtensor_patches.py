"""Patches that make DTensor operations give the same results as on full tensors.

Some operations are missing on CPUs or see only the local shard: attention, random sampling, and reading values in
Python. Others are silently wrong in torch 2.13: cumulative sums, gradients of means, gathers, convolutions, and a
second loss on the same ``log_softmax``. Importing this module registers the patches. They are tested in
tests/patterns/model_parallel/tensor/test_dtensor_patches.py and test_partition_plan.py.

Some higher derivatives are silently wrong too. Where Weft cannot correct an operation, it leaves the inputs unsplit.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import reduce
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.distributed.tensor.parallel.loss import customized_loss_ops
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map, tree_map_only

aten = torch.ops.aten
HANDLERS: dict[Any, Any] = DTensor._op_dispatcher._custom_op_handlers


def _local_attention(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run an attention forward or backward operation on this worker's local shards.

    The inputs may be sharded along the batch (dim 0) or the heads (dim 1). An input that is broadcast along that
    dimension, such as a mask, is not sharded.
    """
    parts = [t for t in (*args, *kwargs.values()) if isinstance(t, DTensor)]
    mesh = parts[0].device_mesh
    shardable = (Shard(0), Shard(1))
    like = next((t for t in parts if any(p in shardable for p in t.placements)), parts[0])
    # The backward pass must be split like the forward pass, or a GPU kernel would sample another dropout mask.
    like = next((t for t, argument in zip(args, op._schema.arguments) if argument.name == "logsumexp"), like)
    at = [p if p in shardable else Replicate() for p in like.placements]

    def part(value: Any) -> Any:
        if not isinstance(value, Tensor):
            return value
        if isinstance(value, DTensor) and all(p.is_replicate() for p in value.placements):
            value = value.to_local()  # redistributing would copy a mask, and lose the alignment that GPU kernels need
        if isinstance(value, DTensor):
            placements = [p if isinstance(p, Replicate) or varies_along(value, p.dim) else Replicate() for p in at]
            return value.redistribute(mesh, placements).to_local()
        for axis, p in enumerate(at):
            if not isinstance(p, Replicate) and varies_along(value, p.dim):
                value = value.chunk(mesh.size(axis), p.dim)[mesh.get_local_rank(axis)]
        return value

    output = op(*map(part, args), **{key: part(value) for key, value in kwargs.items()})
    # GPU kernels also return lengths and random seeds, which have no batch or head dimension.
    return tree_map_only(Tensor, lambda t: DTensor.from_local(t, mesh, at) if t.dim() > 2 else t, output)


def varies_along(value: Tensor, dim: int) -> bool:
    """Return whether an attention input has real data along ``dim``, as opposed to being broadcast along it."""
    return value.dim() > 2 and value.shape[dim] > 1


for _kernel in ("flash_attention_for_cpu", "flash_attention", "efficient_attention", "cudnn_attention"):
    for _suffix in ("", "_backward"):
        HANDLERS[getattr(aten, f"_scaled_dot_product_{_kernel}{_suffix}").default] = _local_attention


def _sample_full(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run a random operation on the full tensor and keep the local shard, so that the values match a single process."""
    x = args[0]
    mesh = args[0].device_mesh
    blank = torch.empty(x.shape, dtype=x.dtype, device=x.device)
    drawn = op(x.full_tensor() if op in BY_VALUES else blank, *map(_full, args[1:]), **kwargs)
    replicated = _replicated(drawn, mesh)
    if drawn.shape != x.shape:
        return replicated
    if not op._schema.is_mutable:
        if any(at.is_partial() for at in x.placements):
            return replicated
        return replicated.redistribute(mesh, x.placements)
    if any(at.is_partial() for at in x.placements):
        raise RuntimeError(f"{op} cannot write random numbers in place to a tensor that has not been all-reduced yet")
    x.to_local().copy_(replicated.redistribute(mesh, x.placements).to_local())
    return x


def _replicated(tensor: Tensor, mesh: Any) -> DTensor:
    return DTensor.from_local(tensor, mesh, [Replicate()] * mesh.ndim, run_check=False)


def _full(value: Any) -> Any:
    return value.full_tensor() if isinstance(value, DTensor) else value


#: Random operations that depend on the input's values, not only on its shape.
BY_VALUES = {aten.bernoulli.default, aten.multinomial.default, aten.poisson.default}

for _op in (
    *(aten.bernoulli_.float, aten.bernoulli_.Tensor, aten.bernoulli.p, *BY_VALUES),
    *(aten.uniform_.default, aten.normal_.default, aten.exponential_.default, aten.log_normal_.default),
    *(
        aten.cauchy_.default,
        aten.geometric_.default,
        aten.random_.default,
        aten.random_.to,
        getattr(aten.random_, "from"),
    ),
    *(aten.rand_like.default, aten.randn_like.default, aten.randint_like.default, aten.randint_like.low_dtype),
):
    HANDLERS[_op] = _sample_full


def _fused_dropout(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run ``native_dropout``, which implements dropout on GPUs, with the mask that a single process would sample."""
    x, p, train = args
    mesh = x.device_mesh
    _, mask = op(torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device=x.device), p, train)
    placements = [Replicate() if at.is_partial() else at for at in x.placements]
    mask = _replicated(mask, mesh).redistribute(mesh, placements)
    return x * mask * (1 / (1 - p) if train is not False and p < 1 else 1.0), mask


HANDLERS[aten.native_dropout.default] = _fused_dropout


def _reject_random(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    raise RuntimeError(
        f"{op} samples random numbers, and PyTorch would sample each shard independently, unlike a single process"
    )


for _op in (aten.rrelu_with_noise.default, aten.rrelu_with_noise_.default):
    HANDLERS[_op] = _reject_random


def _read_scalar(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Read a scalar from the full tensor instead of the local shard, so that it is the same on every worker."""
    return op(args[0].full_tensor())


HANDLERS[aten._local_scalar_dense.default] = _read_scalar


def _copy_from_gpu(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Gather a DTensor before it is copied to the CPU, where NCCL could not reach its shards."""
    (x,) = args
    if x.is_cuda and kwargs.get("device") == torch.device("cpu"):
        x = x.redistribute(placements=[Replicate()] * x.device_mesh.ndim)
    return _as_torch(op, (x,), kwargs)


def patch_for_gpus() -> None:
    """Register the patch that only GPUs need. On CPUs, it would slow down every cast."""
    HANDLERS[aten._to_copy.default] = _copy_from_gpu


# Operations that PyTorch silently gets wrong


def _as_torch(op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Run ``op`` with PyTorch's own implementation, bypassing the patch."""
    ours = HANDLERS.pop(op)
    try:
        return op(*args, **kwargs)
    finally:
        HANDLERS[op] = ours


def _cumulative(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run a cumulative operation such as ``cumsum`` after converting ``dim`` to a non-negative index.

    DTensor gives wrong results if a negative ``dim`` refers to a sharded dimension.
    """
    x, dim, *rest = args
    return _as_torch(op, (x, dim % max(1, x.dim()), *rest), kwargs)


for _op in (aten.cumsum.default, aten.cumprod.default, aten.logcumsumexp.default):
    HANDLERS[_op] = _cumulative


# PyTorch's codes for loss reductions.
MEAN = 1
SUM = 2


def _mean_loss_backward(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Compute the gradient of a mean-reduced loss using the global element count. PyTorch would use the local count."""
    schema = op._schema.arguments
    args = (*args, *(argument.default_value for argument in schema[len(args) :]))
    at = next(k for k, argument in enumerate(schema) if argument.name == "reduction")
    if args[at] != MEAN:
        return _as_torch(op, args, kwargs)
    return _as_torch(op, (*args[:at], SUM, *args[at + 1 :]), kwargs) / args[1].numel()


for _op in (
    *(aten.mse_loss_backward.default, aten.huber_loss_backward.default, aten.smooth_l1_loss_backward.default),
    *(aten.soft_margin_loss_backward.default, aten.binary_cross_entropy_backward.default),
):
    HANDLERS[_op] = _mean_loss_backward


def _any(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run ``any`` and all-reduce the result immediately, because DTensor's partial sums of booleans can exceed 1."""
    output = _as_torch(op, args, kwargs)
    return output.redistribute(placements=[Replicate() if at.is_partial() else at for at in output.placements])


for _op in (aten.any.default, aten.any.dim, aten.any.dims):
    HANDLERS[_op] = _any


def _filled(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Fill a DTensor with a scalar.

    If the DTensor holds partial sums, one worker writes the value and the others write zeros, so that the sum equals
    the value.
    """
    into, value = args
    others = any(
        at.is_partial("sum") and place
        for at, place in zip(into.placements, into.device_mesh.get_coordinate(), strict=True)
    )
    into.to_local().fill_(0 if others else value)
    return into


HANDLERS[aten.fill_.Scalar] = _filled


def _on_full_tensors(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run the operation on full tensors on every worker."""
    mesh = next(t for t in args if isinstance(t, DTensor)).device_mesh
    output = op(*tree_map(_full, args), **tree_map(_full, kwargs))
    return tree_map_only(Tensor, lambda t: _replicated(t, mesh), output)


# PyTorch assumes that an image is sharded along its last dimension, and exchanges halos.
for _op in (aten.convolution.default, aten.convolution_backward.default):
    HANDLERS[_op] = _on_full_tensors


def _gather(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run ``torch.gather`` on DTensors, using the full tensors when the sharded result could be wrong.

    This is the case if the index and the input differ in size along a dimension other than ``dim``. If that dimension
    is sharded, PyTorch reads the first elements of each shard instead of those of the full tensor.
    """
    x, dim, index, *_ = args
    fewer = any(k != dim % x.dim() and index.shape[k] != x.shape[k] for k in range(x.dim()))
    return (_on_full_tensors if fewer else _as_torch)(op, args, kwargs)


HANDLERS[aten.gather.default] = _gather


def _cat(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Concatenate DTensors, skipping empty tensors of shape ``(0,)``, which PyTorch would wrongly try to shard.

    The key-value cache in ``transformers`` starts with such a tensor. Skipped tensors still take part in type
    promotion.
    """
    tensors, *rest = args
    nonempty = [t for t in tensors if t.shape != (0,)] or tensors
    output = _as_torch(op, (nonempty, *rest), kwargs)
    return (
        output if len(nonempty) == len(tensors) else output.to(reduce(torch.promote_types, (t.dtype for t in tensors)))
    )


HANDLERS[aten.cat.default] = _cat


class ForbidWritesToCopies(TorchDispatchMode):
    """A dispatch mode that raises RuntimeError on in-place writes to a DTensor slice that is really a copy.

    Slicing a sharded dimension copies the data, so the write would never reach the original tensor.
    """

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        into = args[0] if args and func._schema.is_mutable else None
        if isinstance(into, DTensor) and isinstance(base := into._base, DTensor):
            if into.to_local().untyped_storage().data_ptr() != base.to_local().untyped_storage().data_ptr():
                raise RuntimeError(
                    f"{func} writes to a slice of a sharded dimension, but such a slice is a copy, so the write would "
                    "be lost"
                )
        return func(*args, **(kwargs or {}))


# With sharded logits, PyTorch fuses the gradients of log_softmax and nll_loss, even if log_softmax has other consumers.
# The wrappers below detect that case.

JOINED = "_weft_joined"


def _mark_fused(handler: Any) -> Any:
    def backward(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        output = handler(op, args, kwargs)
        setattr(output, JOINED, True)
        return output

    return backward


def _require_fused(handler: Any) -> Any:
    def backward(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if not getattr(args[0], JOINED, False):
            raise RuntimeError(
                "PyTorch can backpropagate through log_softmax of sharded logits only if its output is passed to "
                "nll_loss and to nothing else"
            )
        return handler(op, args, kwargs)

    return backward


for _op in (aten.nll_loss_backward.default, aten.nll_loss2d_backward.default):
    customized_loss_ops[_op] = _mark_fused(customized_loss_ops[_op])
_op = aten._log_softmax_backward_data.default
customized_loss_ops[_op] = _require_fused(customized_loss_ops[_op])


@contextmanager
def as_another_rank() -> Iterator[None]:
    """Allow this process to simulate a different rank, by clearing DTensor's rank-specific cache on entry and exit."""
    from torch.distributed.tensor.debug import _clear_sharding_prop_cache

    _clear_sharding_prop_cache()
    try:
        yield
    finally:
        _clear_sharding_prop_cache()
