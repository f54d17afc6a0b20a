"""Tracks a script's optimizers, and the gradients that they are about to apply."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from weft.engine.optimizers.optimizer_state import inner_optimizers
from weft.errors import Incompatible
from weft.scripts.script_model import parameters_of


def unwrap(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers that update parameters when the script steps ``optimizer``."""
    return inner_optimizers(optimizer) or [optimizer]


class PreparedOptimizers:
    """The optimizers that were passed to ``run.prepare``, and their progress through a training step."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self.stepping: list[Optimizer] = []  # with wrappers replaced by their inner optimizers
        self.in_closure = False
        self.has_stepped = False
        self._prepared: list[Optimizer] = []
        self._stepped: set[Optimizer] = set()  # within the current training step
        self._last_stepped: Optimizer | None = None

    def __iter__(self) -> Iterator[Optimizer]:
        return iter(self._prepared)

    def __len__(self) -> int:
        return len(self._prepared)

    def add(self, optimizer: Optimizer) -> None:
        """Add ``optimizer``. Raises Incompatible if it updates a tensor outside the model."""
        known = set(map(id, self.model.parameters()))
        unknown = [p for p in parameters_of(optimizer) if id(p) not in known]
        if unknown:
            plural = "" if len(unknown) == 1 else "s"
            raise Incompatible(
                f"{type(optimizer).__name__} updates {len(unknown)} tensor{plural} that no "
                "prepared model holds, so each worker would train its own copy. The first such tensor has shape "
                f"{tuple(unknown[0].shape)}. Pass the module that owns it to run.prepare together with the model, and "
                "put standalone parameters in a torch.nn.ParameterList."
            )
        self._prepared.append(optimizer)
        self.stepping += unwrap(optimizer)

    def completes_step(self, optimizer: Optimizer) -> bool:
        """Return True if this ``step()`` call of ``optimizer`` completes a training step.

        With several optimizers, a training step is complete once all of them have stepped. It is also complete if the
        same optimizer steps a second time, because the others may be used only in another phase of training.
        """
        return (
            optimizer in self._stepped
            or optimizer is self._last_stepped
            or len(self._stepped) == len(self.stepping) - 1
        )

    def record_step(self, optimizer: Optimizer) -> bool:
        """Record a ``step()`` call of ``optimizer``, and return True if it has completed a training step."""
        is_complete = self.completes_step(optimizer)
        if is_complete:
            self._stepped.clear()
        else:
            self._stepped.add(optimizer)
        self._last_stepped = optimizer
        self.has_stepped = True
        return is_complete

    def call_closure(self, closure: Callable[[], Any]) -> Any:
        self.in_closure = True
        try:
            return closure()
        finally:
            self.in_closure = False

    def schedulers_and_scalers(self) -> dict[str, list[Any]]:
        """Return the script's schedulers and GradScalers, under names that are the same on all workers.

        They are found through the garbage collector, so that checkpoints include those that were not prepared.
        """
        kinds = (LRScheduler, GradScaler)
        alive = [each for each in gc.get_objects() if issubclass(type(each), kinds)]
        inner = {id(child) for each in alive for child in getattr(each, "_schedulers", ())}
        optimizers = self._prepared + self.stepping
        by_name: dict[str, list[Any]] = {}
        for each in alive:
            if isinstance(each, GradScaler):
                name = "GradScaler"
            elif id(each) not in inner and getattr(each, "optimizer", None) in optimizers:
                name = f"{type(each).__name__} of optimizer {optimizers.index(each.optimizer)}"
            else:
                continue
            by_name.setdefault(name, []).append(each)
        return by_name


class GradientStatus:
    """How the gradients of the next backward pass are treated, and whether earlier ones still await a step."""

    def __init__(self, optimizers: PreparedOptimizers) -> None:
        self.optimizers = optimizers
        #: The gradient scale that makes the mean over workers equal the global batch's gradient. None before any batch.
        self.factor: float | None = None
        self.loss_ratio = 1.0  # within a closure, what the factor must be multiplied by for the value of the loss
        self.syncs = True  # False within run.no_sync()
        self.unapplied = False  # a backward pass has run since the last optimizer step

    def set_factor(self, factor: float) -> None:
        self.factor = factor

    def set_unapplied(self, unapplied: bool) -> None:
        self.unapplied = unapplied

    @contextmanager
    def no_sync(self, enabled: bool) -> Iterator[None]:
        before = self.syncs
        self.syncs = not enabled
        try:
            yield
        finally:
            self.syncs = before

    @property
    def is_ready(self) -> bool:
        """Whether ``check_ready`` would pass."""
        return bool(self.optimizers) and self.factor is not None

    def check_ready(self) -> None:
        """Raise Incompatible if a backward pass has no prepared optimizer or no known batch."""
        if not self.optimizers:
            raise Incompatible(
                "The script calls backward, but no optimizer was prepared, so Weft cannot tell when a training step "
                "ends. Pass the optimizer to run.prepare. If the script updates the parameters manually, use "
                "torch.optim.SGD or an Optimizer subclass instead."
            )
        if self.factor is None:
            raise Incompatible(
                "The script calls backward on a batch that Weft has not seen, so all workers may be doing the same "
                "work. Loop over the loader that run.prepare returns. Without a DataLoader, write `x, y = "
                "run.split(x, y)`. If each worker has its own data, call run.weigh(len(x))."
            )
