"""The parameters of a sharded model of which each worker keeps a full copy.

FSDP cannot shard a scalar, such as a temperature. A table with sparse gradients would have to be gathered in every
step, although a batch uses few of its rows. The gradient exchange sends those rows, as it does under ``allreduce``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import nn

from weft.comm.link import Link
from weft.patterns.model_parallel.dtensors import local, placed_like


class ReplicatedParameters:
    """Does for the gradients of these parameters what FSDP does for the others.

    Args:
        sparse: The names of the parameters with sparse gradients.
        links: The links over which FSDP sums gradients.
    """

    def __init__(self, model: nn.Module, sparse: Collection[str], links: Sequence[Link]) -> None:
        self.tables = [model.get_parameter(name) for name in sparse]
        self.scalars = [p for p in model.parameters() if p.dim() == 0 and p.requires_grad]
        self.links = links

    @contextmanager
    def backward(self, has_examples: bool, used: set[int]) -> Iterator[None]:
        """Provide the context for a backward pass. It adds the IDs of the parameters in use to ``used``."""
        with ExitStack() as undo:
            if has_examples:
                used.update(map(id, self.tables))
                for p in (p for p in self.scalars if p.requires_grad):
                    undo.enter_context(p.register_post_accumulate_grad_hook(lambda p: used.add(id(p))))
            else:  # a sparse optimizer would step the rows of a filler batch, although their gradients are zero
                for p in self.tables:
                    undo.callback(setattr, p, "grad", p.grad)
                    p.grad = None
            yield

    @torch.no_grad()
    def sum_gradients(self) -> None:
        """Sum the scalars' gradients over the workers. A missing one counts as zero."""
        if not self.scalars:
            return
        parts = [torch.zeros_like(local(p)) if p.grad is None else local(p.grad) for p in self.scalars]
        totals = torch.stack([part.double() for part in parts])
        for link in self.links:
            link.all_reduce_on_stream([totals])
        for p, total in zip(self.scalars, totals, strict=True):
            p.grad = placed_like(total.to(p.dtype, copy=True), p)
