"""A mode in which code that was written for the full model reads and writes a split one."""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map_only
from torch.utils.weak import WeakIdKeyDictionary

from weft.engine.model.deferred_init import tensors_of
from weft.engine.model.function_mode import FunctionMode
from weft.engine.model.self_assignments import GET_DATA, SET_DATA
from weft.errors import Incompatible
from weft.patterns.model_parallel.dtensors import distributed_like, full_tensor
from weft.patterns.model_parallel.torch_functions import FLAGS, READS_METADATA

#: The operations that give the same result on shards, by their names without underscores and "foreach_".
ELEMENTWISE = {
    *("add", "sub", "mul", "div", "truediv", "rsub", "pow", "neg", "abs", "square", "sqrt", "lerp", "addcmul"),
    *("clamp", "clip", "copy", "zero", "fill", "zeros_like", "ones_like", "clone", "deepcopy", "float"),
}
CHANGES_DEVICE = {Tensor.to, Tensor.type_as, Tensor.copy_}


def on_one_device(args: Any, kwargs: Any) -> Any:
    """Move the tensors of a call to the device of the one that it may write to: ``out``, or the first non-scalar."""
    candidates = [*tensors_of(kwargs.get("out")), *(each for each in tensors_of((args, kwargs)) if each.dim())]
    if not candidates:
        return args, kwargs
    return tree_map_only(Tensor, lambda each: each.to(candidates[0].device), (args, kwargs))


def layout_of(tensor: Tensor) -> tuple[Any, ...]:
    return (tensor.shape, tensor.device_mesh, tensor.placements) if isinstance(tensor, DTensor) else ()


class FullTensorSemantics(FunctionMode):
    """A mode in which code for plain tensors works on DTensors.

    An elementwise operation on tensors that are sharded alike stays local. Any other operation gets full tensors, and
    whatever is written to those, or later to their views, is copied back into the shards.

    Args:
        offloads: Whether the shards are in host memory. An operation may then mix them with tensors on the GPU.
    """

    def __init__(self, offloads: bool = False) -> None:
        super().__init__()
        self.offloads = offloads
        # The shards behind each full tensor that is still in use, and their version when it was gathered.
        self._sources = WeakKeyDictionary[torch.UntypedStorage, tuple[Tensor, int]]()
        # The tensor behind each result of ``detach``, or None once its ``data`` has been assigned.
        self._aliases: Any = WeakIdKeyDictionary()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func == SET_DATA:
            self._call(Tensor.copy_, args, {})  # the optimizer keeps the original storage
            for alias in [alias for alias, base in self._aliases.items() if base is args[0]]:
                self._aliases[alias] = None
            return None
        if func in (GET_DATA, Tensor.detach):
            alias = args[0].detach()
            self._aliases[alias] = self._aliases.get(args[0], args[0])
            return alias
        if func in READS_METADATA or func in FLAGS:
            return func(*args, **kwargs)
        if "foreach" in func.__name__:
            return self._one_by_one(func, args, kwargs)
        return self._call(func, args, kwargs)

    def _one_by_one(self, func: Any, args: Any, kwargs: Any) -> list[Tensor]:
        """Run a ``foreach`` operation, whose tensors may each be sharded in another way."""
        results: list[Tensor] = []
        for index in range(len(args[0])):
            single_args = [[each[index]] if isinstance(each, list | tuple) else each for each in args]
            results += self._call(func, single_args, kwargs) or []
        return results

    def _call(self, func: Any, args: Any, kwargs: Any) -> Any:
        given = args
        inputs = tensors_of((args, kwargs))
        if any(self._aliases.get(each, each) is None for each in inputs):
            raise Incompatible(
                "A hook uses the old value of p.data after assigning to p.data, but a split model is overwritten in "
                "place. Keep the old value with p.clone()."
            )
        if self.offloads and any(each.is_cpu for each in inputs):
            torch.accelerator.synchronize()  # a forward pass of the hook may still be copying the shards
        layouts = {layout_of(each) for each in inputs if each.dim()}
        is_local = len(layouts) == 1 and func.__name__.strip("_").removeprefix("foreach_") in ELEMENTWISE
        if not is_local or func is Tensor.__float__:
            args, kwargs = tree_map_only(DTensor, self._gather, (args, kwargs))
            inputs = tensors_of((args, kwargs))

        copies = [(each, each._version) for each in inputs if self._is_gathered(each)]
        for copy, _ in copies:
            self._refresh(copy)
        if self.offloads and func not in CHANGES_DEVICE:
            args, kwargs = on_one_device(args, kwargs)
        result = func(*args, **kwargs)
        for copy, version in copies:
            if copy._version != version:
                source, _ = self._sources[copy.untyped_storage()]
                source.copy_(distributed_like(viewed_by(copy, source), source))
                if args and result is copy is args[0]:
                    result = given[0]  # ``module.bias += x`` assigns the result to the module
        if copies and func is Tensor.numpy:
            result.flags.writeable = False  # a write would not reach the shards
        return result

    def _gather(self, tensor: Tensor) -> Tensor:
        full: Tensor = full_tensor(tensor.detach()).clone(memory_format=torch.contiguous_format)
        self._sources[full.untyped_storage()] = (tensor, tensor._version)
        return full

    def _refresh(self, view: Tensor) -> None:
        source, version = self._sources[view.untyped_storage()]
        if source._version != version:
            viewed_by(view, source).copy_(full_tensor(source.detach()))
            self._sources[view.untyped_storage()] = (source, source._version)

    def _is_gathered(self, tensor: Tensor) -> bool:
        return type(tensor) is Tensor and tensor.layout is torch.strided and tensor.untyped_storage() in self._sources


def viewed_by(view: Tensor, source: Tensor) -> Tensor:
    """Return the full copy of ``source`` that ``view`` is a part of."""
    return view.new_empty(0, dtype=source.dtype).set_(view.untyped_storage()).view(source.shape)
