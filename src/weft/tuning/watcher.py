"""Progress callbacks of a study."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence

from weft.tuning.definition import Definition
from weft.tuning.results import Trial
from weft.utils.safe_text import sanitize


class Watcher:
    """The base class for callbacks. It only issues each of the runs' warnings once, as a Python warning."""

    _warned = 0

    def on_begin(self, definition: Definition, join_command: str) -> None:
        pass

    def on_turn(self, trials: Sequence[Trial], total: int, running: Mapping[int, float], warned: Sequence[str]) -> None:
        """Called about twice per second.

        ``running`` maps this launcher's trials to the fraction of their steps done. ``warned`` holds all warnings so
        far.
        """
        for text in warned[self._warned :]:
            self._warned += 1
            self.on_warning(text)

    def on_warning(self, text: str) -> None:
        warnings.warn(sanitize(text), stacklevel=2)

    def on_end(self, trial: Trial) -> None:
        """Called when a trial has finished, was pruned, or has failed."""

    def on_killed(self, trial: Trial, why: str) -> None:
        """Called when a trial lost a process and will resume from its checkpoint."""
