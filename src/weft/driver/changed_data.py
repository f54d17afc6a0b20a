"""Keeps a run from continuing with other data than it has last trained on."""

from __future__ import annotations

from dataclasses import dataclass, replace

from weft.clusters.base import Session
from weft.config import Config
from weft.driver.content_preflight import inspect_content
from weft.driver.newest_checkpoint import NewestCheckpoint, changed_data_advice
from weft.driver.run_changes import Changes
from weft.driver.run_content import TRAINING_SET, data_changes, data_of, without_random_parts
from weft.engine.facts import Facts
from weft.errors import RunFolderError
from weft.utils.library_versions import is_upgraded
from weft.utils.run_origin import Origin, RunContent, differing
from weft.verification import lost_state_error


class OtherData(RunFolderError):
    """Raised if the run that a restarted job has found has other data. The message lists the differences."""


@dataclass(frozen=True)
class DataGuard:
    """Compares the data of a run's preflight with ``origin.data``, while the run is still untouched.

    Attributes:
        needs_same_data: Whether a job has only found the run. Otherwise the user has asked to resume it.
    """

    session: Session
    origin: Origin
    checkpoint: NewestCheckpoint | None
    needs_same_data: bool

    def checked(self, changes: Changes, config: Config, facts: Facts) -> Changes:
        """Return ``changes`` with what the comparison has found, or raise OtherData or LostState."""
        then = self.origin.data
        now = recorded_data(facts, config)
        if then is None or now is None:
            return changes
        suspected = data_changes(then, now)
        if self.needs_same_data:
            may_stop = bool(suspected)
        else:
            may_stop = TRAINING_SET in suspected and self._is_plain_resume(changes, config, facts)
        if not may_stop:
            return changes

        # Data that is random in each process also differs from that of a second preflight.
        again = without_random_parts(inspect_content(self.session, self.origin, config, is_reseeded=True), now)
        confirmed = data_changes(then, again)
        if confirmed and self.needs_same_data:
            raise OtherData("; ".join(confirmed.values()))
        if TRAINING_SET in confirmed:
            others, compared = differing(then.samples[TRAINING_SET], now.samples[TRAINING_SET])
            text = (
                f"data() returns different examples in the training set than when the run last trained ({others} of "
                f"{compared} compared), so the run would continue on another dataset. "
                f"{changed_data_advice(config.cluster)} For a live source, set live_data = True on the task."
            )
            raise lost_state_error(text, "repeat the command with")  # the run has not stored its new settings
        return replace(changes, has_random_data=TRAINING_SET in again.unknown)

    def _is_plain_resume(self, changes: Changes, config: Config, facts: Facts) -> bool:
        """Return True if a checkpoint is restored, and nothing shows that the user expects other data."""
        checkpoint = self.checkpoint
        if checkpoint is None or config.accept_lost_state:
            return False
        is_same_task = changes.record.task_version == self.origin.record.task_version == checkpoint.task_version
        return is_same_task and not is_upgraded(checkpoint.libraries, facts.task.libraries)


def recorded_data(facts: Facts, config: Config) -> RunContent | None:
    """Return the value for ``Origin.data``."""
    return None if "live_data" in facts.task.declarations else data_of(facts, config)


def as_live(facts: Facts) -> Facts:
    """Return the facts for data that differs in each process, whose examples and losses no restore can repeat."""
    return facts.with_task(declarations=[*facts.task.declarations, "live_data"])
