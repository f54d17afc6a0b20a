"""Observers that time a run, send signals to its processes on a seeded schedule, and measure each recovery."""

from __future__ import annotations

import contextlib
import math
import random
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from weft.clusters.agents.session import AgentSession
from weft.errors import MemberFailed
from weft.events import Event, EventLog
from weft.plan import Plan
from weft.report.formatting import format_members
from weft.report.progress import ProgressObserver
from weft.resilience.signaled_faults import SIGNALS
from weft.tools.chaos.results import ChaosResult, FaultRecord, Guarantee

TWIN = "twin"
DISTURBED = "disturbed"
HANG_MARGIN_S = 60.0  # the run's own watchdog must act first, and it allows extra time for a first step
KINDS = (*SIGNALS, "host")
SPAN = 0.75  # the part of the run that faults are spread over; the rest is a margin, so that the last one lands
IN_RESTART = 0.25  # the probability that a fault hits the restart after the previous one
IDLE_S = 0.1  # the longest time between two calls of on_idle


class PlannedFault(NamedTuple):
    kind: str
    step: float  # at which it is due
    pick: float  # in [0, 1); selects the victim among the running processes
    in_restart: bool  # it is due earlier, as soon as a process replaces the previous victim


def make_schedule(kinds: Sequence[str], count: int, seed: int, steps: int) -> list[PlannedFault]:
    """Return ``count`` faults, one in each of as many equal parts of ``SPAN``. All kinds are used equally often."""
    rng = random.Random(seed)
    width = SPAN * steps / count
    order = rng.sample(kinds, len(kinds))
    return [
        PlannedFault(order[k % len(order)], width * (k + rng.random()), rng.random(), rng.random() < IN_RESTART)
        for k in range(count)
    ]


class Stopwatch(ProgressObserver):
    """An observer that measures a run's training time, from its first reported step to its last."""

    first_at = last_at = 0.0

    def on_plan(self, plan: Plan) -> None:
        super().on_plan(plan)
        self.metric_goals = plan.metric_goals

    @property
    def training_s(self) -> float:
        return self.last_at - self.first_at

    def on_event(self, event: Event) -> None:
        super().on_event(event)
        if event.kind == "ticks":
            self.first_at = self.first_at or event.time
            self.last_at = event.time


