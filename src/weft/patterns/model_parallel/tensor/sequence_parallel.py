"""Sequence parallelism (Korthikanti et al. 2022, arXiv 2205.05198).

Activations between tensor-parallel pairs are sharded along dimension -2. The output of a row-parallel layer is
reduce-scattered instead of all-reduced, and gathered before the next column-parallel layer. The dry run checks that the
model's code in between treats each sequence position independently. A layer that routes tokens to experts does not, so
it gets the full sequence.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_map, tree_map_only

from weft.errors import Incompatible
from weft.patterns.model_parallel.dtensors import full_tensor

aten = torch.ops.aten


def install_sequence_hooks(
    model: nn.Module, blocks: Iterable[str], ends: Iterable[str], full_sequence_layers: Iterable[str], mesh: DeviceMesh
) -> None:
    """Install the hooks for sequence parallelism.

    Args:
        blocks: The blocks whose inputs are wrapped as DTensors.
        ends: The blocks whose outputs are gathered into plain tensors.
        full_sequence_layers: The modules that compute on plain tensors, and whose outputs are sharded again.
    """
    modules = dict(model.named_modules())
    for name in full_sequence_layers:
        modules[name].register_forward_pre_hook(gather_inputs, with_kwargs=True)
        modules[name].register_forward_hook(partial(shard_outputs, mesh), with_kwargs=True)
    for name in blocks:
        modules[name].register_forward_pre_hook(
            lambda module, args, kwargs: (
                as_replicated(args, mesh),
                {k: as_replicated(v, mesh) for k, v in kwargs.items()},
            ),
            with_kwargs=True,
        )
    for name in ends:
        modules[name].register_forward_hook(lambda module, args, output: tree_map(full_tensor, output))


def gather_inputs(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    def gather(value: Any) -> Any:
        if type(value) is tuple:
            return tuple(map(gather, value))
        # Autograd forbids in-place changes to the result of full_tensor, such as a router's jitter.
        return value.full_tensor().clone() if isinstance(value, DTensor) else value

    return gather(args), {key: gather(value) for key, value in kwargs.items()}


def shard_outputs(mesh: DeviceMesh, module: nn.Module, args: Any, kwargs: Any, output: Any) -> Any:
    """Shard the outputs that have the shape of the first input. Others, such as a router's scores, stay plain."""
    shapes = [each.shape for each in (*args, *kwargs.values()) if isinstance(each, Tensor)]

    def shard(tensor: Tensor) -> Any:
        if tensor.shape not in shapes[:1] or tensor.dim() < 2 or not tensor.is_floating_point():
            return tensor
        return as_replicated(tensor, mesh).redistribute(placements=[Shard(tensor.dim() - 2)])

    return tree_map_only(Tensor, shard, output)


def as_replicated(value: Any, mesh: DeviceMesh) -> Any:
    """Wrap floating-point tensors as replicated DTensors, so that their gradients are combined across workers.

    Tuples are processed recursively. Lists and dicts are returned as they are, because the caller may rely on in-place
    changes to them.
    """
    if type(value) is tuple:
        return tuple(as_replicated(each, mesh) for each in value)
    if not isinstance(value, Tensor) or isinstance(value, DTensor) or not value.is_floating_point():
        return value
    # from_local would combine the gradients too, but with wrong second derivatives.
    return DTensor.from_local(value, mesh).redistribute(placements=[Replicate()])


#: Operations that treat each sequence position independently, in addition to those that PyTorch tags as pointwise.
PER_POSITION = {
    *(aten.bernoulli_.float, aten.empty_like.default, aten.zeros_like.default, aten.ones_like.default),
    *(aten.clone.default, aten.detach.default, aten.alias.default, aten._to_copy.default),
}
#: Reductions, mapped to the position of their ``dim`` argument. They are safe if no reduced dimension is sharded.
REDUCTIONS = {aten.mean.dim: 1, aten.sum.dim_IntList: 1, aten.var.correction: 1, aten.linalg_vector_norm.default: 2}
NORMS = {aten.native_layer_norm.default, aten._fused_rms_norm.default}  # these normalize over trailing dimensions


class BetweenPairs(TorchDispatchMode):
    """A dispatch mode that rejects operations that mix sequence positions while the sequence is sharded.

    PyTorch would otherwise add communication, or silently use only the local shard. The check is active from the output
    of a row-parallel layer until the activations are gathered again.
    """

    def __init__(
        self, who: str, model: nn.Module, rows: Iterable[str], columns: Iterable[str], ends: Iterable[str]
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.who = who
        self.enabled = False
        modules = dict(model.named_modules())
        for name in rows:
            modules[name].register_forward_hook(lambda *_: self._set_enabled(True))
        for name in columns:
            modules[name].register_forward_pre_hook(lambda *_: self._set_enabled(False), prepend=True)
        for name in ends:
            modules[name].register_forward_hook(lambda *_: self._set_enabled(False))

    def _set_enabled(self, enabled: bool) -> None:
        self.enabled = enabled

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self.enabled and any(isinstance(t, DTensor) and is_sharded(t) for t in tree_flatten((args, kwargs))[0]):
            if not (torch.Tag.pointwise in func.tags or func in PER_POSITION or is_over_unsharded_dims(func, args)):
                with self:  # in inference mode, composite operations arrive undecomposed
                    output = func.decompose(*args, **kwargs)
                if output is not NotImplemented:
                    return output
                raise Incompatible(
                    f"sequence=true: {self.who}'s model calls {func} on activations that are sharded along the "
                    "sequence. Only per-position operations are supported there: elementwise sums and products, "
                    "activation functions, dropout, and norms over the last dimension. Remove sequence=true."
                )
        return func(*args, **kwargs)


def is_sharded(tensor: DTensor) -> bool:
    return not all(at.is_replicate() for at in tensor.placements)


def is_over_unsharded_dims(func: Any, args: tuple[Any, ...]) -> bool:
    """Return whether ``func`` is a norm, reduction or expansion over dimensions that are not sharded."""
    x = args[0]
    if func in NORMS:
        dims = list(range(x.dim() - len(args[1]), x.dim()))
    elif func in REDUCTIONS and len(args) > REDUCTIONS[func] and args[REDUCTIONS[func]]:
        dims = [dim % x.dim() for dim in args[REDUCTIONS[func]]]
    elif func is aten.expand.default:
        before = len(args[1]) - x.dim()
        dims = [d for d in range(x.dim()) if args[1][before + d] not in (-1, x.shape[d])]
    else:
        return False
    return not any(at.is_partial() or (at.is_shard() and at.dim in dims) for at in x.placements)
