"""Reports a process's training progress to the driver."""

from __future__ import annotations

import math
import os
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec

from weft.clusters.base import ProcessHandle
from weft.engine.context import SafePoint, StepReport
from weft.events import TICK_SUMS, Event
from weft.machine.resource_usage import Usage
from weft.report.intervals import quiet_s
from weft.task_support.logged_values import LoggedSums

TICK_S = 0.2
USAGE_S = 1.0


def tick_interval_s(workers: int, leads: bool) -> float:
    return max(TICK_S, quiet_s(workers, leads))


def usage_interval_s(workers: int, leads: bool) -> float:
    return max(USAGE_S, 2 * quiet_s(workers, leads))


def sum_reports(reports: list[StepReport]) -> dict[str, float]:
    """Return the additive values of a "ticks" event."""
    return {name: float(sum(getattr(report, name) for report in reports)) for name in TICK_SUMS}


def mean_loss(report: StepReport) -> float:
    weight = sum(report.weights)
    return sum(report.losses) / weight if weight else math.nan


def summarize_losses(reports: list[StepReport], is_global: bool) -> dict[str, Any]:
    """Return the mean losses of a "ticks" event, with None for those that are not finite."""
    losses = [loss if math.isfinite(loss) else None for loss in map(mean_loss, reports)]
    if is_global:
        return {"loss": losses}
    return {"own_loss": losses, "own_weight": [sum(report.weights) for report in reports]}


def summarize_rates(reports: list[StepReport]) -> dict[str, Any]:
    """Return the learning rates of a "ticks" event. Six significant digits keep the log small."""
    rates = [float(f"{report.learning_rates[0]:.6g}") if report.learning_rates else None for report in reports]
    values: dict[str, Any] = {"lr": [len(rates), rates if len(set(rates)) > 1 else rates[:1]]}
    groups = reports[-1].learning_rates
    if len(set(groups)) > 1:
        values["group_lrs"] = [[groups.index(rate), float(f"{rate:.6g}")] for rate in dict.fromkeys(groups)]
    return values


class Reporter:
    """Sends a process's events to the driver, and batches the statistics of consecutive steps into one message."""

    def __init__(
        self,
        handle: ProcessHandle,
        usage: Usage,
        world: int,
        lead: int = 0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.handle = handle
        self.usage = usage
        self.clock = clock
        self.step = 0
        self.rank = handle.spec.member
        self.world = world
        self.leads = handle.spec.member == lead
        self._flushed_s = self._sampled_s = clock()
        self._has_global_loss = True
        self.saved_step = 0
        self._begun_step = 0
        self._num_steps = 0
        self._held_bytes: list[int] = []
        self._clear()

    def _clear(self) -> None:
        self._first = self.step + 1
        self._reports: list[StepReport] = []
        self._logged: list[tuple[int, LoggedSums]] = []

    def send(self, kind: str, **values: Any) -> None:
        event = Event(kind=kind, role=self.handle.spec.role, member=self.rank, step=self.step, values=values)
        self.handle.send({"event": msgspec.to_builtins(event)})

    def begin(self, step: int) -> None:
        self.step = self.saved_step = self._begun_step = step
        self._clear()
        self.send("started", pid=os.getpid())
        self.sample()

    def add(self, point: SafePoint) -> None:
        report = point.report
        has_global_loss = len(report.weights) == self.world or (self.leads and bool(report.staleness))
        if has_global_loss != self._has_global_loss:
            self.flush()  # a tick holds either global or local losses, never both
            self._has_global_loss = has_global_loss
        # other peers have advanced the step
        if point.link is not None and (point.version > self.step + 1 or not report.weights):
            self.flush()
            self._first = point.version
        self.step = max(self.step, point.version)
        self._reports.append(report)
        if sums := report.logged.sums():
            self._logged.append((point.version, sums))
        if report.balance is not None and self.rank == 0:
            self.send("balance", shares=report.balance.shares, reason=report.balance.reason)
        if report.memory is not None:
            self.send("memory", peak_bytes=report.memory[0], held_bytes=report.memory[1])
        self._report_held_memory()
        # The first step after a save is reported at once, so that a restart has a loss to compare with.
        urgent_step = 1 + (self.saved_step if self._reports_losses else self._begun_step)
        if self.clock() - self._flushed_s >= tick_interval_s(self.world, self.leads) or self.step == urgent_step:
            self.flush()

    def _report_held_memory(self) -> None:
        """Report the memory after 1, 2, 4, 8, ... steps, which shows whether the task keeps tensors."""
        self._num_steps += 1
        if self._num_steps == 1 << len(self._held_bytes):
            self._held_bytes.append(self.usage.held_bytes())
            self.handle.send({"held_bytes": self._held_bytes[:]})

    @property
    def _reports_losses(self) -> bool:
        """False in a large run if the leader reports the same losses."""
        return not (self._has_global_loss and quiet_s(self.world, self.leads))

    def flush(self) -> None:
        """Send the statistics of the steps since the last flush, and the resource usage if that is due."""
        if self._reports:
            self.send("ticks", first=min(self._first, self.step), last=self.step, **self._summarize(self._reports))
        self._flushed_s = self.clock()
        if self._flushed_s - self._sampled_s >= usage_interval_s(self.world, self.leads):
            self.sample()
        self._clear()

    def _summarize(self, reports: list[StepReport]) -> dict[str, Any]:
        """Return the values of a "ticks" event."""
        values: dict[str, Any] = {}
        if self._reports_losses and any(report.losses for report in reports):
            values |= summarize_losses(reports, self._has_global_loss)
        if self._logged:
            values["own_logged"] = self._logged
        staleness = Counter(tau for report in reports for tau in report.staleness)
        if staleness:
            values["staleness"] = {str(tau): count for tau, count in sorted(staleness.items())}
        sent = Counter[str]()
        work = Counter[str]()
        for report in reports:
            sent.update(report.sent)
            work.update(report.work)
        if sent:
            values["sent"] = dict(sent)
        if work:
            values["work"] = dict(work)
        if examples := sum(report.own_examples for report in reports):
            values["inputs"] = (examples, sum(report.own_elements for report in reports))
        if self.leads:
            values |= summarize_rates(reports)
        return values | sum_reports(reports)

    def close(self) -> None:
        self.flush()
        self.sample()

    def sample(self) -> None:
        self._sampled_s = self.clock()
        self.send("usage", **self.usage.sample())
