"""The launcher's state of a run, from which it supervises the run and builds the result."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from weft.events import EndedEarlyPayload, Event, losses_of, number
from weft.report.logged_losses import LoggedLosses
from weft.report.loss_trend import LossTrend
from weft.report.run_state import MemberTotals, RunState, discard_after
from weft.resilience.scoreboard import none_to_nan
from weft.verification import Findings

TRAIN_LOSS_STEPS = 50


class RunTotals(RunState):
    """The state of a run whose step and losses are those of process ``lead``, which decides when the run ends.

    Args:
        goals: The direction in which each validation metric improves, most important first.
        eval_every: The number of steps between evaluations, or 0 if there is only the final one.
    """

    def __init__(
        self, total_steps: int, lead: int = 0, goals: Mapping[str, str] | None = None, eval_every: int = 0
    ) -> None:
        super().__init__()
        self.total_steps = total_steps
        self.lead = lead
        self.goals = goals or {}
        self.eval_every = eval_every
        self.losses: deque[tuple[int, float]] = deque(maxlen=4 * TRAIN_LOSS_STEPS)
        self.logged = LoggedLosses()
        self.saved_step = 0  # that of the latest checkpoint
        self.spent = defaultdict[int, MemberTotals](MemberTotals)  # by worker, excluding the warmup step 1
        self.trend = LossTrend(has_validation_loss="loss" in self.goals or not self.goals)
        self.saving_s = 0.0
        self.findings = Findings()
        self._found_at_launch = Findings()  # before the first step, which counts as a rollback to the launch's start
        self.witness: Event | None = None  # the latest one, unless training has rolled back beyond it

    def add(self, event: Event) -> None:
        values = event.values
        if event.kind == "totals":  # it replaces the earlier events, which a resume does not read
            self.seconds = values["seconds"]
            self.losses += ((step, number(loss)) for step, loss in values["losses"])
            self.findings.extend(values.get("findings", ()))
            self.trend = msgspec.convert(values.get("trend", {}), LossTrend)
        if event.kind in ("totals", "lost_state") and "logged" in values:
            self.logged = msgspec.convert(values["logged"], LoggedLosses, str_keys=True)
        if event.kind == "saved":
            self.saved_step = event.step
        super().add(event)
        self.logged.add(event, self.lead)
        if event.kind == "loss" or event.member == self.lead:
            self.losses += losses_of(event)
        match event.kind:
            case "view":
                self.lead = values["lead"]
            case "verified":
                self.findings.add(values["check"], values["outcome"], event.step, values["text"])
                if self._launch_step is not None:
                    self._found_at_launch.add(values["check"], values["outcome"], event.step, values["text"])
            case "eval":
                self.trend.add_evaluation(event.step, none_to_nan(values), self.goals)
            case "witness":
                self.witness = event
            case "ended_early":
                self.step = event.step
            case "ticks" if event.role == "worker" and values["last"] != 1:
                self.spent[event.member].add(event)
            # Neither the final checkpoint nor one that is written in the background delays training.
            case "saved" if event.step < self.total_steps and not values.get("background"):
                self.saving_s += values["seconds"]
            case "balance" | "resized" | "switched":  # diagnose the bottleneck of the new layout only
                self.spent.clear()
                self.saving_s = 0.0

    def _advance(self, event: Event, step: int) -> None:
        if event.member == self.lead:
            self.step = step

    def _add_loss(self, step: int, loss: float) -> None:
        self.trend.add(step, loss)

    def rewind(self, step: int) -> None:
        super().rewind(step)
        self.trend.rewind(step)
        discard_after(self.losses, step)
        self.findings.rewind(step)
        self.findings.extend(self._found_at_launch.rows())
        self._found_at_launch = Findings()
        if self.witness_at(step) is None:
            self.witness = None

    def witness_at(self, step: int) -> dict[str, Any] | None:
        if self.witness is None or self.witness.values["step"] != step:
            return None
        return self.witness.values

    def restore_history(self, events: Iterable[Event], step: int) -> None:
        """Restore the losses, findings and elapsed time from the logged ``events`` when a run resumes at ``step``.

        The byte counts and per-worker timings are not restored.
        """
        earlier = RunTotals(self.total_steps, self.lead, self.goals)
        for event in events:
            if event.kind in ("restarted", "resumed"):  # the settings may have changed
                earlier.logged = LoggedLosses()
            if event.kind != "view":  # the log does not show that a restart reinstates the first leader
                earlier.add(event)
        self.earlier_s = earlier.earlier_s
        self.losses = earlier.losses
        self.trend = earlier.trend
        earlier.findings.extend(self.findings.rows())
        self.findings = earlier.findings
        self.witness = earlier.witness
        self.logged = earlier.logged
        self.saved_step = step
        self.rewind(step)

    @property
    def awaits_evaluation(self) -> bool:
        """Whether it takes a scheduled evaluation to tell if the validation metric improves."""
        is_scheduled = 0 < self.eval_every < self.total_steps and any(self.goals.values())
        may_still_decide = self.trend.has_metric_only_risen and self.step < self.total_steps
        return is_scheduled and (may_still_decide or not self.trend.has_metric_trend)

    @property
    def ended_early(self) -> str:
        """The reason why the run ends before its last step, or ""."""
        ended = self.latest(EndedEarlyPayload)
        return ended["reason"] if ended else ""

    @property
    def workers(self) -> list[MemberTotals]:
        """The values of ``spent`` in rank order."""
        return [self.spent[rank] for rank in sorted(self.spent)]

    @property
    def step_s(self) -> float:
        """The mean seconds of the steps after the first, without validations and saves, or 0 if there was none."""
        return max((sum(each.seconds.values()) / each.steps for each in self.workers if each.steps), default=0.0)

    @property
    def train_loss(self) -> float:
        recent = [loss for _, loss in self.losses][-TRAIN_LOSS_STEPS:]
        return sum(recent) / len(recent) if recent else math.nan
