"""Conversions between full tensors, local shards and DTensors."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, cast

from torch import Tensor
from torch.distributed.tensor import DTensor, Placement, Replicate, Shard

from weft.engine.model.function_mode import FunctionMode
from weft.patterns.model_parallel.torch_functions import FLAGS, READS_METADATA, READS_VALUES
from weft.resilience.checkpoint_folder import Cuts
from weft.resilience.slice_index import apply_cuts


def local(tensor: Tensor) -> Tensor:
    """Return the local shard of a DTensor, or any other tensor unchanged."""
    if not isinstance(tensor, DTensor):
        return tensor
    return tensor.to_local() if tensor.requires_grad else tensor._local_tensor  # to_local runs an autograd function


def full_tensor(tensor: Any) -> Any:
    """Gather a DTensor into a full tensor, or return any other value unchanged.

    For a DTensor this is a collective, so all ranks of its device mesh must call it.
    """
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def summed(value: Any) -> Any:
    """All-reduce ``value`` if it is a scalar DTensor of partial sums, and otherwise return it unchanged."""
    if isinstance(value, DTensor) and value.dim() == 0 and any(at.is_partial() for at in value.placements):
        return value.redistribute(placements=[Replicate()] * value.device_mesh.ndim)
    return value


def num_copies(tensor: Tensor, world: int) -> int:
    """Return how many of ``world`` workers hold the same shard of ``tensor``."""
    if not isinstance(tensor, DTensor):
        return world
    sizes = zip(tensor.device_mesh.shape, tensor.placements, strict=True)
    return world // math.prod(size for size, placement in sizes if not placement.is_replicate())


def sharded_axes(tensor: Tensor) -> list[str]:
    """Name the mesh axes along which the workers hold different parts of ``tensor``."""
    if not isinstance(tensor, DTensor):
        return []
    placements = zip(tensor.device_mesh.mesh_dim_names or (), tensor.placements, strict=True)
    return [axis for axis, placement in placements if not placement.is_replicate()]


def placed_like(part: Tensor, like: Tensor) -> Tensor:
    """Wrap the local shard ``part`` in a DTensor with the placements of ``like``, if ``like`` is a DTensor."""
    if not isinstance(like, DTensor):
        return part
    return from_local(part, like, like.placements, shape=like.shape, stride=like.stride())


def from_local(part: Tensor, like: DTensor, placements: Sequence[Placement], **layout: Any) -> Tensor:
    """Call ``DTensor.from_local`` with the mesh of ``like``. If ``like`` is offloaded, so is the result."""
    mesh = like.device_mesh
    if not like.is_cpu or mesh.device_type == "cpu":
        return cast(Tensor, DTensor.from_local(part, mesh, placements, run_check=False, **layout))
    # That function would move any other tensor to the mesh's device.
    spec = DTensor.from_local(part.to("meta"), mesh, placements, run_check=False, **layout)._spec
    return DTensor(part.detach().cpu(), spec, requires_grad=False)


def distributed_like(tensor: Tensor, like: Tensor) -> Tensor:
    """Shard the full ``tensor`` in the same way as ``like``, without communication."""
    if not isinstance(like, DTensor):
        return tensor
    for dim, (offset, size) in enumerate(zip(*region_of(like), strict=True)):
        tensor = tensor.narrow(dim, offset, size)
    return placed_like(tensor.contiguous(), like)


def region_of(tensor: Tensor) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the offsets and the sizes of the local shard within the full tensor."""
    return apply_cuts(tensor.shape, cuts_of(tensor))


def cuts_of(tensor: Tensor) -> Cuts:
    """Return the cuts that lead from the full tensor to the local shard."""
    if not isinstance(tensor, DTensor):
        return ()
    mesh = tensor.device_mesh
    coordinate = mesh.get_coordinate()
    assert coordinate is not None
    # Inner axes split the tensor first, and outer axes shard the result.
    return tuple(
        (cast(Shard, placement).dim % tensor.dim(), coordinate[axis], mesh.size(axis))
        for axis, placement in reversed(list(enumerate(tensor.placements)))
        if not placement.is_replicate()  # is_shard() is false for torch's strided shard
    )


class ReadFullValues(FunctionMode):
    """A torch function mode that makes ``item()``, ``float()`` and similar calls on a DTensor use the full tensor.

    By default, PyTorch reads only the local shard, so a norm, for example, would differ between workers.
    """

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in READS_VALUES and isinstance(args[0], DTensor):
            args = (full_tensor(args[0]), *args[1:])
        # Scalar keyword arguments such as alpha= are read in C++, where this mode cannot intercept them.
        rest = {key: value if key == "out" else summed(value) for key, value in (kwargs or {}).items()}
        if func is Tensor.add_ and len(args) == 2 and all(isinstance(t, DTensor) for t in args):
            param, update = args
            # DTensor cannot reshard an update, such as Muon's, for a parameter with fewer rows than workers.
            if param.is_leaf and param.requires_grad and param.shape == update.shape:
                args = (param, update.redistribute(placements=param.placements))
        return func(*args[:1], *map(summed, args[1:]), **rest)


SAFE_WHEN_SHARDED = READS_METADATA | FLAGS


def is_safe_when_sharded(func: Any, args: Any, kwargs: Any) -> bool:
    """Return True if a call of a torch function does not need the values of a parameter."""
    names_type = func is Tensor.type and len(args) == 1 and not kwargs  # as in the repr of a ParameterDict
    return func in SAFE_WHEN_SHARDED or names_type
