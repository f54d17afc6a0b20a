"""Describes a failed attempt, and builds the error to report. ``restarts`` decides what to restart."""

from __future__ import annotations

import glob
import time
from collections.abc import Sequence
from dataclasses import dataclass

from weft.clusters.process_monitor import ProcessMonitor
from weft.driver.supervision.hang_report import Hang
from weft.errors import MemberFailed
from weft.events import Event
from weft.report.run_log import RunLog
from weft.resilience.failure_policy import Failure
from weft.storage.run_folder import HANG, RunFolder
from weft.utils.known_secrets import hide_known
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import format_ranges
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


def failed_attempt(monitor: ProcessMonitor) -> FailedAttempt | None:
    """Describe the failure of the monitor's processes, or return None if they have not failed."""
    culprit = monitor.root_cause
    if culprit is None:
        return None
    hang = hang_of(monitor, culprit) if culprit.is_unexplained and monitor.snapshots else None
    return FailedAttempt(culprit, monitor.record.failures, hang, min(monitor.failed_at, time.monotonic()))


def hang_of(monitor: ProcessMonitor, culprit: Failure) -> Hang:
    return Hang(
        missing=culprit,
        failures=monitor.record.failures,
        snapshots=monitor.snapshots,
        deadline_s=monitor.deadline_s,
        steps={member: step for member, (_, step) in monitor.last_events.items()},
        silent_s={member: time.monotonic() - when for member, (when, _) in monitor.last_events.items()},
        roles=monitor.roles,
    )


def log_failure(failed: FailedAttempt, log: RunLog) -> None:
    """Log the failure, and write the hang report if there is one."""
    first = failed.culprit
    values = {"cause": first.cause, "traceback": first.traceback}
    log.on_event(Event(kind="failed", role=first.role, member=first.member, step=log.totals.step, values=values))
    if first.signal and first.traceback:
        log.on_output(first.member, first.traceback)
    if failed.hang is not None:
        report_hang(failed.hang, log)


def report_hang(hang: Hang, log: RunLog, introduction: str = "") -> None:
    path = log.folder.path / HANG
    try:
        path.write_text(hide_known(hang.page()))
    except OSError as error:
        log.emit("warning", text=with_page(f"Cannot write {HANG} in {str(path.parent)!r}: {error.strerror}.", "faults"))
    log.emit("warning", text=with_page(f"{introduction}{hang.line()} (details in {path}).", "faults"))


def error_of(failed: FailedAttempt, reason: str, folder: RunFolder, step: int, diagnosis: str = "") -> MemberFailed:
    """Return the error that ends the run.

    Args:
        reason: Why it is not restarted. It may be empty.
        diagnosis: Lines about a lack of memory, or about the settings that were chosen for one.
    """
    first = failed.culprit
    hang = failed.hang
    lines = [f"{first.role.capitalize()} {first.member}{first.where} failed after step {step}: {first.cause}"]
    if hang is not None:
        lines.append(f"{hang.line()}.")
    if echoes := fold([f for f in failed.all if f.member != first.member]):
        lines.append(f"(then, because of it: {'; '.join(echoes)})")
    if reason:
        lines.append(f"Not restarted: {reason}.")
    if diagnosis:
        lines.append(diagnosis)
    if glob.glob("step-*", root_dir=folder.checkpoints):  # unlike Path.glob, this tolerates a failed disk
        resume = "After such a change, resume" if first.is_out_of_memory else "Resume"
        lines.append(f"{resume} from the latest checkpoint with: {weft_command('resume', folder.location)}")
    if hang is not None:
        lines.append(f"The last activity of each rank is in {folder.path / HANG}")
    return MemberFailed(
        "\n".join(lines),
        member=first.member,
        cause=first.cause,
        signal=first.signal,
        # a secondary failure's traceback only shows a waiting process
        traceback="" if first.is_secondary else for_user(first.traceback),
        page="" if hang is None else hang.page(full_stacks=False),
    )


def fold(failures: Sequence[Failure]) -> list[str]:
    """Group failures of the same kind into phrases such as "worker 0, 2-5: PeerLost"."""
    alike: dict[tuple[str, str], list[int]] = {}
    for f in failures:
        alike.setdefault((f.role, f.kind or f.cause), []).append(f.member)
    return [f"{role} {format_ranges(members)}: {what}" for (role, what), members in alike.items()]
