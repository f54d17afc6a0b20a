"""Construction of a worker's part of the model: tensor parallelism first, then sharding.

Sharding applies ``fully_shard`` to each block (FSDP2; Rajbhandari et al. 2020, stage 3; Zhao et al. 2023, arXiv
2304.11277). Both steps produce DTensors. If the model was built on the meta device, each block is initialized just
before it is split, so no worker ever holds the full model. The model is always built on the CPU, and moves to a GPU
one block at a time.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import cast

from msgspec.structs import replace
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from weft.comm.nccl_groups import make_mesh, nccl_groups
from weft.comm.process_group_backend import process_groups
from weft.engine.model.deferred_init import all_tensors, normalized_weights
from weft.patterns.model_parallel.layout import DATA, SHARDED, TENSOR
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.pipeline.executor import drop_unused_parameters
from weft.patterns.model_parallel.planning.facts import TensorFacts
from weft.patterns.model_parallel.replica.initial_weights import InitialWeights
from weft.patterns.model_parallel.sharding.fsdp_hooks import (
    GatherLog,
    install_hooks,
    keep_gathered_during_backward,
    prepare_hybrid,
)
from weft.patterns.model_parallel.sharding.fsdp_layout import link_requires_grad, shard_module
from weft.patterns.model_parallel.tensor.parallelize import parallelize_model, replicate_parameters


@contextmanager
def device_mesh(position: MeshPosition) -> Iterator[DeviceMesh]:
    """Yield a ``DeviceMesh`` over the axes with more than one worker, backed by NCCL or by Weft's links."""
    layout = position.layout
    sizes = {axis: size for axis, size in layout.sizes.items() if size > 1}
    groups = {
        next(ranks for ranks in layout.groups(axis) if position.rank in ranks): position.link_on(axis) for axis in sizes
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
    """Initializes a model and splits it over the device mesh, so that this worker keeps only its own shards.

    Args:
        first_names: A map from each parameter name to its canonical name. Tied parameters share one canonical name.
        resumes: Whether a checkpoint will be loaded into the model before it runs.
    """

    def __init__(
        self,
        position: MeshPosition,
        mesh: DeviceMesh,
        weights: InitialWeights,
        first_names: Mapping[str, str],
        resumes: bool,
    ) -> None:
        self.position = position
        self.mesh = mesh
        self.weights = weights
        self.first_names = first_names
        self.resumes = resumes
        self._names: dict[Tensor, str] = {}  # of the tensors that are not initialized yet
        self.completed: set[nn.Module] = set()

    def partition(
        self, model: nn.Module, blocks: Collection[str], tensor: TensorFacts | None, reshard: bool, log: GatherLog
    ) -> None:
        """Split ``model`` in place: apply tensor parallelism first, and then FSDP if the layout has a ``sharded`` axis.

        Args:
            blocks: The names of the submodules that FSDP gathers separately.
            tensor: The tensor-parallel plan, or None without tensor parallelism.
            reshard: Whether to free a block's parameters between its forward and backward passes.
        """
        if self.resumes:
            # The checkpoint overwrites trainable parameters too, but Task.optimizer may copy their initial values.
            self.weights.expect_checkpoint(saved_frozen_parameters(model))
        if self.position.chosen is not None:
            drop_unused_parameters(model, self.position.uses, self.position.chosen, self.position.pipeline_rank)
        self._names = {tensor: name for name, tensor in all_tensors(model)}
        if self.position.layout.sharded == 1:
            self._complete(model, model, tensor)
            for module in model.modules():
                if isinstance(module, nn.RNNBase) and not any(isinstance(p, DTensor) for p in module.parameters()):
                    module.flatten_parameters()  # as Module.to does, for cuDNN
            return
        mesh = self.mesh[DATA, SHARDED] if self.position.is_hybrid else self.mesh[SHARDED]
        for block in map(model.get_submodule, blocks):
            self._complete(model, block, tensor)
            shard_module(block, mesh=mesh, reshard_after_forward=reshard)
        self._complete(model, model, tensor)
        shard_module(model, mesh=mesh)
        # Workers may use different parameters of a block, but all must reduce the same set of gradients.
        cast(FSDPModule, model).set_reduce_scatter_unused_params(True)
        if self.position.is_hybrid:
            prepare_hybrid(model, self.position.link_on(DATA))
        install_hooks(model, log)
        link_requires_grad(model)
        if not blocks:
            keep_gathered_during_backward(cast(FSDPModule, model))

    def _initialize(self, module: nn.Module) -> None:
        """Initialize the tensors of ``module`` that are not distributed yet, identically on all workers' devices."""
        for _, tensor in all_tensors(module):
            if tensor in self._names:
                self.weights.initialize(self._names.pop(tensor))
        for _, owner, weight in normalized_weights(module):
            if not any(p.is_meta for p in owner.parameters()):
                self.weights.deferred.materialize([weight])

    def _complete(self, model: nn.Module, part: nn.Module, tensor: TensorFacts | None) -> None:
        """Initialize the submodule ``part`` and apply tensor parallelism to it, except for parts completed earlier.

        Parameters that are used together with sharded activations (``tensor.within``) become replicated DTensors.
        """
        if tensor is None:
            self._initialize(part)
            return
        modules = set(part.modules()) - self.completed
        self.completed |= modules
        names = {name for name, module in model.named_modules() if module in modules}
        plan = replace(
            tensor,
            styles={name: style for name, style in tensor.styles.items() if name in names},
            entered=[name for name in tensor.entered if name in names],
            sequence_gather_blocks=[name for name in tensor.sequence_gather_blocks if name in names],
        )
        parallelize_model(model, plan, self.mesh[TENSOR], self._initialize)
        self._initialize(part)
        replicate_parameters(model, part, tensor.within, self.first_names, self.mesh[TENSOR])
