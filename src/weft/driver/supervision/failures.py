"""Finds the root cause of a failed attempt, and builds the error to report.

Failures are detected in ``attempt``, and ``restarts`` decides what to restart.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from weft.clusters.base import ProcessSnapshot, Session
from weft.config import HANG, RunFolder
from weft.driver.supervision.hang_report import Hang
from weft.driver.supervision.run_log import RunLog
from weft.driver.temporary_workers import GRACE_S
from weft.errors import MemberFailed
from weft.events import Event
from weft.resilience.failure_policy import Failure, FailureRecord, root_cause
from weft.utils.shell_commands import weft_command
from weft.utils.tracebacks import for_user


@dataclass(frozen=True)
class FailedAttempt:
    """The outcome of a failed attempt.

    Attributes:
        culprit: The failure that caused the others.
        all: All failures, in order.
        hang: The state of every process, if no error explains the failure.
        at_s: When the failure was detected, on the monotonic clock.
    """

    culprit: Failure
    all: Sequence[Failure]
    hang: Hang | None
    at_s: float


class Failures:
    """Collects the process failures of one attempt, and determines which of them caused the others.

    If no error explains what happened, it requests stack traces from all processes for a hang report.
    """

    def __init__(self, session: Session, roles: Mapping[int, str], deadline_s: float) -> None:
        self.session, self.roles, self.deadline_s = session, roles, deadline_s
        self.record = FailureRecord()
        self._first_s = math.inf
        self._heard: dict[int, tuple[float, int]] = {}  # the time and step of each process's last event
        self._answers: dict[int, ProcessSnapshot] = {}
        self._asked = False

    def __bool__(self) -> bool:
        """Return True if the attempt has failed."""
        return bool(self.record.failures)

    def hear(self, event: Event, process: int) -> None:
        if event.kind == "back":
            self.record.mark_replaced(event.member)
        self._heard[process] = time.monotonic(), event.step

    def record_answer(self, answer: ProcessSnapshot) -> None:
        self._answers[answer.member] = answer

    def spares(self, failure: Failure, may_go: bool, came_later: bool) -> bool:
        """Record a failure, and return True if training can continue without the process. See ``FailureRecord``."""
        if self.record.spares(failure, may_go, came_later):
            return True
        self._first_s = min(self._first_s, time.monotonic())
        return False

    def request_stacks_if_needed(self) -> None:
        """Request the stack traces of all processes once, if no error so far explains the failure."""
        if self and not self._asked and is_unexplained(self._culprit(self.record.failures)):
            self._asked = True
            self.session.ask()

    @property
    def awaits_answers(self) -> bool:
        return (
            self._asked
            and not self._is_late
            and len(self._answers) < len(self.roles)
            and is_unexplained(self._culprit(self.record.failures))
        )

    @property
    def is_explained(self) -> bool:
        """Whether the attempt has failed, and either the root cause is known or the wait for it has timed out."""
        if not self:
            return False
        return self._is_late or not (self.awaits_answers or self._culprit(self.record.failures).is_secondary)

    @property
    def _is_late(self) -> bool:
        return time.monotonic() - self._first_s > GRACE_S

    def _culprit(self, failures: Sequence[Failure]) -> Failure:
        return root_cause(failures, [m for m, answer in self._answers.items() if answer.is_stopped], self.roles)

    def summary(self, failures: Sequence[Failure]) -> FailedAttempt:
        first = self._culprit(failures)
        hang = None
        if is_unexplained(first) and self._answers:
            now = time.monotonic()
            hang = Hang(
                first,
                failures,
                self._answers,
                self.deadline_s,
                {member: step for member, (_, step) in self._heard.items()},
                {member: now - when for member, (when, _) in self._heard.items()},
                self.roles,
            )
        return FailedAttempt(first, failures, hang, min(self._first_s, time.monotonic()))


def log_failure(failed: FailedAttempt, folder: RunFolder, log: RunLog) -> None:
    """Log the failure, and write the hang report if there is one."""
    first = failed.culprit
    values = {"cause": first.cause, "traceback": first.traceback}
    log.on_event(Event(kind="failed", role=first.role, member=first.member, step=log.totals.step, values=values))
    if failed.hang is None:
        return
    try:
        (folder.path / HANG).write_text(failed.hang.page())
    except OSError as error:
        log.tell("warning", text=f"Cannot write {HANG} in {str(folder.path)!r}: {error.strerror}.")
    log.tell("warning", text=f"{failed.hang.line()}. For details, see {folder.path / HANG}")


def error_of(failed: FailedAttempt, reason: str, folder: RunFolder, step: int) -> MemberFailed:
    """Return the error that ends the run. ``reason`` explains why it is not restarted, and may be empty."""
    first, hang = failed.culprit, failed.hang
    lines = [f"{first.role.capitalize()} {first.member}{first.where} failed after step {step}: {first.cause}"]
    if hang is not None:
        lines.append(f"{hang.line()}.")
    if echoes := fold([f for f in failed.all if f.member != first.member]):
        lines.append(f"(then, because of it: {'; '.join(echoes)})")
    if reason:
        lines.append(f"Not restarted: {reason}.")
    if any(folder.checkpoints.glob("step-*")):
        lines.append(f"Resume from the latest checkpoint with: {weft_command('resume', folder.path)}")
    if hang is not None:
        lines.append(f"The last activity of each rank is in {folder.path / HANG}")
    return MemberFailed(
        "\n".join(lines),
        member=first.member,
        cause=first.cause,
        # a secondary failure's traceback only shows a waiting process
        traceback="" if first.is_secondary else for_user(first.traceback),
        page="" if hang is None else hang.page(),
    )


def is_unexplained(failure: Failure) -> bool:
    """Return True if ``failure`` does not reveal its root cause.

    This is the case for a lost connection to a peer, a timeout, and mismatched collective calls.
    """
    return failure.is_secondary or failure.kind == "Mismatch"


def fold(failures: Sequence[Failure]) -> list[str]:
    """Group failures of the same kind into phrases such as "worker 0, 2, 3: PeerLost"."""
    alike: dict[tuple[str, str], list[int]] = {}
    for f in failures:
        alike.setdefault((f.role, f.kind or f.cause), []).append(f.member)
    return [f"{role} {', '.join(map(str, sorted(members)))}: {what}" for (role, what), members in alike.items()]
