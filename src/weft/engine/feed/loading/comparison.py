"""The check that a loader is only a cache: its batches must equal those that the worker loads itself."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Sequence
from typing import Any

from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.inspection.fingerprints import pickled_fingerprint
from weft.verification import Check, Verifier, is_due

#: In a round, each loader delivers one batch. The worker needs a whole round to load a batch itself, so one comparison
#: in this many rounds costs under 1 % with any number of loaders.
ROUNDS = 128


class BatchComparison:
    """Decides which batches of one dataset's loaders to compare, and whether the loaders can be trusted."""

    def __init__(self, verifier: Verifier, name: str, state: DatasetState) -> None:
        self.verifier = verifier
        self.name = name
        self.state = state
        self.unchecked = 0  # the batches since the latest comparison
        self._suspects = 0
        self._not_before = 0.0

    def is_due(self, loaders: int) -> bool:
        """Count a batch, and return True if it is to be compared. The odd interval rotates among the loaders."""
        self.unchecked += 1
        return self.unchecked > ROUNDS * loaders and time.monotonic() >= self._not_before

    def charge(self, load_s: float) -> None:
        """Postpone the next comparison after a slow load, such as one that read the parts that loaders have cached."""
        self._not_before = time.monotonic() + ROUNDS * load_s

    def is_suspect_due(self) -> bool:
        """Count a batch whose loader tried to use a connection of the worker, which may be as harmless as a log."""
        self._suspects += 1
        return is_due(self._suspects)

    def accepts(self, batches: Sequence[Any], own: Any, load: Callable[[], Any], is_suspect: bool) -> bool:
        """Return False if the loaders must stop, because their ``batches`` differ from the worker's ``own``.

        Args:
            load: Loads the same batch again.
            is_suspect: Whether a loader has tried to use a connection of the worker.
        """
        earlier = self.unchecked - 1
        self.unchecked = 0
        try:
            expected = pickled_fingerprint(own)
            is_equal = all(pickled_fingerprint(batch) == expected for batch in batches)
            is_random = not (is_equal or is_suspect) and self._is_random(load, expected)
        except Exception as error:  # a batch may hold any object, and a source may refuse another read
            self.verifier.skipped(Check.LOADER_BATCHES, f"A {self.name} batch cannot be compared: {error}")
            return True
        if is_equal:
            self.verifier.passed(Check.LOADER_BATCHES)
            return True
        if is_random:
            why = f"Two loads of the same {self.name} batch differ, as with a live source."
            self.verifier.skipped(Check.LOADER_BATCHES, why)
            return True

        text = f"A {self.name} loader returned another batch than its worker, which continues without loaders."
        if is_suspect:
            text += " A loader cannot use the worker's connections. Connect on first use, and in an attribute."
        else:
            text += " Loading may depend on the process, or on a file or value that changes during training."
        self.verifier.repaired(Check.LOADER_BATCHES, text)
        if earlier > 0 and not is_suspect and self.name == "training":
            self.verifier.halt(
                Check.LOADER_BATCHES,
                f"A loader returned an outdated or wrong batch, and the run has trained on {earlier} batches since "
                "the previous comparison. Loaders do not see all changes to the data. Start again with --loaders 0.",
                unless="live_data",
            )
        return False

    def _is_random(self, load: Callable[[], Any], expected: str) -> bool:
        """Return True if a second load differs from the first, and no generator or counter explains that."""
        state = self.state
        paths = state.references()
        saved = copy.deepcopy(state.state_dict(paths))
        again = pickled_fingerprint(load())
        if pickled_fingerprint(state.state_dict(paths)) != pickled_fingerprint(saved):
            state.load_state_dict(saved)
            return False
        return again != expected
