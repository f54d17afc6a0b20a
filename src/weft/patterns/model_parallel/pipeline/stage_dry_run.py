"""A single-process dry run that compares a model's stages with the whole model, to find the valid boundaries."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from weft.engine.training.parameter_replacement import replaced_parameters
from weft.engine.training.rng_state import preserve_host_rng, seed_everything
from weft.patterns.model_parallel.pipeline.backward import full_backward, needing_gradients
from weft.patterns.model_parallel.pipeline.data_flow import TaskCall
from weft.patterns.model_parallel.pipeline.stage_runner import StagedModel
from weft.patterns.model_parallel.pipeline.tape import Boundary
from weft.utils.tracebacks import one_line

TOLERANCE = 1e-3  # exceeds float32 rounding from a different summation order
GRADIENT_TOLERANCE = 0.05  # the same for bfloat16
SAMPLE_SIZE = 1009  # the elements of each gradient that are compared


def meta_parameters(model: nn.Module, names: Collection[str]) -> dict[int, nn.Parameter]:
    """Return meta-device replacements for the parameters in ``names``, keyed by the id of the original."""
    return {
        id(p): nn.Parameter(p.detach().to("meta"), p.requires_grad) for n, p in model.named_parameters() if n in names
    }


class DryRun:
    """Runs ``call`` in stages that have only the parameters that they use. It overwrites the model's gradients."""

    def __init__(self, staged: StagedModel, uses: Mapping[str, Sequence[int]], call: TaskCall) -> None:
        self.staged = staged
        self.uses = uses
        self.call = call
        self._is_in_backward = False
        self.values, self.gradients = self._run([])

    def invalid_boundaries(self) -> dict[str, str]:
        """Return the blocks after which no stage can end, each with the reason."""
        why = self.why_not()
        if not why:
            return {}
        reasons = {name: self.why_not(k + 1) for k, name in enumerate(self.staged.names)}
        return {name: reason for name, reason in reasons.items() if reason} or dict.fromkeys(reasons, why)

    def why_not(self, *cuts: int) -> str:
        """Return why stages cannot begin at the items ``cuts`` (by default, every item), or an empty string."""
        try:
            values, gradients = self._run(cuts or range(1, self.staged.num_items))
        except torch.OutOfMemoryError:
            raise
        except Exception as error:  # the task's code can raise anything in a replay
            if self._is_in_backward:
                return "the backward pass fails in stages, as it does if an activation checkpoint spans the boundary"
            return f"the task fails in stages ({type(error).__name__}: {one_line(error).partition('. ')[0]})"
        if not torch.allclose(values, self.values, rtol=TOLERANCE, atol=TOLERANCE, equal_nan=True):
            return "the result differs in stages, as it does if the task keeps state between calls"
        floor = TOLERANCE * max((float(each.norm()) for each in self.gradients.values()), default=0)
        for name, expected in self.gradients.items():
            allowed = GRADIENT_TOLERANCE * expected.norm() + floor
            if name not in gradients or (expected - gradients[name]).norm() > allowed:
                return (
                    f"the gradient of {name} differs in stages, as it does if a checkpoint or a custom autograd "
                    "function spans the boundary"
                )
        return ""

    @preserve_host_rng()
    def _run(self, cuts: Sequence[int]) -> tuple[Tensor, dict[str, Tensor]]:
        """Return the loss or the metrics, and a sample of each gradient."""
        staged = self.staged
        staged.on_item = seed_everything  # as in training, random numbers must not depend on stage boundaries
        staged.model.zero_grad()
        self._is_in_backward = False
        received = None
        passes = []
        with self.call.on(staged.model) as code, torch.random.fork_rng(devices=[]):
            for items in itertools.starmap(range, itertools.pairwise([0, *cuts, staged.num_items])):
                with self._holding(items):
                    result = staged.run(code, items, received)
                passes.append((items, needing_gradients(received), needing_gradients(result)))
                if isinstance(result, Boundary):
                    sent = [t.clone(memory_format=torch.contiguous_format) for t in result.to_message()]
                    received = Boundary.from_message(sent, staged.device)
            self._is_in_backward = self.call.is_training
            grads = [torch.ones_like(loss) for loss in needing_gradients(result)]
            for items, inputs, outputs in reversed(passes) if self.call.is_training else ():
                with self._holding(items):
                    grads = full_backward(outputs, grads, inputs)

        values = [torch.as_tensor(each).detach().cpu().double().flatten() for each in tree_leaves(result)]
        samples = {
            name: p.grad.to_dense().flatten()[:: p.numel() // SAMPLE_SIZE | 1].clone()
            for name, p in staged.model.named_parameters()
            if p.grad is not None
        }
        return torch.cat([torch.empty(0), *values]), samples

    def _holding(self, items: range) -> AbstractContextManager[None]:
        elsewhere = {name for name, used in self.uses.items() if not any(item in items for item in used)}
        return replaced_parameters(self.staged.model, meta_parameters(self.staged.model, elsewhere))
