"""What the hooks of a custom pattern can use. This module does not import torch."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:
    import torch
    from torch import Tensor, nn

    from weft.comm.link import Link


class Worker:
    """One worker of a ``CustomPattern``. Weft creates it and passes it to every hook.

    All workers must call the same collectives in the same order.

    Attributes:
        rank: The number of this worker, from 0.
        world_size: The number of workers.
        params: The trainable parameters of this worker's own copy of the model, by name.
        optimizer: This worker's own optimizer.
        step: The number of the current step, from 1. In ``setup``, it is the number of completed steps.
        num_examples: The weight of this step's local batch, from ``Task.num_examples``. It may be 0.
        state: What the pattern keeps between steps: tensors, numbers, strings, and lists and dicts of those.
            Checkpoints include it.
    """

    def __init__(self, link: Link, params: dict[str, nn.Parameter], optimizer: torch.optim.Optimizer) -> None:
        self._link = link
        self.rank = link.rank
        self.world_size = link.world
        self.params = params
        self.optimizer = optimizer
        self.step = 0
        self.num_examples = 0.0
        self.state: dict[str, Any] = {}

    def all_reduce(self, tensors: Iterable[Tensor], op: Literal["sum", "max"] = "sum") -> None:
        """Replace each tensor with its sum or maximum over all workers. One call for many tensors is fastest."""
        if op not in ("sum", "max"):
            raise ValueError(f"op={op!r} is not supported. Use 'sum' or 'max'.")
        self._link.all_reduce([tensor.detach() for tensor in tensors], op)

    def all_gather(self, tensor: Tensor) -> list[Tensor]:
        """Return every worker's tensor, in rank order. The tensors may differ in the size of dimension 0."""
        return [each.clone() for each in self._link.all_gather(tensor.detach())]

    def broadcast(self, tensors: Iterable[Tensor], src: int = 0) -> None:
        """Overwrite each tensor with that of worker ``src``."""
        self._link.broadcast([tensor.detach() for tensor in tensors], src)
