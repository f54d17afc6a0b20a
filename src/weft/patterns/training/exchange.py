"""The interface between the training loop and a pattern: ``Exchange``, and the ``WorkerModel`` that it works on."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal

import torch
from torch import Tensor, nn

from weft.patterns.context import Context, Resume, StepReport
from weft.patterns.training.attributes.saved_attributes import SavedAttributes
from weft.patterns.training.collected_gradients import dense
from weft.patterns.training.running_buffers import ModelBuffers
from weft.patterns.update import Update


def trainable(model: nn.Module) -> dict[str, nn.Parameter]:
    """Parameters that need a gradient, each once (tied ones under their first name); those that live on this worker."""
    return {n: p for n, p in model.named_parameters() if p.requires_grad and not p.is_meta}


class WorkerModel:
    """What an Exchange knows of a worker's model, whoever runs the loop: Weft (``Replica``), or a user's script."""

    optimizer: torch.optim.Optimizer
    optimizer_state: Callable[[], dict[str, Any]]

    def __init__(self, ctx: Context) -> None:
        self.ctx, self.link, self.seed = ctx, ctx.link, ctx.config.seed
        self.attributes: SavedAttributes | None = None
        self.step = 0
        self.averaged_over = ctx.pattern.workload.num_local_batches(ctx.world)  # shares whose gradients will be joined
        self.joined = 0.0  # examples that these draw in this step, as far as can be known
        self.drawn = 0.0  # the weight of this worker's share of them
        self.epoch_ended = False
        self.report = StepReport()
        self.applied_s = 0.0  # what the optimizer's last step took
        self.before_last_backward: Callable[[], None] | None = None  # of a step: from then on its gradients are whole
        #: Written to for the first time since all workers have last told each other.
        self.late_buffers: Sequence[str] = ()

    def hold(self, model: nn.Module, who: str) -> None:
        """``who``: made it, for messages."""
        self.model, self.params = model, trainable(model)
        self.sparse = frozenset(p.name for p in self.ctx.facts.params if p.sparse)
        running = {b.name for b in self.ctx.facts.running}
        self.running = {n: b for n, b in model.named_buffers() if n in running}
        self.buffers = ModelBuffers(model, running, who)

    @property
    def names(self) -> Sequence[str]:
        """The names of all trainable parameters, whichever process holds them."""
        return list(self.params)

    def broken(self) -> list[str]:
        """Parameters that hold what is no number. All ranks call together, and get the same."""
        return [n for n, p in self.params.items() if not torch.isfinite(p).all()]

    @property
    def seconds(self) -> float:
        """This worker's own, from the last exchange to this one: for these the others wait."""
        return self.applied_s + self.report.data_s + self.report.compute_s

    def rebalance(self, seconds: Sequence[float]) -> None:
        """``seconds`` of each rank for its share of this step's global batch; all ranks call with the same."""


class Exchange(ABC):  # noqa: B024  (a pattern overrides what it needs; doing nothing is local training)
    """When and what the replicas exchange. ``stop`` is what all members agreed on in the last exchange."""

    stop: bool = False
    #: Ranks that keep state of their own, which they write to a checkpoint beside what rank 0 writes for all.
    writers: Sequence[int] = ()

    def gradients(self, update: Update) -> Update:
        """Between backward and the optimizer."""
        return update

    def whole(self, update: Update) -> Iterator[tuple[str, Tensor]]:
        """What ``update``, as ``gradients`` returned it, holds of the joined gradient: dense, by parameter name, one after the
        other, on rank 0. All ranks go through it to the end, before they apply the update."""
        for name, entry in update.entries.items():
            yield name, dense(entry)

    def parameters(self, step: int) -> None:
        """After ``step`` updates."""

    def check_task(self, method: str) -> None:
        """The task's own code has run: raises if it wrote where other workers read."""

    def flush(self) -> None:
        """Bring replicas together before evaluating, saving and at the end."""

    def state(self) -> dict[str, Any]:
        """What all members hold alike, after a flush."""
        return {}

    def own_state(self) -> dict[str, Any]:
        """What a writer holds for itself."""
        return {}

    def close(self) -> None:
        """At the end, also after an error in the middle of a step: nothing of the exchange goes on."""

    def load(self, resume: Resume) -> None:
        """Take over from a checkpoint what is not the replica's."""


class PeriodicExchange(Exchange):
    """An exchange of parameters every few steps. A script's loop needs these additional operations."""

    every: int | Literal["epoch"]
    #: Each round leaves all workers with the same model, and all measure their progress from it.
    is_global: bool
    #: The name of the rule if it runs before the optimizer's step, which requires a single optimizer.
    rule_before_step = ""

    @abstractmethod
    def is_due(self, step: int) -> bool:
        """Return True if a round takes place in the update that completes ``step``."""

    @abstractmethod
    def average(self) -> None:
        """Give all workers the same model now."""

    @abstractmethod
    def rebase(self) -> None:
        """Measure progress from the current parameters, which were loaded and not trained."""

    def average_anchors(self) -> None:
        """Agree on the point from which progress is measured, after some worker has called ``rebase``."""

    def announce_model(self) -> None:
        """Tell the other workers about a model that all have just loaded, if they keep a copy of it."""
