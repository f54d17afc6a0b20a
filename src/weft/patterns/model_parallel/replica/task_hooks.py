"""A task's hooks on a split model. They are written for the full model, and all workers run them together."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import KeyPath, keystr, tree_leaves_with_path, tree_map_only, tree_map_with_path

from weft.engine.training.exchange import WorkerModel
from weft.engine.training.task_hooks import TaskHooks
from weft.patterns.model_parallel.dtensors import distributed_like, full_tensor, local, placed_like, region_of
from weft.patterns.model_parallel.replica.borrowed_parameters import BorrowedParameters
from weft.patterns.model_parallel.replica.fsdp_layout import fsdp_groups
from weft.patterns.model_parallel.replica.sliced_state import SlicedState
from weft.patterns.model_parallel.torch_functions import READS_METADATA, tensors_of
from weft.resilience.checkpoint import StoredTensor

#: Operations on the tensor object, and not on its values.
FLAGS = {Tensor.requires_grad_, Tensor.requires_grad.__set__, Tensor.grad.__get__}  # type: ignore[attr-defined, union-attr]
#: The operations that give the same result on shards, by their names without underscores and "foreach_".
ELEMENTWISE = {
    *("add", "sub", "mul", "div", "truediv", "rsub", "pow", "neg", "abs", "square", "sqrt", "lerp", "addcmul"),
    *("clamp", "clip", "copy", "zero", "fill", "zeros_like", "ones_like", "clone", "deepcopy", "detach", "float"),
}


class SplitTaskHooks(TaskHooks):
    """State that is sharded like a parameter, such as its average, is saved and loaded without gathering it."""

    def __init__(self, worker: WorkerModel, slices: SlicedState, per_replica: bool) -> None:
        super().__init__(worker)
        self.slices = slices
        self.per_replica = per_replica

    @contextmanager
    def accessing_model(self) -> Iterator[None]:
        position = self.slices.position
        if position.layout.sharded > 1:
            for group in fsdp_groups(self.worker.model):  # a forward pass without backward leaves some gathered
                group.reshard()
        with ExitStack() as stack:
            stack.enter_context(FullTensorSemantics())
            if position.chosen is not None:
                stack.enter_context(WritableParameters(self.worker.model, position))
            yield

    def saved_form(self) -> dict[str, Any]:
        names = {layout_of(p): name for name, p in self._parameters().items()}
        sharded_like = {}

        def save(path: KeyPath, leaf: Any) -> Any:
            if not isinstance(leaf, DTensor) or leaf.is_meta:
                return leaf
            if layout_of(leaf) not in names:
                return full_tensor(leaf)
            sharded_like[keystr(path)] = names[layout_of(leaf)]
            return self.slices.of_task_tensor(keystr(path), leaf, self.per_replica)

        with FullTensorSemantics():
            state = self.hooks["state_dict"]()
        return {"state": tree_map_with_path(save, state), "sharded_like": sharded_like}

    def live_form(self, entry: Mapping[str, Any]) -> Any:
        params = self._parameters()
        likes = {path: params.get(name) for path, name in entry.get("sharded_like", {}).items()}
        likes |= {keystr(path): leaf for path, leaf in tree_leaves_with_path(self.hooks["state_dict"]())}

        def read(path: KeyPath, leaf: Any) -> Any:
            like = likes.get(keystr(path))
            if not (isinstance(like, DTensor) and isinstance(leaf, StoredTensor) and leaf.shape == like.shape):
                return leaf
            offsets, sizes = region_of(like)
            shard = torch.empty(sizes, dtype=leaf.dtype, device=self.ctx.device)
            return placed_like(leaf.read_into(shard, offsets), like)

        return super().live_form({"state": tree_map_with_path(read, entry["state"])})

    def _parameters(self) -> Mapping[str, Any]:
        return {**dict(self.worker.model.named_parameters()), **self.worker.params}


def layout_of(tensor: Tensor) -> tuple[Any, ...]:
    return (tensor.shape, tensor.device_mesh, tensor.placements) if isinstance(tensor, DTensor) else ()


class FullTensorSemantics(TorchFunctionMode):
    """A mode in which code for plain tensors works on DTensors.

    An elementwise operation on tensors that are sharded alike stays local. Any other operation gets full tensors, and
    whatever is written to those, or later to their views, is copied back into the shards.
    """

    def __init__(self) -> None:
        super().__init__()
        self._sources = WeakKeyDictionary[torch.UntypedStorage, Tensor]()  # of the full tensors that are still in use

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func == Tensor.data.__set__:  # type: ignore[attr-defined]
            self.__torch_function__(Tensor.copy_, types, args)  # the optimizer keeps the original storage
            return None
        if func == Tensor.data.__get__:  # type: ignore[attr-defined]
            func = Tensor.detach  # which shares the version counter
        if func in READS_METADATA or func in FLAGS:
            return func(*args, **kwargs)
        if "foreach" in func.__name__:
            return self._one_by_one(func, args, kwargs)
        return self._call(func, args, kwargs)

    def _one_by_one(self, func: Any, args: Any, kwargs: Any) -> list[Tensor]:
        """Run a ``foreach`` operation, whose tensors may each be sharded in another way."""
        results: list[Tensor] = []
        for index in range(len(args[0])):
            own = [[each[index]] if isinstance(each, list | tuple) else each for each in args]
            results += self._call(func, own, kwargs) or []
        return results

    def _call(self, func: Any, args: Any, kwargs: Any) -> Any:
        inputs = tensors_of((args, kwargs))
        layouts = {layout_of(each) for each in inputs if each.dim()}
        is_local = len(layouts) == 1 and func.__name__.strip("_").removeprefix("foreach_") in ELEMENTWISE
        if not is_local or func is Tensor.__float__:
            args, kwargs = tree_map_only(DTensor, self._gather, (args, kwargs))
            inputs = tensors_of((args, kwargs))

        copies = [(each, each._version) for each in inputs if self._is_gathered(each)]
        result = func(*args, **kwargs)
        for copy, version in copies:
            if copy._version != version:
                self._write_back(copy)
        return result

    def _write_back(self, view: Tensor) -> None:
        source = self._sources[view.untyped_storage()]
        full = self._gather(source)  # the elements outside the view may have changed since
        full.as_strided(view.shape, view.stride(), view.storage_offset()).copy_(view)
        local(source).copy_(local(distributed_like(full, source)))

    def _gather(self, tensor: Tensor) -> Tensor:
        full: Tensor = full_tensor(tensor.detach()).clone(memory_format=torch.contiguous_format)
        self._sources[full.untyped_storage()] = tensor.detach()
        return full

    def _is_gathered(self, tensor: Tensor) -> bool:
        return type(tensor) is Tensor and tensor.layout is torch.strided and tensor.untyped_storage() in self._sources


class WritableParameters(BorrowedParameters):
    """A mode in which the stages that hold a parameter use it, and the other stages use a temporary copy."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in FLAGS:
            return func(*args, **(kwargs or {}))
        return super().__torch_function__(func, types, args, kwargs)

    def _borrow(self, tensor: Tensor) -> Tensor:
        with torch._C.DisableTorchFunction():
            copy = super()._borrow(tensor)
        return copy if tensor.is_meta else tensor
