"""Construction of a worker's part of the model, by applying each axis of the mesh.

If the model was built on the meta device, each block is initialized just before it is split, so no worker ever holds
the full model. The model is always built on the CPU, and moves to a GPU one block at a time.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from weft.comm.nccl_groups import make_mesh, nccl_groups
from weft.comm.process_group_backend import process_groups
from weft.engine.model.deferred_init import all_tensors, normalized_weights
from weft.engine.optimizers.parameter_replacement import keeping_attributes
from weft.patterns.model_parallel.axis import Axis, AxisSetup, chained
from weft.patterns.model_parallel.layout import EXPERT_AXES, PIPELINE, SHARDED, TENSOR
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.pipeline.axis import PipelineAxis
from weft.patterns.model_parallel.replica.initial_weights import InitialWeights
from weft.patterns.model_parallel.sharding.axis import ShardingAxis
from weft.patterns.model_parallel.tensor.axis import TensorAxis

#: The axes that split the model, outermost first. The gradient exchange implements the ``data`` axis.
AXIS_CLASSES: dict[str, type[Axis]] = {
    PIPELINE: PipelineAxis,
    SHARDED: ShardingAxis,
    TENSOR: TensorAxis,
}


def make_axes(setup: AxisSetup) -> list[Axis]:
    """Create the axes that the layout uses."""
    return [axis_class(setup) for name, axis_class in AXIS_CLASSES.items() if setup.position.layout.uses(name)]


@contextmanager
def device_mesh(position: MeshPosition) -> Iterator[DeviceMesh]:
    """Yield a ``DeviceMesh`` over the axes in use, backed by NCCL or by Weft's links."""
    layout = position.layout
    sizes = {axis: size for axis, size in layout.sizes.items() if layout.uses(axis)}
    axes = [*sizes, *filter(layout.uses, EXPERT_AXES)]
    groups = {
        next(ranks for ranks in layout.groups(axis) if position.rank in ranks): position.link_on(axis) for axis in axes
    }
    world = position.link
    with nccl_groups(world, groups) if world.transport == "nccl" else process_groups(world, groups):
        yield make_mesh(world, position.device, sizes)


def saved_frozen_parameters(model: nn.Module) -> list[str]:
    """Name the frozen parameters that a checkpoint contains. A model may omit some from its ``state_dict``."""
    frozen = {name for name, p in model.named_parameters() if not p.requires_grad}
    if not frozen:
        return []
    return [name for name in model.state_dict() if name in frozen]


class ModelPartitioner:
    """Initializes ``model`` while its axes split it, so that this worker keeps only its own stages and shards."""

    def __init__(self, model: nn.Module, weights: InitialWeights) -> None:
        self.model = model
        self.weights = weights

    def partition(self, axes: Sequence[Axis]) -> None:
        with keeping_attributes(self.model):
            chained([axis.apply for axis in axes], self._initialize)(self.model)
            for module in self.model.modules():
                if isinstance(module, nn.RNNBase) and not any(isinstance(p, DTensor) for p in module.parameters()):
                    module.flatten_parameters()  # as Module.to does, for cuDNN

    @cached_property
    def _names(self) -> dict[Tensor, str]:
        """The tensors that are not initialized yet. It is lazy, because an axis may first replace some of them."""
        return {tensor: name for name, tensor in all_tensors(self.model)}

    def _initialize(self, module: nn.Module) -> None:
        """Initialize the tensors of ``module`` that are not distributed yet, identically on all workers' devices."""
        for _, tensor in all_tensors(module):
            if tensor in self._names:
                self.weights.initialize(self._names.pop(tensor))
        for _, owner, weight in normalized_weights(module):
            if not any(p.is_meta for p in owner.parameters()):
                self.weights.deferred.materialize([weight])
