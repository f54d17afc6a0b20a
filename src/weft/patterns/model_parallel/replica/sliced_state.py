"""Saves and loads a worker's shards as slices of the state that a single process would have.

A run can therefore resume with a different pattern or number of workers, and no tensor is ever gathered.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map

from weft.comm.link import all_gather_object
from weft.engine.attributes.extra_state import (
    load_extra_state,
    place_extra_state,
    tensors_of,
    with_extra_state,
)
from weft.engine.facts import ParamFact
from weft.engine.optimizers.optimizer_state import (
    describe_state,
    described_state,
    load_optimizer_state_by_name,
    optimizer_state_by_name,
)
from weft.engine.state.model_state import ModelState, matching_state, retie_weights
from weft.engine.step.exchange import WorkerModel
from weft.patterns.model_parallel.dtensors import (
    ReadFullValues,
    cuts_of,
    distributed_like,
    full_tensor,
    local,
    placed_like,
    region_of,
    sharded_axes,
)
from weft.patterns.model_parallel.layout import DATA, PIPELINE
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.replica.optimizer_step import OptimizerShards, local_state
from weft.resilience.checkpoint import Slice, StoredTensor, materialize
from weft.resilience.slice_index import apply_cuts


class SlicedState:
    """Converts between a worker's shards and a checkpoint. Only ``of_optimizer`` is a collective."""

    def __init__(self, position: MeshPosition, facts: Sequence[ParamFact]) -> None:
        self.position = position
        self.facts = {p.name: p for p in facts}
        self.trained = [p.name for p in facts if p.trainable]
        self._ranks: dict[object, tuple[int, ...]] = {}

    def of_model(self, model: nn.Module, first_names: Mapping[str, str]) -> dict[str, Any]:
        state = dict(model.state_dict())  # rank 0 saves its extra state
        extra = dict(with_extra_state(model))
        for name, tensor in state.items():
            if name in extra:
                continue
            stages = self.position.holders(first_names[name])
            ranks = self._replicas(tensor, stages)
            if first_names[name] not in self.facts:  # the replicas of a buffer may differ
                ranks = ranks[:1]
            state[name] = _slice_of(f"model.{name}", tensor, ranks)
        return state

    def of_optimizer(
        self, stepped: OptimizerShards, params: Mapping[str, nn.Parameter], per_replica: bool = False
    ) -> dict[str, Any]:
        """Return the optimizer state of all stages. ``params`` holds this worker's model parameters by name.

        With ``per_replica``, each replica along the ``data`` axis saves its state under keys of its own.
        """
        prefix = f"optimizer-{self.position.place[DATA]}" if per_replica else "optimizer"
        stage_state = optimizer_state_by_name(stepped.optimizer, stepped.params)
        with ReadFullValues():
            described = {n: describe_state(state) for n, state in stage_state["state"].items()}
        kinds = {name: description for name, (description, _) in described.items()}
        # For each pipeline rank: the state layout of each parameter, and the parameters in each group.
        members = [group["params"] for group in stage_state["param_groups"]]
        gathered = all_gather_object(self.position.link_on(PIPELINE), [kinds, members])

        def provide(name: str, stages: list[int], key: str, shape: Sequence[int], dtype: torch.dtype) -> Slice | Tensor:
            is_local = stepped.are_plain and not key.endswith("]")  # ``OptimizerShards`` leaves lists as they are
            shard = None
            if self.position.pipeline_rank not in stages:  # a local tensor has only the shape of the shard
                tensor = torch.empty(self.facts[name].shape if is_local else shape, dtype=dtype, device="meta")
            elif is_local and isinstance(params[name], DTensor):
                tensor = params[name]  # for its layout, because building a DTensor is slow
                shard = described[name][1][key]
            else:
                tensor = _sharded_like(described[name][1][key], params[name])
            return _slice_of(f"{prefix}.{name}.{key}", tensor, self._replicas(tensor, stages, per_replica), shard)

        states = {}
        for name in self.trained:
            stages = [stage for stage in self.position.holders(name) if name in gathered[stage][0]]
            if stages:
                states[name] = described_state(gathered[stages[0]][0][name], partial(provide, name, stages))

        groups = self._merge_groups(stage_state["param_groups"], [names for _, names in gathered])
        return {"state": states, "param_groups": groups}

    def _merge_groups(self, groups: list[dict[str, Any]], members: list[list[list[str]]]) -> list[dict[str, Any]]:
        """Return ``groups`` with the parameters of all stages. ``members`` has their names, by stage and group."""
        merged = []
        for k, group in enumerate(groups):
            names = {name for stage in members for name in stage[k]}
            merged.append(dict(group) | {"params": [name for name in self.trained if name in names]})
        return merged

    def of_task_tensor(self, path: str, tensor: Tensor, per_replica: bool, per_stage: bool) -> Slice | Tensor:
        """Return a sharded tensor of the task's state. All stages hold it, unless it is saved ``per_stage``."""
        position = self.position
        prefix = f"task-{position.place[DATA]}" if per_replica else "task"
        stages: Sequence[int] = range(position.layout.pipeline)
        if per_stage:
            prefix += f".{position.pipeline_rank}"
            stages = [position.pipeline_rank]
        return _slice_of(f"{prefix}{path}", tensor, self._replicas(tensor, stages, per_replica))

    def _replicas(self, tensor: Tensor, stages: Sequence[int], per_replica: bool = False) -> tuple[int, ...]:
        """Return the ranks at the pipeline ranks ``stages`` that hold the same shard of ``tensor`` as this one."""
        axes = [DATA, *sharded_axes(tensor)] if per_replica else sharded_axes(tensor)
        key = (*stages, *axes)
        if key not in self._ranks:
            fixed = {axis: [self.position.place[axis]] for axis in axes}
            self._ranks[key] = self.position.layout.ranks_at({PIPELINE: sorted(stages), **fixed})
        return self._ranks[key]

    @torch.no_grad()
    def load_model(self, model: nn.Module, state: Mapping[str, Any]) -> None:
        tensors = tensors_of(model)
        for name, tensor in tensors.items():
            if tensor.is_meta or name not in state:
                continue
            if isinstance(state[name], StoredTensor):
                state[name].read_into(local(tensor), region_of(tensor)[0])
            else:
                local(tensor).copy_(local(distributed_like(state[name], tensor)))
        extra = materialize({name: value for name, value in state.items() if name not in tensors})
        load_extra_state(model, place_extra_state(model, extra, self.position.device))

    def load_optimizer(
        self, optimizer: torch.optim.Optimizer, params: Mapping[str, nn.Parameter], state: Mapping[str, Any]
    ) -> None:
        def read(key: str, param: Tensor, value: Any) -> Any:
            if not (isinstance(value, StoredTensor) and param.dim() and value.shape == param.shape):
                return local_state(optimizer, key, materialize(value), param)
            offsets, sizes = region_of(param)
            shard = torch.empty(sizes, dtype=value.dtype, device=param.device)
            return placed_like(value.read_into(shard, offsets), param)

        states = {
            name: {key: tree_map(partial(read, key, params[name]), value) for key, value in each.items()}
            for name, each in state["state"].items()
            if name in params
        }
        groups = [
            dict(group) | {"params": [n for n in group["params"] if n in params or n not in self.trained]}
            for group in materialize(state["param_groups"])
        ]
        load_optimizer_state_by_name(optimizer, params, {"state": states, "param_groups": groups})


