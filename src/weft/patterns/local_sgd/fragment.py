"""A group of parameters that local SGD averages together, with the buffers for its averaging round."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from weft.comm.link import Link, SoloLink
from weft.engine.aspects import round_header_numel
from weft.engine.context import Context
from weft.engine.gradients.flat_buffers import FlatBuffers, flat_buffer
from weft.engine.step.exchange import needs_exact_weights
from weft.engine.training.compressed_buffers import make_buffers
from weft.engine.training.gradient_all_reduce import zero_weight_error
from weft.engine.update import multiply


class Fragment:
    """Some or all of the model's parameters. A round calls ``stage``, ``all_reduce`` and ``step``, in that order.

    With ``exact_weights``, the header is sent before the deltas. See ``needs_exact_weights``.

    Attributes:
        anchor: The parameters after the last outer step, which are the same on all ranks.
        delta: How far this rank has moved from the anchor, and after ``all_reduce`` the weighted mean of that.
        weight: The weight of this rank's batches since the last round.
        global_examples: The number of examples of all ranks in the same steps.
    """

    @torch.no_grad()
    def __init__(self, params: Mapping[str, nn.Parameter], link: Link, compress: str, seed: int, ctx: Context) -> None:
        self.exact_weights = needs_exact_weights(ctx)
        self.params = params
        self.link = link
        self.delta = make_buffers(params, link, compress, seed=seed)
        self.anchor = FlatBuffers(params, SoloLink(), first=self.delta.first)
        self.outer_params = [nn.Parameter(flat) for flat in self.anchor.buffers]
        self.weight = 0.0
        self.global_examples = 0

        # Each rank fills in its own row of the header, so the all-reduce gives every rank all rows.
        self.header = flat_buffer(link, round_header_numel(link.world), torch.float64, self.anchor.buffers[0].device)
        self.rows = self.header.view(link.world, 3)

    def stage(self, flags: float, late_buffers: int) -> float:
        """Compute this rank's part of the mean delta, and start a new period. Return its fraction of the examples."""
        scale = self.weight / self.global_examples
        deltas = list(self.delta.views.values())
        self.delta.copy_from(self.anchor.views)
        torch._foreach_sub_(deltas, list(self.params.values()))
        if not self.exact_weights:
            multiply(deltas, scale)
        self.header.zero_()
        self.rows[self.link.rank] = self.header.new_tensor([self.weight, flags, late_buffers])
        self._staged_examples = self.global_examples
        self.weight = 0.0
        self.global_examples = 0
        return scale

    @torch.no_grad()
    def all_reduce(self, step: int, beside: Sequence[Tensor] = ()) -> float:
        """Sum the deltas, the header and ``beside``. Return the factor that turns such a sum into a weighted mean."""
        if self.exact_weights:
            self.link.all_reduce([*beside, self.header])
        else:
            self.delta.all_reduce(self.link, [*beside, self.header], step)
        weights = self.rows[:, 0].tolist()
        total = sum(weights)
        if total <= 0:
            raise zero_weight_error(total, f"in the period up to step {step}")
        correction: float = self._staged_examples / total  # 1 unless the task defines its own batch weights
        if self.exact_weights:
            multiply(self.delta.buffers, weights[self.link.rank] / total)
            self.delta.all_reduce(self.link, [], step)
        else:
            multiply(self.delta.buffers, correction)
        return correction

    def step(self, optimizer: torch.optim.Optimizer) -> None:
        """Step the anchor with the mean delta as its gradient. The optimizer skips all other fragments."""
        for param, delta in zip(self.outer_params, self.delta.buffers, strict=True):
            param.grad = delta
        optimizer.step()
        optimizer.zero_grad()
