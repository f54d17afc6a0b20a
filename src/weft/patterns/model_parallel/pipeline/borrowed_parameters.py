"""Pipeline evaluation for tasks that need more than one forward pass, such as text generation."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map_only

from weft.patterns.model_parallel.dtensors import local, placed_like
from weft.patterns.model_parallel.layout import PIPELINE
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.torch_functions import value_inputs, with_stand_in


class BorrowedParameters(TorchFunctionMode):
    """A mode in which all workers of a pipeline run the whole model. Each parameter is broadcast when it is used."""

    def __init__(self, model: nn.Module, position: MeshPosition) -> None:
        super().__init__()
        self.position = position
        self.link = position.link_on(PIPELINE)
        self.names = {tensor: name for name, tensor in (*model.named_parameters(), *model.named_buffers())}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        borrowed = {t: self._borrow(t) for t in value_inputs(func, args, kwargs) if t in self.names}
        if borrowed:
            args, kwargs = tree_map_only(Tensor, lambda t: borrowed.get(t, t), (args, kwargs))
        return func(*with_stand_in(func, args, self.position.device), **(kwargs or {}))

    def _borrow(self, tensor: Tensor) -> Tensor:
        part = local(tensor).detach()
        if part.is_meta:
            part = torch.empty_like(part, device=self.position.device)
        part = part.contiguous()
        self.link.broadcast([part], root=self.position.holders(self.names[tensor])[0])
        return placed_like(part, tensor)
