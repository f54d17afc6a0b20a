"""The checks with which a run verifies itself, and what a mismatch in each of them means.

The code next to each mechanism makes the comparison, and reports its outcome to a ``Verifier``. The launcher collects
the outcomes of all processes in ``Findings``.
"""

from __future__ import annotations

import enum
import re
import textwrap
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal

from weft.errors import CheckpointError, DataError, Incompatible, LostState, WeftError
from weft.utils.manual_pages import first_sentences, with_page

Outcome = Literal["checked", "repaired", "differed", "not_checked", "not_restored"]
#: The attributes with which a task accepts a difference that would otherwise halt its run.
Declaration = Literal["depends_on_batch_division", "live_data"]
EPOCH_STEPS = 32  # shorter epochs are not all checked
EARLY_STEPS = 256  # until this step, the distance between two comparisons doubles
MAX_REASON = 80  # characters in a summary


class Check(enum.StrEnum):
    """A comparison. The values are stored in events and results, so they must not change."""

    # The preflight tries the task. Except for the first, these do not appear in a result if they pass.
    DIVIDED_BATCH = enum.auto()
    METRIC_SUMS = enum.auto()
    BATCH_STATE = enum.auto()
    BUFFER_AVERAGING = enum.auto()
    MICROBATCH_BUFFERS = enum.auto()
    REPEATED_WRITES = enum.auto()
    PARAMETER_WRITES = enum.auto()
    STATE_LOADING = enum.auto()
    VALIDATION_BATCHES = enum.auto()
    # A restore gives back what was saved.
    RESTORED_WEIGHTS = enum.auto()
    RESTORED_OPTIMIZER = enum.auto()
    RESTORED_SCHEDULE = enum.auto()
    NEXT_EXAMPLES = enum.auto()
    WITNESS_LOSS = enum.auto()
    REPEATED_LOSSES = enum.auto()
    RESTORED_ATTRIBUTES = enum.auto()
    RESTORED_HOOKS = enum.auto()
    OUTPUT_FILES = enum.auto()  # only for scripts
    # Ranks read the right examples.
    SHARED_BATCHES = enum.auto()
    DISTINCT_BATCHES = enum.auto()
    GROUPED_EXAMPLES = enum.auto()
    # A loader is only a cache.
    LOADER_BATCHES = enum.auto()
    # Splitting does not change the function.
    SPLIT_LOSS = enum.auto()
    SPLIT_BLOCKS = enum.auto()
    SPLIT_BACKWARD = enum.auto()
    GROUPED_LOSS = enum.auto()
    # Workers that train one model have equal copies of it.
    EQUAL_REPLICAS = enum.auto()
    # All hosts compute the same function.
    HOST_LOSSES = enum.auto()
    # The only copy of a result is never deleted.
    DELETIONS = enum.auto()
    # All machines of a gossip run end with the same model.
    ONE_MODEL = enum.auto()
    # Real sites give their data the same meaning. A site that differs is not admitted.
    SHARED_ATTRIBUTES = enum.auto()
    SITE_ENCODINGS = enum.auto()


#: The checks whose mismatch makes training meaningless, with the error that stops the run. Any other mismatch gives a
#: warning. A check calls ``Verifier.halt`` instead for a confirmed difference that a task may intend.
FATAL: Mapping[Check, type[WeftError]] = {
    Check.RESTORED_WEIGHTS: CheckpointError,
    Check.SHARED_BATCHES: DataError,
    Check.SPLIT_LOSS: Incompatible,
    Check.SPLIT_BLOCKS: Incompatible,
    Check.SPLIT_BACKWARD: Incompatible,
    Check.GROUPED_EXAMPLES: DataError,
    Check.GROUPED_LOSS: Incompatible,
}


def how_to_accept(declaration: str) -> str:
    return f"To accept the difference instead, set {declaration} = True on the task."


#: The last sentence of an error about a result that depends on how a batch is divided.
ACCEPT_DIVISION = how_to_accept("depends_on_batch_division")


def lost_state_error(text: str, resume_command: str) -> LostState:
    """Return the error that ends a run whose restore has lost what ``text`` names."""
    return LostState(
        f"{text}\nThe run has saved nothing since the restore, and keeps its checkpoints. To continue with this "
        f"difference: {resume_command} --accept-lost-state"
    )


def check_warning(text: str) -> str:
    """Return the warning for a check that has found ``text``."""
    return with_page(text, "verification")


