"""Watches the steps of a run with ``--pattern auto``, and switches its batch sizes, stages or layout if that pays.

The launcher asks worker 0 for a switch. At the next safe point, the workers refuse it, or take a snapshot and exit.
The next attempt then starts from that snapshot with the new plan, which is on probation for its first steps.
"""

from __future__ import annotations

import dataclasses
import logging
import time
from functools import partial
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from weft.clusters.base import Session
from weft.clusters.forked_process import SWITCH
from weft.config import Switch
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.planning.auto.layout_check import LayoutChecker, MachinesChanged
from weft.driver.planning.auto.prospects import Replanning, auto_of, busy_seconds, planned_conditions, training_s
from weft.driver.planning.auto.switch_check import best_target
from weft.driver.planning.auto.switch_policy import (
    MAX_LAYOUT_CHANGES,
    WINDOW,
    Option,
    Outlook,
    Proposal,
    Prospects,
    Sample,
    decide,
    has_turned_out_slower,
    typical,
)
from weft.driver.planning.choices import Choices
from weft.driver.planning.fitting.situation import Fit
from weft.driver.planning.placement import place_processes
from weft.driver.planning.prepare import Prepared, inspect_and_choose, plan
from weft.driver.planning.replanning import needing_all_hosts
from weft.driver.supervision.pace_meter import PaceMeter
from weft.driver.supervision.refitting import is_task_error
from weft.errors import MemberFailed
from weft.events import Event
from weft.report.exporters import SilentObserver
from weft.report.run_log import RunLog
from weft.resilience.failure_policy import Failure
from weft.storage.run_folder import PLAN
from weft.utils.manual_pages import first_sentences, with_page
from weft.verification import Check

logger = logging.getLogger(__name__)

PROBATION = 2 * WINDOW  # samples
MAX_FAILURES = 4  # of switches in one launch, after which the predictions cannot be trusted
PLANNING_SHARE = 0.02  # of the launcher's time, which may be taken from a worker
RESTORE_CHECKS = (Check.WITNESS_LOSS, Check.NEXT_EXAMPLES, Check.RESTORED_ATTRIBUTES, Check.REPEATED_LOSSES)


@dataclasses.dataclass
class Probation:
    """A switch that can still be undone.

    Attributes:
        before: The plan that it has replaced, whose steps took ``step_s_before``.
        verdict: Why it must be undone, once that is known.
    """

    option: Option
    before: Choices
    step_s_before: float
    failures: int = 0
    verdict: str = ""


class Request(NamedTuple):
    proposal: Proposal
    replanning: Replanning


