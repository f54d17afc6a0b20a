"""Access to the parameters of all stages, for a task's hooks and for evaluation that generates text."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from weft.engine.model.function_mode import FunctionMode
from weft.engine.model.self_assignments import SET_DATA
from weft.errors import Incompatible
from weft.patterns.model_parallel.dtensors import local, placed_like
from weft.patterns.model_parallel.layout import PIPELINE
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.torch_functions import FLAGS, value_inputs, with_stand_in


def broadcast_from_holder(tensor: Tensor, name: str, position: MeshPosition) -> Tensor:
    """Return the values of the parameter or buffer ``name``. All workers of a pipeline call this together."""
    part = local(tensor).detach()
    if part.is_meta:
        part = torch.empty_like(part, device=position.device)
    part = part.contiguous()
    position.link_on(PIPELINE).broadcast([part], root=position.holders(name)[0])
    return placed_like(part, tensor)


class BorrowedParameters(FunctionMode):
    """A mode in which all workers of a pipeline run the whole model. Each parameter is broadcast when it is used."""

    def __init__(self, model: nn.Module, position: MeshPosition) -> None:
        super().__init__()
        self.position = position
        self.names = {tensor: name for name, tensor in (*model.named_parameters(), *model.named_buffers())}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        borrowed = {t: self._borrow(t) for t in value_inputs(func, args, kwargs) if t in self.names}
        if func == SET_DATA and not args[0].is_meta:  # an assignment to the borrowed alias would be lost
            borrowed.pop(args[0], None)
        if borrowed:
            args, kwargs = tree_map_only(Tensor, lambda t: borrowed.get(t, t), (args, kwargs))
        return func(*with_stand_in(func, args, self.position.device), **(kwargs or {}))

    def _borrow(self, tensor: Tensor) -> Tensor:
        return broadcast_from_holder(tensor, self.names[tensor], self.position)


class WritableParameters(BorrowedParameters):
    """A mode in which the stages that hold a parameter use it, and the other stages use a temporary copy."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func == Tensor.grad.__get__ and args[0] in self.names:  # type: ignore[union-attr]
            raise Incompatible(
                "A hook reads a parameter's grad, which only one stage of a pipeline has. Test requires_grad instead, "
                "or use another pattern."
            )
        if func in FLAGS:
            return func(*args, **(kwargs or {}))
        self._originals: dict[Tensor, Tensor] = {}  # by their copies in this call
        result = super().__torch_function__(func, types, args, kwargs)
        # An in-place operation must return the parameter on every stage, so that all of them borrow it again.
        return self._originals.get(result, result) if isinstance(result, Tensor) else result

    def _borrow(self, tensor: Tensor) -> Tensor:
        with torch._C.DisableTorchFunction():
            copy = super()._borrow(tensor)
        if not tensor.is_meta:
            return tensor
        self._originals[copy] = tensor
        return copy