class Injector(Stopwatch):
    """An observer that carries out a schedule of faults. Each fault waits until the previous one has been detected.

    Args:
        session: The run's session, which delivers the faults.
        events: The run's event log, to which each fault is appended.
        step_s: The twin's time per step. It places a fault between two progress reports.
        timeout_s: The time without progress after which the run counts as hung.
    """

    def __init__(
        self,
        schedule: Sequence[PlannedFault],
        session: AgentSession,
        events: Path,
        step_s: float,
        timeout_s: float,
        say: Callable[[float], None],
    ) -> None:
        super().__init__(say)
        self.session = session
        self.events = events
        self.step_s = step_s
        self.timeout_s = timeout_s
        self.pending = list(schedule)
        self.records = list[FaultRecord]()
        self.step = self.restored_step = 0  # the latest reported step, and the latest one that a restart loaded
        self.is_resized = False
        self._running: dict[int, Event] = {}  # the "started" event of each member
        self._reported_at = math.inf  # when self.step was reported; infinite while training is interrupted
        self._sent: PlannedFault | None = None  # the fault that has not been detected yet
        self._hung_at = math.inf

    def on_event(self, event: Event) -> None:
        event = msgspec.structs.replace(event, time=time.time())  # the clocks of other hosts may differ
        super().on_event(event)
        if event.kind in ("started", "restarted", "resized"):
            self._hung_at = time.monotonic() + self.timeout_s
        match event.kind:
            case "started":
                self._on_started(event)
            case "ticks":
                self._on_ticks(event)
            case "left" if self._sent and event.values["member"] == self.records[-1].member:
                self._on_detected(event)
            case "failed":
                self._running.clear()
                if self._sent:
                    self._on_detected(event)
            case "restarted":
                self.step = event.values["from_step"]
                self._reported_at = math.inf
                self.restored_step = max(self.restored_step, self.step)
                for record in self.records[-1:]:
                    record.step = max(record.step, self.step + event.values["lost_steps"])
                    record.steps_repeated = record.step - self.step
            case "resized":
                self.is_resized = True
                self._running.clear()

    def _on_started(self, event: Event) -> None:
        if self._sent and event.member == self.records[-1].member:  # the victim was already exiting, so try again
            self.pending.insert(0, self._sent)
            self.records.pop()
            self._sent = None
        self._reported_at = math.inf
        self._running[event.member] = event

    def _on_ticks(self, event: Event) -> None:
        if event.step >= self.step:
            self.step = event.step
            self._reported_at = event.time
            self._hung_at = time.monotonic() + self.timeout_s
        started_at = self._running[event.member].time if event.member in self._running else 0.0
        for record in self.records:
            if record.recover_s is None and started_at > record.detected_at:
                record.recover_s = event.time - record.detected_at

    def _on_detected(self, event: Event) -> None:
        self.records[-1].detect_s = event.time - self.records[-1].time
        self._sent = None

    def on_idle(self) -> None:
        if time.monotonic() > self._hung_at:
            raise MemberFailed(f"It hung, with no progress for {self.timeout_s:.0f} s after step {self.step}.")
        if self._sent or not self.pending or self.step >= self.steps:
            return
        fault = self.pending[0]
        victims = [member for member in sorted(self._running) if self._can_hit(fault.kind, member)]
        wait_s = self._reported_at + (fault.step - self.step) * self.step_s - time.time()
        if fault.in_restart and self.records and self.records[-1].recover_s is None:
            if new := [member for member in victims if self._running[member].time > self.records[-1].detected_at]:
                victims = new
                wait_s = 0.0
        if victims and wait_s < IDLE_S:
            time.sleep(max(0.0, wait_s))
            self._send(fault, self._running.pop(victims[int(fault.pick * len(victims))]))

    def _can_hit(self, kind: str, member: int) -> bool:
        if kind == "host":
            return self.session.host_of(member) != self.session.own_host
        return kind not in ("hang", "corrupt") or self._running[member].role == "worker"  # servers run no model

    def _send(self, fault: PlannedFault, started: Event) -> None:
        now = time.time()
        if fault.kind == "host":
            self.session.kill_agent(started.member)
        else:
            self.session.signal(SIGNALS[fault.kind], started.member)
        self._sent = self.pending.pop(0)
        self._reported_at = math.inf
        self.records.append(FaultRecord(fault.kind, started.role, started.member, self.step, now))
        values = {
            "text": f"{fault.kind} {format_members(started.role, [started.member])} (pid {started.values['pid']})"
        }
        with contextlib.suppress(OSError), contextlib.closing(EventLog(self.events)) as log:
            log.write(Event(kind="fault", time=now, role="driver", step=self.step, values=values))

    def goodput(self, twin: Stopwatch) -> float:
        return twin.training_s / self.training_s if self.training_s else math.nan

    def result(
        self, count: int, steps: int, failure: str, guarantee: Guarantee, metric: str, twin_value: float, twin_dir: str
    ) -> ChaosResult:
        """Write the disturbed run's report, and return a result that lacks only the comparison with the twin.

        Args:
            count: The number of faults that were requested.
            steps: The length of the run. Only faults before this step count as landed.
            failure: The error message that ended the disturbed run, or "" if it finished.
            twin_value: The final value of ``metric`` in the undisturbed run.
        """
        from weft.report.html import write_report

        landed = sum(each.step < steps and bool(each.detect_s is not None or failure) for each in self.records)
        if not failure and landed < count:
            self.warnings.append(f"Only {landed} of {count} faults landed before training ended. Use a longer run.")
        if not (failure or self.restored_step) and any(each.steps_repeated for each in self.records):
            self.warnings.append("Every restart began at step 0, so no saved state was tested. Use a longer run.")
        return ChaosResult(
            faults=self.records,
            landed=landed,
            guarantee=guarantee,
            metric=metric,
            twin_value=twin_value,
            failure=failure,
            warnings=self.warnings,
            run_dir=str(self.events.parent),
            twin_dir=twin_dir,
            report=str(write_report(self.events.parent)),
        )