def _slice_of(key: str, tensor: Tensor, ranks: tuple[int, ...], shard: Tensor | None = None) -> Slice | Tensor:
    """Return this worker's slice of ``tensor``, or of a tensor with the same layout whose local part is ``shard``."""
    if tensor.layout is not torch.strided:  # a sparse tensor is never split
        return tensor
    if shard is None:
        shard = local(tensor)
    cuts = cuts_of(tensor)
    return Slice(key, tensor.shape, shard.detach(), apply_cuts(tensor.shape, cuts)[0], ranks, cuts)


def _sharded_like(state: Tensor, param: Tensor) -> Tensor:
    """Shard ``state`` like its parameter, or replicate it if it has another shape. This is a collective."""
    if state.shape != param.shape:
        unsharded: Tensor = full_tensor(state)
        return unsharded
    if isinstance(state, DTensor) and state.placements != getattr(param, "placements", None):
        return distributed_like(full_tensor(state), param).clone()
    return state


class SplitModelState(ModelState):
    """The tensors of a model of which this worker holds only some stages and shards."""

    def __init__(self, worker: WorkerModel, names: Mapping[str, str], slices: SlicedState) -> None:
        super().__init__(worker, names)
        self.slices = slices

    def state_dict(self) -> dict[str, Any]:
        state = self.slices.of_model(self.worker.model, self.first_names)
        return retie_weights(state, self.first_names)

    def load(self, state: Mapping[str, Any], only_matching: bool = False) -> None:
        if only_matching:
            state = matching_state(state, self.worker.model)
        self.slices.load_model(self.worker.model, state)

    def load_optimizer(self, state: Mapping[str, Any]) -> None:
        self.slices.load_optimizer(self.worker.optimizer, self.worker.params, state)

    def broadcast(self) -> None:
        """Do nothing, because partitioning already gave all workers the same values."""
