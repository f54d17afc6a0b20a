"""Converts model and optimizer state between per-worker shards and the format of a single process.

Checkpoints use the single-process format, so a run can resume with a different pattern or number of workers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from weft.comm.link import all_gather_object
from weft.patterns.facts import ParamFact
from weft.patterns.model_parallel.device_mesh import PIPELINE
from weft.patterns.model_parallel.replica.dtensors import (
    ReadFullValues,
    distributed_like,
    full_tensor,
    local,
    placed_like,
)
from weft.patterns.model_parallel.replica.mesh_position import MeshPosition
from weft.patterns.model_parallel.replica.optimizer_step import OptimizerShards, local_state
from weft.patterns.training.attributes.extra_state import load_extra_state, place_extra_state, tensors_of
from weft.patterns.training.optimizers.optimizer_state import (
    load_optimizer_state_by_name,
    optimizer_state_by_name,
    scalar,
    shapes,
)


class FullState:
    """Gathers the full model and optimizer state for a checkpoint, and loads such state back into a worker's shards.

    ``of_model`` and ``of_optimizer`` are collectives that all workers must call, and only rank 0 receives the tensors.
    Loading needs no communication.
    """

    def __init__(self, position: MeshPosition, facts: Sequence[ParamFact]) -> None:
        self.position = position
        self.facts = {p.name: p for p in facts}
        self.trained = [p.name for p in facts if p.trainable]
        self.row = position.link_on(PIPELINE)

    def of_model(self, model: nn.Module, first_names: Mapping[str, str]) -> dict[str, Any]:
        holders = self.position.holders
        gathered = self._gather({n: (t, holders(first_names[n])[0]) for n, t in tensors_of(model).items()})
        if self.position.link.rank != 0:
            return gathered
        return {n: gathered.get(n, value) for n, value in model.state_dict().items()}  # extra state comes from rank 0

    def _gather(self, tensors: Mapping[str, tuple[Tensor, int]]) -> dict[str, Any]:
        """Gather the full tensors into rank 0's host memory, one at a time. Other ranks return an empty dict.

        ``tensors`` maps each name to a tensor and the pipeline rank that holds its values. On the other pipeline ranks,
        the tensor only needs the right shape and dtype.
        """
        result, device = {}, self.position.device
        for name, (value, holder) in tensors.items():
            is_here = holder == self.position.pipeline_rank
            tensor = full_tensor(value) if is_here else torch.empty(value.shape, dtype=value.dtype, device=device)
            if self.row.world > 1:  # all ranks must use the GPU, even for state that the optimizer keeps on the CPU
                self.row.broadcast([tensor := tensor.to(device)], holder)
            if self.position.link.rank == 0:
                result[name] = tensor.cpu()
        return result

    def of_optimizer(self, stepped: OptimizerShards, params: Mapping[str, nn.Parameter]) -> dict[str, Any]:
        """Gather the full optimizer state onto rank 0. ``params`` holds this worker's model parameters by name."""
        own = optimizer_state_by_name(stepped.optimizer, stepped.params)
        with ReadFullValues():
            kinds = {n: shapes(state) for n, state in own["state"].items()}
        # For each pipeline rank: the state layout of each parameter, and the parameters in each group.
        gathered = all_gather_object(self.row, [kinds, [group["params"] for group in own["param_groups"]]])
        states: dict[str, dict[str, Any]] = {}
        for name in self.trained:
            holder = self.position.holders(name)[0]
            if name not in gathered[holder][0]:
                continue
            kept: dict[str, Any] = gathered[holder][0][name]
            tensors: dict[str, tuple[Tensor, int]] = {}
            for key, kind in kept.items():
                if not isinstance(kind, dict):
                    continue
                if holder != self.position.pipeline_rank:  # a plain tensor has only the shape of the shard
                    shape = self.facts[name].shape if stepped.are_plain else kind["shape"]
                    tensors[key] = torch.empty(shape, dtype=getattr(torch, kind["dtype"])), holder
                elif stepped.are_plain:
                    tensors[key] = placed_like(own["state"][name][key], params[name]), holder
                else:
                    tensors[key] = own["state"][name][key], holder
            states[name] = {k: None if isinstance(v, dict) else scalar(v) for k, v in kept.items()}
            states[name] |= self._gather(tensors)
        groups = [
            dict(group) | {"params": [n for n in self.trained if any(n in at[1][k] for at in gathered)]}
            for k, group in enumerate(own["param_groups"])
        ]
        return {"state": states, "param_groups": groups}

    def load_model(self, model: nn.Module, state: Mapping[str, Any]) -> None:
        with torch.no_grad():
            for name, value in tensors_of(model).items():
                if not value.is_meta:
                    local(value).copy_(local(distributed_like(state[name], value)))
        load_extra_state(model, place_extra_state(model, state, self.position.device))

    def load_optimizer(
        self, optimizer: torch.optim.Optimizer, params: Mapping[str, nn.Parameter], state: Mapping[str, Any]
    ) -> None:
        parts = {
            name: {k: local_state(optimizer, k, v, params[name]) for k, v in each.items()}
            for name, each in state["state"].items()
            if name in params
        }
        groups = [
            dict(group) | {"params": [n for n in group["params"] if n in params or n not in self.trained]}
            for group in state["param_groups"]
        ]
        load_optimizer_state_by_name(optimizer, params, {"state": parts, "param_groups": groups})
