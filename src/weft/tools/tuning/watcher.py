"""Progress callbacks of a study."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence

from weft.tools.tuning.definition import Definition
from weft.tools.tuning.results import Trial
from weft.utils.safe_text import sanitize


class SearchWatcher:
    """The base class for a study's progress callbacks. By default, it only issues warnings as Python warnings."""

    _warned = 0

    def on_begin(self, definition: Definition, join_command: str) -> None:
        pass

    def on_turn(self, trials: Sequence[Trial], total: int, running: Mapping[int, float], warned: Sequence[str]) -> None:
        """Called after each iteration of the scheduler, about twice per second.

        Args:
            trials: All trials of the study so far.
            total: The number of trials that the search will propose in all.
            running: The fraction of steps done for each trial that this process runs, by trial number.
            warned: All warnings so far. The base class passes the new ones to ``on_warning``.
        """
        for text in warned[self._warned :]:
            self._warned += 1
            self.on_warning(text)

    def on_warning(self, text: str) -> None:
        warnings.warn(sanitize(text), stacklevel=2)

    def on_end(self, trial: Trial) -> None:
        """Called when a trial has finished, was pruned, or has failed."""

    def on_killed(self, trial: Trial, why: str) -> None:
        """Called when a trial's worker or launcher was killed. The trial will resume from its latest checkpoint."""
