"""Weights each worker's gradients, so that their mean is the gradient of the global batch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from weft.scripts.attached.batch_accounting import BatchAccounting, is_evaluating
from weft.scripts.attached.hooks import CleanCopies, Hook
from weft.scripts.attached.local_batches import LocalBatch, marked_in
from weft.scripts.attached.loop_checks import LossChecks
from weft.scripts.attached.optimizers import GradientStatus
from weft.scripts.attached.random_numbers import WorkerRng
from weft.scripts.attached.strategy import Strategy
from weft.scripts.attached.training_setup import Setup


@dataclass(eq=False)
class LossWeighting:
    """Derives the gradient scale from the batch that was fetched last, the model's input, or ``run.weigh``."""

    setup: Setup
    strategy: Strategy
    gradients: GradientStatus
    batches: BatchAccounting
    rng: WorkerRng
    loss_checks: LossChecks

    def install(self) -> None:
        """Hook the forward pass, because a script that prefetches does not train on the batch that it fetched last."""
        if self.setup.link.world == 1:
            return
        for module in self.setup.modules:
            if isinstance(module, torch.jit.ScriptModule):
                continue
            hook = Hook(self._before_forward)
            self.setup.track(
                module.register_forward_pre_hook(hook, with_kwargs=True, prepend=True),
                CleanCopies(module),
            )

    def weigh_by_size(self, share: LocalBatch) -> None:
        if self.setup.sums:
            fraction = 1 / share.copies
        else:
            fraction = share.examples / share.total
        self._set_factor(fraction * self.setup.link.world)

    def weigh_by_count(self, count: float, counts: Sequence[float]) -> None:
        """Weight this worker by the ``count`` that it passed to ``run.weigh``. ``counts`` has those of all workers."""
        share = self.batches.share
        if self.setup.sums:
            copies = share.copies if share else 1
            factor = len(counts) / copies
        elif count:
            factor = count * len(counts) / sum(counts)
        else:
            factor = 0.0
        self._set_factor(factor)

    def _before_forward(self, module: nn.Module, args: Any, kwargs: Any) -> None:
        self.strategy.before_forward(module)
        if is_evaluating():
            self.loss_checks.on_evaluation()
        elif self.batches.explicit_count is None:
            share = marked_in((args, kwargs))
            self.loss_checks.on_forward(share)
            if share:
                self.weigh_by_size(share)

    def _set_factor(self, factor: float) -> None:
        # From here on, the workers train on different examples, which need different dropout masks.
        if self.setup.trial is None:
            self.rng.diverge()
        self.gradients.set_factor(factor)
        self.strategy.set_factor(factor)
