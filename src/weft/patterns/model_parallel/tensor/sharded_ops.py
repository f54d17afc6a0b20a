"""Matrix products and table lookups that use a sharded weight, but take and return full tensors.

The surrounding code sees only plain tensors, so this works for any layout of heads, gates or experts. Each product
costs one collective in the forward pass and one in the backward pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache, partial, update_wrapper
from operator import attrgetter
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard
from torch.utils._pytree import tree_leaves, tree_map

from weft.engine.model.function_mode import FunctionMode
from weft.patterns.model_parallel.dtensors import full_tensor
from weft.patterns.model_parallel.tensor.dtensor_patches import ForbidWritesToCopies
from weft.utils.arithmetic import ceil_div

SLICES = {"__getitem__", "split", "chunk", "unbind"}
# __get__ reads a property.
VIEWS = {*SLICES, "__get__", "t", "transpose", "to", "type", "type_as", "float", "contiguous", "detach"}
METADATA = {"size", "dim", "numel", "stride", "element_size", "is_contiguous", "__len__"}


class Product(NamedTuple):
    """A call of the form ``multiply(*operands) + bias``.

    ``subscripts`` names the trailing dimensions of the two operands and of the result, as in ``einsum``.
    """

    multiply: Callable[..., Tensor]
    operands: tuple[Any, ...]
    subscripts: tuple[str, ...] = ("ik", "kj", "ij")
    bias: Tensor | None = None


def as_product(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Product | None:
    """Describe a call of a torch function as a product, or return None if it is something else."""
    name = func.__name__
    if len(args) < 2 or not isinstance(args[1], Tensor):
        return None
    if func is F.linear:
        return Product(func, args[:2], ("ik", "jk", "ij"), args[2] if args[2:] else kwargs.get("bias"))
    if name in ("addmm", "baddbmm") and not kwargs:
        return Product(torch.matmul, args[1:], bias=args[0])
    if name in ("matmul", "__matmul__", "mm", "bmm") and args[1].dim() > 1 and not kwargs:
        return Product(func, args)
    if "grouped_mm" in name and len(args) == 2 and args[1].dim() == 3 and kwargs.get("bias") is None:
        return Product(partial(func, **kwargs), args)
    if func is torch.einsum and len(args) == 3:
        terms = [term.removeprefix("...") for term in args[0].replace(" ", "").replace("->", ",").split(",")]
        if len(terms) == 3 and all(len(set(term)) == len(term) for term in terms):
            return Product(partial(func, args[0]), args[1:], tuple(terms))
    return None


def is_lookup(func: Any, kwargs: dict[str, Any]) -> bool:
    """Return whether the call is an embedding lookup whose options allow a sharded table."""
    return func in (F.embedding, F.embedding_bag) and not any(
        map(kwargs.get, ("max_norm", "scale_grad_by_freq", "sparse"))
    )


def multiply(product: Product, side: int, dim: int) -> Tensor:
    """Compute ``product``, whose operand number ``side`` is a weight that is sharded along the negative ``dim``."""
    weight = product.operands[side]
    letter = product.subscripts[side][dim]
    dims = [term.index(letter) - len(term) if letter in term else None for term in product.subscripts]
    operands = [local_input(product.operands[1 - side], weight, dims[1 - side])]
    operands.insert(side, weight.to_local())
    output = full_output(product.multiply(*operands), weight, dims[2], weight.shape[dim])
    if product.bias is not None:
        output += full_tensor(product.bias)
    if output.requires_grad:
        output.register_hook(full_tensor)  # so that the bias gets a plain gradient
    return output


def look_up(func: Any, indices: Tensor, table: DTensor, dim: int, options: dict[str, Any]) -> Tensor:
    """Look up ``indices`` in a table that is sharded by features (``dim`` is -1) or by rows.

    Args:
        func: The embedding function to apply to the local shard.
        options: The other arguments of the original call, by name.
    """
    shard = table.to_local()
    if dim == -1:
        if options.get("per_sample_weights") is not None:
            options["per_sample_weights"] = local_input(options["per_sample_weights"], table, None)
        return full_output(func(indices, shard, **options), table, -1, table.shape[1])
    mesh = table.device_mesh
    start = mesh.get_local_rank() * ceil_div(len(table), mesh.size())
    padding = options["padding_idx"]
    if padding is not None:
        padding = padding % len(table) - start
        if not 0 <= padding < len(shard):
            padding = None
    # An index outside the full table is not masked, so that it raises an error as it does in a single process.
    is_valid = (indices >= 0) & (indices < len(table))
    rows = indices - start
    is_remote = is_valid & ((rows < 0) | (rows >= len(shard)))
    embeddings = func(rows.masked_fill(is_remote, 0), shard, padding)
    return full_output(embeddings.masked_fill(is_remote.unsqueeze(-1), 0), table)


class Exchange(torch.autograd.Function):
    """Converts a full tensor to this worker's part, or back. Each direction is the gradient of the other.

    Differentiating DTensor's own conversions more than once gives wrong results.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, mesh: Any, dim: int | None, size: int, to_full: bool) -> Any:
        """Convert between a full tensor and this worker's part of it.

        Args:
            dim: The sharded dimension, or None if the parts are partial sums.
            size: The full size of ``dim``. It is used only with ``to_full``.
            to_full: Whether to gather or sum the parts. Otherwise, ``x`` is sharded, or returned as is if ``dim`` is
                None.
        """
        ctx.inverse = (mesh, dim, dim and x.shape[dim], not to_full)
        if not to_full:
            return x if dim is None else DTensor.from_local(x, mesh).redistribute(mesh, [Shard(dim)]).to_local()
        shape = list(x.shape)
        if dim is not None:
            shape[dim] = size
        like = torch.empty(shape, device="meta")
        placement = Partial() if dim is None else Shard(dim)
        parts = DTensor.from_local(x.contiguous(), mesh, [placement], shape=like.shape, stride=like.stride())
        # Autograd forbids in-place changes to the result of full_tensor.
        return parts.full_tensor().clone(memory_format=torch.contiguous_format)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        # The gradient is a DTensor if the output is combined with one.
        return exchange(full_tensor(grad), *ctx.inverse), None, None, None, None