class Switcher:
    """The switches of one launch.

    Attributes:
        has_stopped: Whether the workers of the current attempt have stopped for a switch.
        others: What is known about the other layouts. See ``Choices.others``.
    """

    def __init__(self, session: Session, log: RunLog) -> None:
        self.session = session
        self.log = log
        self.has_stopped = False
        self.others: dict[str, Choices | str] = {}
        self._prepared: Prepared | None = None
        self._meter: PaceMeter | None = None  # None while the run cannot switch
        self._request: Request | None = None
        self._probation: Probation | None = None
        self._is_refused = False
        self._known_refusal = ""  # which a worker of any attempt has announced
        self._why_same_layout = ""
        self._layout_changes = 0
        self._failures = 0
        self._best_rate = 0.0
        self._restart_s = 0.0
        self._begun_at: float | None = None  # until the attempt's first step
        self._requested_at = 0.0
        self._stop_s = 0.0
        self._next_plan_at = 0.0

    @property
    def _choices(self) -> Choices:
        assert self._prepared is not None
        assert self._prepared.choices is not None
        return self._prepared.choices

    # -- measuring

    def begin_attempt(self, prepared: Prepared) -> None:
        if prepared is not self._prepared:  # the run was planned again for other machines or less memory
            self._prepared = prepared
            self._probation = None
            self.others = dict(prepared.choices.others) if prepared.choices else {}
        if self._probation is not None:
            self._probation.verdict = ""  # the new workers have not been asked to stop
        self.has_stopped = False
        self._request = None
        self._meter = None
        self._begun_at = time.monotonic()
        if can_switch(prepared) and not self._is_refused:
            planned = planned_conditions(self._choices)
            self._best_rate = max(self._best_rate, planned.bytes_per_s)
            self._meter = PaceMeter(planned.speeds, partial(busy_seconds, self._choices))

    def on_event(self, event: Event) -> bool:
        """Follow an event of the workers. Return True if it concerns only the switcher."""
        inputs = event.values.pop("inputs", None) if event.kind == "ticks" else None
        if inputs and self._meter is not None:
            self._time_start(event)
            if self._meter.add(event, *inputs) and not self._is_requested:
                self._judge(list(self._meter.samples))
        elif event.kind == "balance" and self._meter is not None:
            self._meter.clear()
        elif event.kind == "switching" and event.values.get("is_unasked"):
            self._known_refusal = event.values["refusal"]
        elif event.kind == "switching":
            self._on_answer(event.values["refusal"])
            self._why_same_layout = event.values["why_same_layout"]
        return event.kind == "switching"

    def _time_start(self, ticks: Event) -> None:
        if self._begun_at is not None:
            first_step_s = ticks.values["compute_s"] + ticks.values["wait_s"] + ticks.values["exchange_s"]
            self._restart_s = self._stop_s + max(0.0, time.monotonic() - self._begun_at - first_step_s)
            if not self._requested_at:
                self._restart_s += self._choices.early_data_s
            self._begun_at = None

    @property
    def _is_requested(self) -> bool:
        return self._request is not None or bool(self._probation and self._probation.verdict)

    def _judge(self, samples: list[Sample]) -> None:
        probation = self._probation
        if probation is not None and has_turned_out_slower(samples, probation.step_s_before):
            probation.verdict = "It turned out slower."
            self._ask()
            return
        if probation is not None and len(samples) >= PROBATION:
            self._probation = None

        has_lost_state = any(self.log.totals.findings.has(check, "differed") for check in RESTORE_CHECKS)
        begun = time.monotonic()
        if self._probation or has_lost_state or self._failures >= MAX_FAILURES or begun < self._next_plan_at:
            return
        try:
            self._request = self._decide(samples)
        except Exception as error:  # a prediction must not end a run that trains well
            logger.debug("Planning again has failed", exc_info=True)
            self._failures = MAX_FAILURES
            text = f"--pattern auto keeps its plan, because planning again has failed. {type(error).__name__}: {error}"
            self.log.emit("warning", text=with_page(text, "auto"))
        self._next_plan_at = begun + (time.monotonic() - begun) / PLANNING_SHARE
        if self._request is not None:
            self._ask()

    def _decide(self, samples: list[Sample]) -> Request | None:
        choices = self._choices
        auto = auto_of(choices)
        steps_left = choices.total_steps - self.log.totals.step
        layout_changes = MAX_LAYOUT_CHANGES if self._why_same_layout else self._layout_changes
        outlook = Outlook(training_s(choices), auto.speeds, steps_left, layout_changes, auto.failed)
        replannings = []

        def predict(pace: Sample) -> Prospects:
            assert self._prepared is not None
            replannings.append(Replanning(choices, pace, self._best_rate, self.session))
            prospects = replannings[0].prospects(self._restart_s, self._prepared.saving.nbytes, self.others)
            logger.debug("Measured %s, which gives %s and %s", pace, replannings[0].conditions, prospects)
            return prospects

        proposal = decide(samples, outlook, predict)
        return Request(proposal, replannings[0]) if proposal else None

    def _ask(self) -> None:
        assert self._prepared is not None
        if refusal := self._known_refusal or why_restart_loses_state(self._prepared):
            self._on_answer(refusal)
            return
        self._requested_at = time.monotonic()
        self.session.signal(SWITCH, member=0)

    def _on_answer(self, refusal: str) -> None:
        if not refusal:
            self.has_stopped = True
            return
        self._is_refused = True
        self._request = None
        self._meter = None
        self._probation = None
        text = f"A switch would make this run faster, but --pattern auto makes none, because {refusal}"
        self.log.emit("advice", text=with_page(text, "auto"))

    # -- switching

    def switched(self, checkpoint: NewestCheckpoint) -> Prepared:
        """Return the plan for the next attempt, after the workers have stopped at ``checkpoint`` for a switch."""
        assert self._prepared is not None
        self._stop_s = time.monotonic() - self._requested_at
        if (probation := self._probation) is not None and probation.verdict:
            if probation.option.kind == "layout" and self._why_same_layout:
                self._probation = None
                self.log.emit("advice", text=f"The switch has not paid, but cannot be undone. {self._why_same_layout}")
                return self._prepared
            return self.undone(checkpoint.step)
        assert self._request is not None
        proposal, replanning = self._request
        if self._has_other_hosts():
            return self._prepared

        before = self._choices
        try:
            with needing_all_hosts(self.session):
                found, others = best_target(proposal, replanning, self._checker(checkpoint), self._why_same_layout)
        except MachinesChanged:
            self.session.change = self.session.change or "a GPU or host has failed"
            return self._prepared
        except MemberFailed:
            if not self._has_other_hosts():
                raise
            return self._prepared
        self.others = self.others | others
        if found is None:
            self._failures += 1
            reasons = (f"{name}: {reason}" for name, reason in others.items())
            text = with_page("The run continues as it was, because no other layout qualifies.", "auto")
            self.log.emit("advice", text="\n".join([text, *reasons]))
            return self._adopt(before)

        option, choices, fit = found
        if option.kind == "layout":
            self._layout_changes += 1
            self.others = self.others | {auto_of(before).name: before}
        switch = Switch(
            step=checkpoint.step,
            to=option.name,
            reason=replanning.describe_cause(),
            step_s_before=proposal.pace.step_s,
            predicted_step_s=option.step_s,
        )
        self._probation = Probation(option, before, proposal.pace.step_s)
        return self._adopt(choices, switch, fit)

    def _checker(self, checkpoint: NewestCheckpoint) -> LayoutChecker:
        folder = self.log.folder
        inspect = partial(
            inspect_and_choose, session=self.session, observer=SilentObserver(), folder=folder, checkpoint=checkpoint
        )
        return LayoutChecker(inspect, self.session, checkpoint)

    def _has_other_hosts(self) -> bool:
        """Return True if hosts have come or gone. The resizer then plans for them, and chooses the layout again."""
        return bool(self.session.change)

    def blames_switch(self, failure: Failure) -> bool:
        """Return True if the latest switch must be undone because of ``failure``. A killed worker gets another try."""
        probation = self._probation
        if probation is None or self._has_other_hosts():
            return False
        probation.failures += 1
        if is_task_error(failure) or failure.is_out_of_memory or probation.failures > 1:
            cause = first_sentences((failure.message or failure.cause).splitlines()[0], 1)
            probation.verdict = f"It failed: {cause}"
        return bool(probation.verdict)

    def undone(self, step: int) -> Prepared:
        """Return the plan from before the latest switch, with which the run continues at ``step``."""
        probation = self._probation
        assert probation is not None
        self._probation = None
        self._failures += 1
        before = probation.before
        name = probation.option.name
        earlier = {
            "layout": auto_of(before).name,
            "batches": "equal local batches",
            "stages": "the earlier stages",
        }
        self._layout_changes += probation.option.kind == "layout"
        samples = list(self._meter.samples)[-WINDOW:] if self._meter else []
        switch = Switch(
            step=step,
            to=earlier[probation.option.kind],
            reason=f"the switch to {name} is undone ({probation.verdict.removesuffix('.')})",
            step_s_before=typical(samples).step_s if samples else 0.0,
            predicted_step_s=probation.step_s_before,
        )
        return self._adopt(before, switch, failed={name: probation.verdict})

    def _adopt(
        self,
        choices: Choices,
        switch: Switch | None = None,
        fit: Fit | None = None,
        failed: dict[str, str] | None = None,
    ) -> Prepared:
        """Place the workers of ``choices``, and record the plan and the switch that leads to it."""
        earlier = self._prepared
        assert earlier is not None
        history = auto_of(self._choices)
        auto = replace(auto_of(choices), switches=history.switches, failed=history.failed | (failed or {}))
        if switch is not None:
            auto = replace(auto, switches=[*auto.switches, switch], step_s=switch.predicted_step_s)
        config = replace(choices.resolved.config, auto=auto)
        if not self._has_other_hosts():
            place_processes(config, self.session)

        resolved = dataclasses.replace(choices.resolved, config=config)
        choices = dataclasses.replace(choices, resolved=resolved, decision=None, others=self.others)
        prepared = plan(choices, shown={}, notes=[], warnings=[])
        prepared = dataclasses.replace(prepared, changes=earlier.changes, fit=fit)
        self._prepared = prepared
        if switch is None:
            return prepared

        self.log.folder.write_config(config)
        self.log.folder.write(PLAN, prepared.plan)
        self.log.emit("switched", **msgspec.to_builtins(switch), workers=config.workers)
        for text in prepared.warnings:
            if text not in earlier.warnings:
                self.log.emit("warning", text=text)
        return prepared


def can_switch(prepared: Prepared) -> bool:
    config = prepared.config
    if config.auto is None or prepared.choices is None or config.available_workers == 1:
        return False
    return config.restarts != 0 and config.cluster != "inprocess"


def why_restart_loses_state(prepared: Prepared) -> str:
    unsaved = prepared.facts.findings.unsaved
    return unsaved and f"a restart would lose state. {unsaved}"
