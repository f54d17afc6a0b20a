"""Decides from the processes' heartbeats whether a run has stalled."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import replace

from weft.clusters.base import Activity
from weft.clusters.process_monitor import GRACE_S, ProcessMonitor
from weft.comm.grace_period import EXTEND
from weft.driver.supervision.failures import FailedAttempt, hang_of
from weft.driver.supervision.hang_report import Hang
from weft.report.intervals import BEATS
from weft.resilience.failure_policy import Failure

MIN_LIMIT_S = 1.0  # several heartbeats
MAX_TICK_S = 0.5  # after a longer pause, the launcher was probably suspended
BUSY_LIMITS = 10  # an endless loop and a hung GPU use the CPU too, so the other workers do not wait forever
REPORT_S = 5.0  # for collecting the stacks and killing the processes


class Watchdog:
    """Warns when a run makes no progress for ``--deadline``, and kills its processes if none of them is active.

    Args:
        warn: Receives the report on a run that is slow but active.
        setup_s: The extra time for the first step, because ``data()`` may wait without any activity.
        is_elastic: Whether the processes time out on their own when they wait for each other.

    Attributes:
        stall: The outcome of the attempt, once the watchdog has ended it.
    """

    def __init__(self, monitor: ProcessMonitor, warn: Callable[[Hang], None], setup_s: float, is_elastic: bool) -> None:
        self.monitor = monitor
        self.warn = warn
        self.setup_s = setup_s
        self.is_elastic = is_elastic
        self.stall: FailedAttempt | None = None
        self._polled_at = time.monotonic()
        self._now = 0.0  # the other times are on this clock, which stands still while the launcher is suspended
        self._progress_at = self._active_at = self._saving_at = 0.0
        self._asked_at = math.inf  # for the stacks
        self._warned_s = 0.0
        self._extend_at = -math.inf  # on the monotonic clock
        self._beats: dict[int, tuple[Activity, float]] = {}
        self._in_nccl: dict[int, str] = {}

    @property
    def limit_s(self) -> float:
        return max(MIN_LIMIT_S, self.monitor.deadline_s) + self.setup_s

    @property
    def nccl_s(self) -> float:
        """The timeout for torch's NCCL watchdog. It is the last resort, because it aborts the workers that wait."""
        return (BUSY_LIMITS + 1) * self.limit_s + REPORT_S

    def on_progress(self) -> None:
        self._progress_at = self._active_at = self._saving_at = self._now
        self._asked_at = math.inf

    def on_heartbeat(self, member: int, activity: Activity, pending: str = "") -> None:
        """Record a heartbeat. ``pending`` is the process's oldest unfinished operation in NCCL, if it has one."""
        self._in_nccl[member] = pending
        self._beats[member] = (activity, self._now)
        if activity in ("advancing", "transferring"):
            self.on_progress()
        elif activity == "saving":
            self._active_at = self._saving_at = self._now
        elif activity == "busy":
            self._active_at = self._now
        if self.is_elastic and activity in ("saving", "transferring") and time.monotonic() >= self._extend_at:
            # The signal goes to all processes, so one for each heartbeat would be quadratic.
            self._extend_at = time.monotonic() + self.monitor.deadline_s / BEATS / 2
            self.monitor.session.signal(EXTEND)

    def poll(self) -> None:
        """Check the time since the last progress, and warn or end the attempt if it is too long."""
        monitor = self.monitor
        self._now += min(MAX_TICK_S, time.monotonic() - self._polled_at)
        self._polled_at = time.monotonic()
        now = self._now
        limit_s = self.limit_s
        silent_s = now - self._progress_at
        if silent_s < limit_s:
            return

        workers, awaited = self._find_awaited()
        if not workers or (self.is_elastic and awaited != workers):
            return
        is_idle = now - self._active_at >= limit_s
        is_overdue = awaited != workers and now - self._saving_at >= BUSY_LIMITS * limit_s
        is_warning_due = silent_s >= 2 * self._warned_s

        # Collect the stacks before acting. Writing them is I/O, so leave a run alone that is about to count as idle.
        is_active = now - self._active_at < limit_s / 2
        if is_idle or is_overdue or (is_active and is_warning_due):
            self._request_stacks()
        if not self._are_stacks_ready():
            return
        self._asked_at = math.inf
        if self._is_any_silently_active(awaited):
            self._active_at = now
            is_idle = False

        failure, hang = self._describe_stall(workers, awaited, silent_s)
        monitor.snapshots = {}
        if is_idle or is_overdue:
            self.stall = FailedAttempt(failure, [], hang, time.monotonic())
            monitor.stalled = failure
            monitor.kill("the run has stalled")
        elif is_warning_due:
            self._warned_s = silent_s
            self.warn(hang)

    def _recent_activity(self, member: int) -> Activity | None:
        if member not in self._beats:
            return None
        activity, at = self._beats[member]
        return activity if self._now - at < self.limit_s / 2 else None

    def _find_awaited(self) -> tuple[list[int], list[int]]:
        """Return the live workers, and those among them that are not waiting for another process."""
        workers = [member for member in self.monitor.alive if self.monitor.roles.get(member) == "worker"]
        awaited = [member for member in workers if self._recent_activity(member) != "waiting"]
        return workers, awaited

    def _request_stacks(self) -> None:
        """Ask all processes for their stacks, unless a request is pending."""
        if self._asked_at == math.inf:
            self._asked_at = self._now
            self.monitor.snapshots = {}
            self.monitor.session.request_stacks()

    def _are_stacks_ready(self) -> bool:
        """Return True if stacks were requested, and all have arrived or the time for them is up."""
        is_complete = len(self.monitor.snapshots) == len(self.monitor.roles)
        wait_s = 0 if is_complete else 2 * GRACE_S
        return self._now - self._asked_at >= wait_s

    def _is_any_silently_active(self, members: list[int]) -> bool:
        """Return True if one of ``members`` may be working without sending heartbeats.

        A process sends none before it has started, or while native code holds the GIL to compute (state R) or to wait
        for a disk (state D).
        """
        running = {member for member, snapshot in self.monitor.snapshots.items() if snapshot.state in ("R", "D")}
        return any(member in running or member not in self._beats for member in members)

    def _describe_stall(self, workers: list[int], awaited: list[int], silent_s: float) -> tuple[Failure, Hang]:
        """Return a failure that blames the most likely worker, and the report on all processes."""
        # A worker that looks busy may only be spinning behind one that is idle.
        suspects = sorted(awaited, key=lambda member: self._recent_activity(member) != "idle")
        in_nccl = {member: self._in_nccl[member] for member in workers if self._in_nccl.get(member)}
        failure = Failure(
            (suspects or list(in_nccl) or workers)[0],
            kind="DeadlineExceeded",
            message=f"The run has made no progress for {silent_s:.0f} s.",
            is_shared=awaited in ([], workers),
        )
        return failure, replace(hang_of(self.monitor, failure), in_nccl=in_nccl)
