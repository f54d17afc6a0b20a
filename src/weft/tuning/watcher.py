"""Who hears of a study while it goes on."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence

from weft.tuning.definition import Definition
from weft.tuning.results import Trial
from weft.utils.safe_text import sanitize


class Watcher:
    """This one shows nothing but what runs warn of, each once, by Python's own warnings."""

    _warned = 0

    def on_begin(self, definition: Definition, join_command: str) -> None:
        pass

    def on_turn(self, trials: Sequence[Trial], total: int, running: Mapping[int, float], warned: Sequence[str]) -> None:
        """About twice a second. ``running``: by trial of this launcher, the part of its steps that is done; ``warned``: all warnings so far."""
        for text in warned[self._warned :]:
            self._warned += 1
            self.on_warning(text)

    def on_warning(self, text: str) -> None:
        warnings.warn(sanitize(text), stacklevel=2)

    def on_end(self, trial: Trial) -> None:
        """It has finished, was pruned, or has failed."""

    def on_killed(self, trial: Trial, why: str) -> None:
        """It will go on from its checkpoint."""
