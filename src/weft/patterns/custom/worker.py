"""What the hooks of a custom pattern can use. This module does not import torch."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal

from weft.task_support.batch_size import is_tensor

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer

    from weft.comm.link import Link

    Tensors = Tensor | Iterable[Tensor] | Mapping[Any, Tensor]


class Worker:
    """One worker of a ``CustomPattern``. Weft creates it and passes it to every hook.

    All workers must call the same collectives in the same order. ``tensors`` is a tensor, or a list or dict of them.

    Attributes:
        rank: The number of this worker, from 0.
        world_size: The number of workers.
        params: The trainable parameters of this worker's own copy of the model, by name.
        optimizer: This worker's own optimizer.
        seed: The run's seed, from which all workers can derive the same random numbers.
        step: The number of the current step, from 1. In ``setup``, it is the number of completed steps.
        num_examples: The weight of this step's local batch, such as its number of examples or labels. It may be 0.
        state: What the pattern keeps between steps: tensors, numbers, strings, and lists and dicts of those.
            Checkpoints include it.
    """

    def __init__(self, link: Link, params: dict[str, nn.Parameter], optimizer: Optimizer, seed: int) -> None:
        self._link = link
        self.rank = link.rank
        self.world_size = link.world
        self.params = params
        self.optimizer = optimizer
        self.seed = seed
        self.step = 0
        self.num_examples = 0.0
        self.state: dict[str, Any] = {}

    def all_reduce(self, tensors: Tensors, op: Literal["sum", "max"] = "sum") -> None:
        """Replace each tensor with its sum or maximum over all workers. One call for many tensors is fastest."""
        if op not in ("sum", "max"):
            raise ValueError(f"op={op!r} is not supported. Use 'sum' or 'max'.")
        self._link.all_reduce(_as_list(tensors), op)

    def all_gather(self, tensor: Tensor) -> list[Tensor]:
        """Return every worker's tensor, in rank order. The tensors may differ in the size of dimension 0."""
        return [each.clone() for each in self._link.all_gather(tensor.detach())]

    def broadcast(self, tensors: Tensors, src: int = 0) -> None:
        """Overwrite each tensor with that of worker ``src``."""
        self._link.broadcast(_as_list(tensors), src)


def _as_list(tensors: Any) -> list[Tensor]:
    if is_tensor(tensors):
        tensors = [tensors]
    elif isinstance(tensors, Mapping):
        tensors = tensors.values()
    return [tensor.detach() for tensor in tensors]
