"""Weights each worker's gradients, so that their mean is the gradient of the global batch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from weft.engine.model.autograd_graph import nodes_behind
from weft.engine.model.label_means import is_label_mean, kind_of, label_mean_of
from weft.engine.step.global_batch.gather import BATCH_NORM, gathering
from weft.engine.step.global_batch.group import zero_nan_gradients
from weft.scripts.attached.batch_accounting import BatchAccounting, is_evaluating
from weft.scripts.attached.global_batch import gather_rows
from weft.scripts.attached.hooks import CleanCopies, Hook
from weft.scripts.attached.local_batches import LocalBatch, marked_in
from weft.scripts.attached.loop_checks import CHECKED_LOSSES, LossChecks
from weft.scripts.attached.loss_terms import SUM, Term, scaled_terms
from weft.scripts.attached.optimizers import GradientStatus
from weft.scripts.attached.random_numbers import WorkerRng
from weft.scripts.attached.strategy import Strategy
from weft.scripts.attached.term_weighting import TermWeighting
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

    def __post_init__(self) -> None:
        self.terms = TermWeighting(self.setup, self.strategy.meets_every_step)
        self._share: LocalBatch | None = None  # the batch that the factor belongs to
        self._has_gathered = False
        self._checks_left = 0 if self.setup.is_verified else CHECKED_LOSSES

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
        if self.strategy.has_one_model:
            self.setup.cleanup.enter_context(gathering(self._gather))
            self.setup.cleanup.enter_context(gathering(self._gather, BATCH_NORM))

    def weigh_by_size(self, share: LocalBatch) -> None:
        self._share = share
        if self.setup.reduction == "sum":
            fraction = 1 / share.copies
        else:
            fraction = share.examples / share.total
        self._set_factor(fraction * self.setup.link.world)

    def weigh_by_count(self, count: float, counts: Sequence[float]) -> None:
        """Weight this worker by the ``count`` that it passed to ``run.weigh``. ``counts`` has those of all workers."""
        share = self.batches.share
        if self.setup.reduction == "sum":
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
        self.strategy.set_factor(1.0 if self._has_gathered else factor)

    def _gather(self, rows: Tensor) -> Tensor:
        share = self.batches.share if is_evaluating() else self._share
        if share is not None and share.copies > 1:
            return rows

        # A worker's parameters now also get gradients from the others' losses, so the factor moves to the loss.
        if not self._has_gathered:
            self._has_gathered = True
            self.strategy.set_factor(1.0)
        return gather_rows(self.setup.lockstep, rows)

    def before_backward(self, losses: Sequence[Tensor]) -> None:
        self.terms.clear()  # the script may have caught an error in the previous pass
        is_weighed = self.batches.explicit_count is not None
        factor = self.gradients.factor
        if factor is not None and not self.setup.lockstep.skipping and self._reach_model(losses):
            is_weighed |= self._weigh_terms(losses, is_weighed)
            if self._has_gathered:
                for loss in losses:
                    self.terms.scale(loss.grad_fn, factor)
                    if not factor:
                        zero_nan_gradients(loss)
        self.loss_checks.on_backward(is_weighed)

    def after_backward(self) -> None:
        self.terms.clear()

    def _reach_model(self, losses: Sequence[Tensor]) -> bool:
        """Return False for a backward pass that trains something else, such as a probe on fixed features."""
        leaves = set(map(id, self.strategy.leaves()))
        return any(
            id(getattr(node, "variable", None)) in leaves or kind_of(node) == "CheckpointFunction"  # it hides them
            for node in nodes_behind(loss.grad_fn for loss in losses)
        )

    def _weigh_terms(self, losses: Sequence[Tensor], is_weighed: bool) -> bool:
        """Weight the terms that need it, unless the script has. Return True if each term has its own weight."""
        share = self._share
        is_automatic = not is_weighed and self.setup.reduction != "sum"
        if not is_automatic and not self._checks_left:
            return False
        terms = list(scaled_terms(losses))
        if is_automatic and share is not None:
            self.terms.weigh(terms, share)
            self._record_weights(terms)
        if self._checks_left:
            self._checks_left -= 1
            examples = share.stop - share.start if share else int(self.batches.explicit_count or 0)
            self.terms.check(losses, terms, max(1, examples), is_weighed, self.strategy.has_one_model)
        return len(self.terms.ratios) == len(terms) > 0

    def _record_weights(self, terms: Sequence[Term]) -> None:
        """Keep what is needed to combine the values of the workers' losses, in ``run.mean`` and after a closure."""
        ratios = self.terms.ratios
        means = [node for node in ratios if is_label_mean(node)]
        self.batches.label_mean = label_mean_of(means[0]) if len(means) == 1 else None
        if self.gradients.optimizers.in_closure:
            values = [round(float(each), 12) for each in ratios.values()]
            self.gradients.loss_ratio = float(next(iter(ratios.values()), 1.0))
            # A penalty is the same on all workers, so it tolerates the weights of a mean, but not those of a sum.
            has_sum = any(term.reduction == SUM and not term.divisors for term in terms if term.node in ratios)
            self.loss_checks.on_closure_ratios(values + [1.0] * (has_sum and len(terms) > len(ratios)))
