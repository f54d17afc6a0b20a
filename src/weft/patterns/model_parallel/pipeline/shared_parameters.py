"""The parameters that stages on several workers use."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from weft.engine.optimizers.parameter_replacement import replaced_parameters
from weft.patterns.model_parallel.dtensors import full_tensor, local, placed_like
from weft.patterns.model_parallel.layout import PIPELINE
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.pipeline.borrowed_parameters import broadcast_from_holder


class SharedParameters:
    """Lends parameters to the workers that need them on unexpected paths, and sums the gradients of all users.

    A *tied* parameter has several holders, which all update it. A *lent* one stays with its holders, which also keep
    its optimizer state, so a checkpoint does not depend on the loans. All workers of a pipeline call the methods
    together.
    """

    def __init__(self, model: nn.Module, position: MeshPosition) -> None:
        self.model = model
        self.position = position
        self.link = position.link_on(PIPELINE)
        self._params = dict(model.named_parameters())
        self._held = {name: p for name, p in self._params.items() if not p.is_meta}
        self._tied = [name for name in self._params if len(position.holders(name)) > 1]
        self._borrowers: dict[str, set[int]] = {}  # pipeline ranks, by parameter
        self._copies: dict[str, nn.Parameter] = {}  # this worker's, from the latest passes

    @property
    def has_loans(self) -> bool:
        return bool(self._borrowers)

    def present(self) -> dict[str, nn.Parameter]:
        """Return the parameters whose values this worker has in ``borrowing``, by name."""
        return self._held | self._copies

    def is_copy(self, name: str) -> bool:
        """Return True if another worker holds the parameter, alone or together with this one."""
        return name in self._copies or name in self._tied

    def lend(self, names: Collection[str], rank: int) -> None:
        """Give pipeline worker ``rank`` a copy of these parameters in all following passes."""
        for name in names:
            self._borrowers.setdefault(name, set()).add(rank)

    @contextmanager
    def borrowing(self) -> Iterator[None]:
        """Put the current values of the borrowed parameters in the model."""
        self._copies = {}
        for name, ranks in self._borrowers.items():
            p = self._params[name]
            values = broadcast_from_holder(p, name, self.position)
            if self.position.pipeline_rank in ranks:
                self._copies[name] = nn.Parameter(values, p.requires_grad)
        if not self._copies:
            yield
            return
        with replaced_parameters(self.model, {id(self._params[name]): copy for name, copy in self._copies.items()}):
            yield

    def sum_gradients(self) -> None:
        """All-reduce the gradients of tied and lent parameters. One that no stage has used remains None."""
        names = [name for name in dict.fromkeys([*self._tied, *self._borrowers]) if self._params[name].requires_grad]
        if not names:
            return
        grads = [local_gradient(self._copies.get(name, self._params[name])) for name in names]
        self._copies = {}
        users = torch.tensor([float(grad is not None) for grad in grads], device="cpu")
        self.link.all_reduce([users])
        for name, grad, is_used in zip(names, grads, users.tolist(), strict=True):
            if is_used:
                p = self._params[name]
                total = torch.zeros_like(local(p), device=self.position.device) if grad is None else grad
                self.link.all_reduce([total])
                if not p.is_meta and p.grad is None:
                    p.grad = placed_like(total, p)


def local_gradient(p: Tensor) -> Tensor | None:
    """Return the gradient of this worker's shard of ``p``. Tensor parallelism may have left that of a copy unsummed."""
    if isinstance(p, DTensor) and isinstance(p.grad, DTensor) and p.grad.placements != p.placements:
        return local(p.grad.redistribute(placements=p.placements))
    if p.grad is None:
        return None
    return local(p.grad) if isinstance(p, DTensor) else full_tensor(p.grad)
