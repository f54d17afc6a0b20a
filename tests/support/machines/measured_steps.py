"""Gives a run with ``--pattern auto`` made-up measurements of its steps. Use it inside ``pretended_machines``."""

import shutil
from collections import Counter
from contextlib import ExitStack, contextmanager
from unittest import mock

from msgspec.structs import replace
from tests.support.machines import lockstep_worker

from weft.driver.planning.auto.prospects import Conditions, auto_of, busy_seconds, training_s, under
from weft.driver.planning.auto.switch_policy import Proposal
from weft.driver.supervision import attempt, pace_meter, switcher
from weft.driver.supervision.switcher import Switcher

ENDLESS_S = 1e12


@contextmanager
def in_lockstep(measure=lambda switcher, ticks: {}):
    """Hold the workers after each step until the launcher has judged it. ``measure`` returns other values for it."""
    begin_attempt, on_event = Switcher.begin_attempt, Switcher.on_event
    reports = Counter()

    def begin(self, prepared):
        answers = lockstep_worker.answers_of(self.log.folder.path)
        shutil.rmtree(answers, ignore_errors=True)
        answers.mkdir()
        reports.clear()
        begin_attempt(self, prepared)

    def judge(self, event):
        if event.kind != "ticks":
            return on_event(self, event)
        was_requested = self._is_requested
        if "inputs" in event.values:
            on_event(self, replace(event, values=event.values | measure(self, event)))
            del event.values["inputs"]
        reports[event.step] += 1
        answer = lockstep_worker.answers_of(self.log.folder.path) / str(event.step)
        if self._is_requested and not was_requested:
            answer.with_suffix(".switch").touch()
        if reports[event.step] == self._prepared.config.workers:
            answer.touch()
        return False

    with ExitStack() as patches:
        for target, name, value in [
            (attempt, "WORK", lockstep_worker.ENTRY),
            (Switcher, "begin_attempt", begin),
            (Switcher, "on_event", judge),
            (pace_meter, "MIN_SAMPLE_S", 0.0),
            (switcher, "PLANNING_SHARE", float("inf")),
        ]:
            patches.enter_context(mock.patch.object(target, name, value))
        yield


def measured_steps(conditions_at, slowdown_of=lambda layout, step: 1.0):
    """Report the steps that Weft's own predictions give for other machines.

    Args:
        conditions_at: Maps a step to the ``Conditions`` of the workers, or to their speeds alone.
        slowdown_of: Maps the name of a layout and a step to a factor for which no prediction accounts.
    """

    def measure(self, ticks):
        choices = self._choices
        workers = choices.resolved.config.workers
        conditions = conditions_at(ticks.step)
        speeds, rate = conditions if isinstance(conditions, Conditions) else (conditions, 0.0)
        busy_s = busy_seconds(choices, [ticks.values["inputs"][0]] * workers)[ticks.member]
        compute_s = busy_s / speeds[ticks.member]
        step_s = training_s(under(choices, Conditions(speeds[:workers], rate)))
        step_s *= slowdown_of(auto_of(choices).name, ticks.step)
        return {"compute_s": compute_s, "wait_s": max(0.0, step_s - compute_s), "exchange_s": 0.0, "data_s": 0.0}

    return in_lockstep(measure)


@contextmanager
def forced_switch(step, is_wanted=lambda option: option.kind == "layout", speeds=None):
    """Propose the options that ``is_wanted`` accepts after ``step``, whether they pay or not.

    Yields:
        A list that receives the proposed options.
    """
    proposed = []
    latest = [0]

    def note_step(self, ticks):
        latest[0] = ticks.step
        return {}

    def decide(samples, outlook, predict):
        if latest[0] != step - 1 or proposed:  # the workers see the request during the next step
            return None
        workers = len(outlook.speeds)
        pace = samples[-1]._replace(step_s=outlook.step_s, compute_s=0.0, speeds=(speeds or outlook.speeds)[:workers])
        proposed.extend(filter(is_wanted, predict(pace).options))
        return Proposal(pace._replace(step_s=ENDLESS_S), list(proposed)) if proposed else None

    with in_lockstep(note_step), mock.patch.object(switcher, "decide", decide):
        yield proposed