exchange: Callable[..., Tensor] = Exchange.apply


def local_input(x: Tensor, weight: DTensor, dim: int | None) -> Tensor:
    """Return this worker's shard of ``x`` along ``dim``. For None, return all of ``x``, and all-reduce its gradient."""
    return exchange(full_tensor(x), weight.device_mesh, dim, 0, False)


def full_output(part: Tensor, weight: DTensor, dim: int | None = None, size: int = 0) -> Tensor:
    """Gather the workers' results to ``size`` elements along ``dim``, or sum them if ``dim`` is None."""
    return exchange(part, weight.device_mesh, dim, size, True)


class WeightMode(FunctionMode):
    """A torch function mode that also sees the operations inside ``nn.MultiheadAttention``."""

    handle: Callable[..., Any]

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is F.multi_head_attention_forward:
            with self:
                return torch.overrides.redispatch_function(func, types, args, kwargs)
        return self.handle(func, args, kwargs or {})


class ShardedOps(WeightMode):
    """A mode that runs products and lookups on the shards of ``weights``. Any other operation gathers the weight."""

    def __init__(self, weights: Iterable[Tensor]) -> None:
        super().__init__()
        self.weights = {id(weight): weight for weight in weights}  # and their views

    def sharded_dim(self, value: Any) -> int:
        """Return the sharded dimension of a weight as a negative index, or 0 for any other value."""
        if id(value) in self.weights and value.placements[0].is_shard():
            return int(value.placements[0].dim - value.ndim)
        return 0

    def handle(self, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if self.weights.keys().isdisjoint(map(id, tree_leaves((args, kwargs)))):
            return func(*args, **kwargs)
        name = func.__name__
        if name.startswith("__set") or (name.endswith("_") and not name.endswith("__")):
            with ForbidWritesToCopies():  # type: ignore[no-untyped-call]
                return func(*args, **kwargs)
        if name in VIEWS or name in METADATA:
            output = func(*args, **kwargs)
            self.weights.update({id(view): view for view in tree_leaves(output) if isinstance(view, DTensor)})
            return output
        if product := as_product(func, args, kwargs):
            for side, dim in enumerate(map(self.sharded_dim, product.operands)):
                if 0 < -dim <= len(product.subscripts[side]):
                    return multiply(product, side, dim)
        if is_lookup(func, kwargs):
            dim = self.sharded_dim(args[1])
            if dim == -1 or (dim and func is F.embedding):
                return look_up(func, full_tensor(args[0]), args[1], dim, kwargs)
        return func(*tree_map(full_tensor, args), **tree_map(full_tensor, kwargs))


def use_sharded_ops(module: nn.Module, paths: Iterable[str]) -> None:
    """Make the forward pass of ``module`` compute with the shards of its parameters at ``paths``."""
    # Unlike a closure, a partial follows the module into a deep copy.
    forward = partial(torch.compiler.disable(sharded_forward), module, module.forward, paths)
    module.forward = update_wrapper(forward, module.forward)


def sharded_forward(module: nn.Module, forward: Any, paths: Iterable[str], /, *args: Any, **kwargs: Any) -> Any:
    # Gather inputs that are sharded along the sequence. Attention checks whether its inputs are the same object.
    gather = cache(partial(DTensor.redistribute, placements=[Replicate()]))
    args = tuple(gather(x) if isinstance(x, DTensor) else x for x in args)
    with ShardedOps(attrgetter(path)(module) for path in paths):  # FSDP replaces the parameters between calls
        return forward(*args, **kwargs)
