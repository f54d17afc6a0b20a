"""What the preflights of all axes start from."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from torch import Tensor, nn

from weft.engine.checks.trial_pass import trial_pass
from weft.engine.preflight.few_examples import probe_briefly
from weft.engine.preflight.tried_task import TriedTask
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.layout import MeshLayout

T = TypeVar("T")


@dataclass(frozen=True)
class SplitTrial:
    """A task that has passed its trial step, and the layout in which it is going to be split.

    Attributes:
        few: The number of examples that are enough for a dry run.
    """

    pattern: SplitPattern
    layout: MeshLayout
    tried: TriedTask
    blocks: dict[str, nn.Module]
    few: int

    def loss_of(self, examples: int) -> Callable[[], Tensor]:
        """Return a function that runs the forward pass on one batch, with new random numbers in each call."""
        tried = self.tried
        return partial(trial_pass, tried.task, tried.model, tried.batches.of_size(examples), undo=False)

    def probe_loss(self, probe: Callable[[Callable[[], Tensor]], T], examples: int) -> T:
        """Run ``probe`` on the loss of this many ``examples``, and on that of a micro-batch if it raises."""
        return probe_briefly(lambda size: probe(self.loss_of(size)), examples, self.tried.microbatch)
