"""When a process has died and the others cannot go on without it: who failed first, where the others stood, and what the user is told.

``attempt`` hears of the death, ``restarts`` decides what begins again.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from weft.clusters.base import Asked, Session
from weft.config import HANG, RunFolder
from weft.driver.supervision.hang_report import Hang
from weft.driver.supervision.run_log import RunLog
from weft.driver.temporary_workers import GRACE_S
from weft.errors import MemberFailed
from weft.events import Event
from weft.resilience.failure_policy import Failure, FailureRecord, culprit
from weft.utils.shell_commands import weft_command
from weft.utils.tracebacks import for_user


@dataclass(frozen=True)
class FailedAttempt:
    """How an attempt of a run failed. ``all``: who did, in order; ``hang``: where all stood, if nobody's error explains it; ``checkpoint``:
    the newest, empty if there is none."""

    culprit: Failure
    all: Sequence[Failure]
    hang: Hang | None
    checkpoint: str


class Failures:
    """Who has failed in an attempt, when each was last heard of, and what all answered when they were asked where they are."""

    def __init__(self, session: Session, roles: Mapping[int, str], deadline_s: float) -> None:
        self.session, self.roles, self.deadline_s = session, roles, deadline_s
        self.record = FailureRecord()
        self._first_s = math.inf
        self._heard: dict[int, tuple[float, int]] = {}  # by process: when, and after which step
        self._answers: dict[int, Asked] = {}
        self._asked = False

    def __bool__(self) -> bool:
        """Whether the attempt has failed."""
        return bool(self.record.failures)

    def hear(self, event: Event, process: int) -> None:
        if event.kind == "back":
            self.record.is_back(event.member)
        self._heard[process] = time.monotonic(), event.step

    def hear_answer(self, answer: Asked) -> None:
        self._answers[answer.member] = answer

    def spares(self, failure: Failure, may_go: bool, came_later: bool) -> bool:
        """Whether the others go on without it; see ``FailureRecord``."""
        if self.record.spares(failure, may_go, came_later):
            return True
        self._first_s = min(self._first_s, time.monotonic())
        return False

    def ask_if_puzzling(self) -> None:
        """All where they are, once, if no error so far explains why the attempt fails."""
        if self and not self._asked and is_puzzling(self._culprit(self.record.failures)):
            self._asked = True
            self.session.ask()

    @property
    def awaits_answers(self) -> bool:
        return (
            self._asked
            and not self._is_late
            and len(self._answers) < len(self.roles)
            and is_puzzling(self._culprit(self.record.failures))
        )

    @property
    def is_explained(self) -> bool:
        """The culprit has spoken, or has had the time to: the others can be ended."""
        if not self:
            return False
        return self._is_late or not (self.awaits_answers or self._culprit(self.record.failures).is_echo)

    @property
    def _is_late(self) -> bool:
        return time.monotonic() - self._first_s > GRACE_S

    def _culprit(self, failures: Sequence[Failure]) -> Failure:
        return culprit(failures, [m for m, answer in self._answers.items() if answer.is_stopped], self.roles)

    def summary(self, failures: Sequence[Failure], checkpoint: str) -> FailedAttempt:
        first = self._culprit(failures)
        hang = None
        if is_puzzling(first) and self._answers:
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
        return FailedAttempt(first, failures, hang, checkpoint)


def tell_failure(failed: FailedAttempt, folder: RunFolder, log: RunLog) -> None:
    """The event, and the page of a hang."""
    first = failed.culprit
    values = {"cause": first.cause, "traceback": first.traceback}
    log.on_event(Event(kind="failed", role=first.role, member=first.member, step=log.totals.step, values=values))
    if failed.hang is None:
        return
    try:
        (folder.path / HANG).write_text(failed.hang.page())
    except OSError as error:
        log.tell("warning", text=f"cannot write {HANG} in {str(folder.path)!r}: {error.strerror}")
    log.tell("warning", text=f"{failed.hang.line()}; what all did last: {folder.path / HANG}")


def error_of(failed: FailedAttempt, reason: str, folder: RunFolder, step: int) -> MemberFailed:
    """What the run ends with. ``reason``: why it does not begin again, if that is worth telling."""
    first, hang = failed.culprit, failed.hang
    lines = [f"{first.role} {first.member} failed, last heard of after step {step}: {first.cause}"]
    if hang is not None:
        lines.append(f"{hang.line()}.")
    if echoes := fold([f for f in failed.all if f.member != first.member]):
        lines.append(f"(then, because of it: {'; '.join(echoes)})")
    if reason:
        lines.append(f"Not restarted: {reason}.")
    if any(folder.checkpoints.glob("step-*")):
        lines.append(f"Go on from the newest checkpoint with: {weft_command('resume', folder.path)}")
    if hang is not None:
        lines.append(f"What each rank did last: {folder.path / HANG}")
    return MemberFailed(
        "\n".join(lines),
        member=first.member,
        cause=first.cause,
        traceback="" if first.is_echo else for_user(first.traceback),  # an echo has that of one who waited
        page="" if hang is None else hang.page(),
    )


def is_puzzling(failure: Failure) -> bool:
    """Somebody is missing, or ranks disagree, and what was raised does not say why: all are asked where they are."""
    return failure.is_echo or failure.kind == "Mismatch"


def fold(failures: Sequence[Failure]) -> list[str]:
    """["worker 0, 2, 3: PeerLost"]: those who failed alike in one phrase."""
    alike: dict[tuple[str, str], list[int]] = {}
    for f in failures:
        alike.setdefault((f.role, f.kind or f.cause), []).append(f.member)
    return [f"{role} {', '.join(map(str, sorted(members)))}: {what}" for (role, what), members in alike.items()]
