"""A task's hooks on a split model. They are written for the full model, and all workers run them together."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.utils._pytree import KeyPath, keystr, tree_leaves, tree_leaves_with_path, tree_map_with_path

from weft.engine.state.task_hooks import TaskHooks
from weft.engine.step.exchange import WorkerModel
from weft.patterns.model_parallel.axis import Axis, nested
from weft.patterns.model_parallel.dtensors import full_tensor, placed_like, region_of
from weft.patterns.model_parallel.replica.full_tensors import FullTensorSemantics, layout_of
from weft.patterns.model_parallel.replica.sliced_state import SlicedState
from weft.resilience.checkpoint import StoredTensor


class SplitTaskHooks(TaskHooks):
    """State that is sharded like a parameter, such as its average, is saved and loaded without gathering it."""

    def __init__(self, worker: WorkerModel, axes: Sequence[Axis], slices: SlicedState, per_replica: bool) -> None:
        super().__init__(worker)
        self.axes = axes
        self.slices = slices
        self.per_replica = per_replica
        self.offloads = slices.position.layout.offloads

    @contextmanager
    def accessing_model(self) -> Iterator[None]:
        for axis in self.axes:
            axis.release()  # a forward pass without backward leaves some parameters gathered
        with FullTensorSemantics(self.offloads), nested(axis.accessing_model() for axis in self.axes):
            yield

    def declared_state(self) -> Any:
        with FullTensorSemantics(self.offloads):
            return super().declared_state()

    def sliced(self, state: Any, owner: str = "") -> tuple[Any, dict[str, str]]:
        if not any(isinstance(leaf, DTensor) for leaf in tree_leaves(state)):
            return state, {}
        names = {layout_of(p): name for name, p in self._parameters().items()}
        sharded_like = {}

        def save(path: KeyPath, leaf: Any) -> Any:
            if not isinstance(leaf, DTensor) or leaf.is_meta:
                return leaf
            if layout_of(leaf) not in names:
                return full_tensor(leaf)
            sharded_like[keystr(path)] = names[layout_of(leaf)]
            return self.slices.of_task_tensor(owner + keystr(path), leaf, self.per_replica, per_stage=bool(owner))

        return tree_map_with_path(save, state), sharded_like

    def sharded(self, state: Any, sharded_like: Mapping[str, str], live: Any = None) -> Any:
        params = self._parameters() if sharded_like else {}
        likes = {path: params.get(name) for path, name in sharded_like.items()}
        likes |= {keystr(path): leaf for path, leaf in tree_leaves_with_path(live)}

        def read(path: KeyPath, leaf: Any) -> Any:
            like = likes.get(keystr(path))
            if not (isinstance(like, DTensor) and isinstance(leaf, StoredTensor) and leaf.shape == like.shape):
                return leaf
            offsets, sizes = region_of(like)
            device = self.slices.position.device if like.is_meta else like.device  # another stage may hold it
            shard = torch.empty(sizes, dtype=leaf.dtype, device=device)
            return placed_like(leaf.read_into(shard, offsets), like)

        return super().sharded(tree_map_with_path(read, state), {})

    def _parameters(self) -> Mapping[str, Any]:
        return {**dict(self.worker.model.named_parameters()), **self.worker.params}