class Verifier:
    """Acts on the outcomes of one process's checks.

    Args:
        emit: Emits an event, like ``Context.emit``.
        guards_restore: Whether a difference after a restore stops the run. See ``Context.guards_restore``.
    """

    def __init__(self, emit: Callable[..., None], guards_restore: bool = False) -> None:
        self._emit = emit
        self._guards_restore = guards_restore
        self._reported: set[tuple[Check, Outcome]] = set()

    def passed(self, check: Check) -> None:
        self._report(check, "checked", "")

    def skipped(self, check: Check, why: str) -> None:
        """Record that ``check`` applies to the run, but that no fair comparison exists."""
        self._report(check, "not_checked", why)

    def repaired(self, check: Check, text: str) -> None:
        """Record a mismatch that the caller has repaired. ``text`` says what differed and what was done."""
        self._report(check, "repaired", check_warning(text))

    def reset(self, check: Check, names: str) -> None:
        """Record that a restore has lost ``names``. This gives no warning, because they may be caches or timers."""
        self._report(check, "not_restored", names)

    def mismatch(self, check: Check, text: str, is_certain: bool = True) -> None:
        """Stop the run if training would certainly be meaningless, and warn otherwise. ``text`` ends with a remedy."""
        if check in FATAL and is_certain:
            raise FATAL[check](text)
        self._report(check, "differed", check_warning(text))

    def lost(self, check: Check, text: str, is_confirmed: bool = True) -> None:
        """Report that a restored run differs from the saved one. Raise LostState, unless that may be intended."""
        if is_confirmed and self._guards_restore:
            raise LostState(text)
        self._report(check, "differed", check_warning(text))

    def halt(self, check: Check, text: str, unless: Declaration) -> None:
        """Have the launcher save a checkpoint and end the run with the error ``text``, unless the task accepts that."""
        self._emit("halt", check=check.value, text=text, declaration=unless)

    def _report(self, check: Check, outcome: Outcome, text: str) -> None:
        if (check, outcome) not in self._reported:
            self._reported.add((check, outcome))
            self._emit("verified", check=check.value, outcome=outcome, text=text)


def is_due(count: int) -> bool:
    """Return True if a recurring comparison is due for the ``count``-th step or batch: 1, 2, 4, ..., 256, 512, 768."""
    if count >= EARLY_STEPS:
        return count % EARLY_STEPS == 0
    return count > 0 and count & (count - 1) == 0


class BatchSchedule:
    """The steps at which batches are compared: those of ``is_due``, and the first of an epoch."""

    def __init__(self) -> None:
        self.count = 0  # the steps since this process started
        self._epoch = 0
        self._epochs = 0
        self._compared_at = 0

    def advance(self, epoch: int) -> bool:
        """Count a step of ``epoch``, and return True if a comparison is due for it."""
        self.count += 1
        result = is_due(self.count)
        if epoch != self._epoch:
            self._epoch = epoch
            self._epochs += 1
            result = result or self._epochs <= 2 or self.count - self._compared_at >= EPOCH_STEPS
        if result:
            self._compared_at = self.count
        return result


class Findings:
    """The outcomes of all checks in a run's history. It keeps the first text for each check and outcome."""

    def __init__(self) -> None:
        self._found: dict[tuple[str, str], tuple[int, str]] = {}

    def add(self, check: str, outcome: str, step: int, text: str) -> None:
        """Record an outcome that was found after ``step`` updates."""
        self._found.setdefault((check, outcome), (step, text))

    def has(self, check: str, outcome: str) -> bool:
        return (check, outcome) in self._found

    def rewind(self, step: int) -> None:
        """Forget the differences that cannot have affected the first ``step`` updates."""
        for (check, outcome), (found_at, _) in list(self._found.items()):
            is_about_task = check in (Check.DIVIDED_BATCH, Check.VALIDATION_BATCHES)
            if outcome in ("differed", "not_restored") and found_at >= step and not is_about_task:
                del self._found[check, outcome]

    def rows(self) -> list[tuple[str, str, int, str]]:
        """Return the arguments of ``add`` that restore these findings."""
        return [(*key, *found) for key, found in self._found.items()]

    def extend(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self.add(*row)

    def as_json(self) -> dict[str, Any]:
        """Return the ``verified`` entry of a result."""
        checked = set()
        texts: dict[str, dict[str, str]] = {"repaired": {}, "differed": {}, "not_checked": {}}
        for check, outcome, _, text in sorted(self.rows()):
            if outcome != "not_checked":
                checked.add(check)
            if outcome != "checked":
                texts.setdefault(outcome, {})[check] = text
        return {"checked": sorted(checked), **texts}


def describe_not_restored(verified: Mapping[str, Any]) -> str:
    """Return a line that names the attributes that a restore has lost without a warning, or "" if there are none."""
    names = ", ".join(verified.get("not_restored", {}).values())
    return f"{names} (harmless for a cache or a timer; declare other state in state_dict)" if names else ""


def short_reason(why: str) -> str:
    """Reduce the reason why a check could not decide to a few words: the cause in its first sentence."""
    cause = first_sentences(why, 1).rpartition(" because ")[2]
    cause = re.split(r", so | \(", cause)[0].removesuffix(".")
    is_name = not re.match(r"(?!Weft)[A-Z][a-z]* ", cause)
    return textwrap.shorten(cause if is_name else cause[0].lower() + cause[1:], MAX_REASON, placeholder="...")


def describe_verified(verified: Mapping[str, Any]) -> str:
    """Return a result's ``verified`` entry as one line. Only a check that could not decide gets a reason."""
    qualified = {*verified["differed"], *verified["repaired"], *verified["not_checked"]}
    qualified.update(verified.get("not_restored", ()))
    groups = {
        "differed: ": verified["differed"],
        "passed: ": [check for check in verified["checked"] if check not in qualified],
        "repaired: ": verified["repaired"],
    }
    parts = []
    for label, checks in groups.items():
        if checks:
            parts.append(label + ", ".join(checks).replace("_", " "))
    undecided = [f"{check.replace('_', ' ')} ({short_reason(why)})" for check, why in verified["not_checked"].items()]
    if undecided:
        parts.append(f"not checked: {', '.join(undecided)}")
    return " · ".join(parts) or "no check applies"
