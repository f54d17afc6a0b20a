"""The facts that are fixed by the ``run.prepare`` call that starts a script's training."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, field

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from weft.comm.link import Link
from weft.engine.facts import Facts
from weft.scripts.attached.equivalence.trial import EquivalenceTrial
from weft.scripts.attached.hooks import BackwardWatch, CleanCopies
from weft.scripts.attached.lockstep import Lockstep
from weft.scripts.recorder import Recorder
from weft.scripts.script_model import ScriptModel


@dataclass(frozen=True)
class Setup:
    """A prepared model and the run in which it trains.

    Attributes:
        model: All prepared modules, combined into one.
        modules: The prepared modules, as the script calls them.
        reduction: The script's declaration that its loss is a "mean" or a "sum" over the batch, if it has made one.
        trial: The equivalence check, if one is running.
        is_verified: Whether the script has passed the equivalence check.
        cleanup: The callbacks that run in reverse order when training ends.
    """

    lockstep: Lockstep
    recorder: Recorder
    facts: Facts
    model: nn.Module
    modules: Sequence[nn.Module]
    device: torch.device
    reduction: str | None
    trial: EquivalenceTrial | None
    is_verified: bool
    cleanup: ExitStack = field(default_factory=ExitStack)

    @property
    def link(self) -> Link:
        return self.lockstep.link

    def track(self, *handles: RemovableHandle | BackwardWatch | CleanCopies) -> None:
        """Remove the hooks behind ``handles`` when training ends."""
        for handle in handles:
            self.cleanup.callback(handle.remove)

    def make_replica(self) -> ScriptModel:
        """Wrap the model for a pattern's exchange, which then covers the parameters that are trainable now."""
        return ScriptModel(
            model=self.model,
            config=self.recorder.config,
            facts=self.facts,
            link=self.link,
            emit=self.recorder.emit,
        )

    def outside_replay(self) -> AbstractContextManager[None]:
        """Return a context manager that pauses the equivalence check's record and replay, as for loading data."""
        if self.trial is None:
            return nullcontext()
        return self.trial.replay.paused()
