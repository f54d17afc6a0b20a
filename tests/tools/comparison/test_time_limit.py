"""The decision to stop a trial that is far behind."""

import contextlib
import math

import msgspec
import pytest
from tests.support.reports.comparisons import evaluation, row, trial

import weft
from weft.clusters.interrupts import Interrupts
from weft.errors import ConfigError, Interrupted
from weft.events import Event
from weft.report.measurement import Goal
from weft.tools.comparison.advice import advise
from weft.tools.comparison.table import time_to_goal
from weft.tools.comparison.time_limit import TimeLimit, is_far_behind

GOAL = Goal(metric="loss", direction="min", value=1.0, asked=True)
REACHED = row("reached", trial(evaluation(1, loss=0.9), evaluation(4, loss=0.5)))
MISSED = row("missed", trial(evaluation(2, loss=3.0)))
STOPPED = row("stopped", msgspec.structs.replace(MISSED.trials[0], seconds=2.5, stopped=True))


@pytest.mark.parametrize(
    ("curve", "rows", "expected"),
    [
        ({13: 2.0}, [REACHED, MISSED, STOPPED], True),
        ({11: 2.0}, [REACHED, MISSED, STOPPED], False),
        ({2: 0.9, 13: 0.5}, [REACHED], True),
        ({0.5: 0.9, 13: 0.5}, [REACHED], False),
        ({99: 2.0}, [MISSED], False),
    ],
    ids=["over the limit", "within it", "reached the goal later", "reached it first", "no reference"],
)
def test_only_a_trial_that_lost_is_far_behind(curve, rows, expected):
    running = trial(*(evaluation(seconds, loss=loss) for seconds, loss in curve.items()))
    assert is_far_behind(msgspec.structs.replace(running, seconds=100), rows, GOAL, 3) == expected


def test_a_pattern_that_learns_nothing_sets_no_limit():
    flat = row("flat", trial(evaluation(1, loss=1.0), evaluation(2, loss=1.0)))
    default_goal = msgspec.structs.replace(GOAL, asked=False)
    assert not is_far_behind(trial(evaluation(99, loss=2.0)), [flat], default_goal, 3)


@pytest.mark.parametrize("ctrl_c", [0, 1])
def test_limit_stops_at_an_evaluation_and_keeps_the_users_interrupt(ctrl_c):
    interrupts = Interrupts()

    def train():
        with TimeLimit(lambda so_far: so_far.seconds > 2.5, interrupts, lambda part: None, []) as limit:
            for step in (1, 2, 3):
                limit.on_event(Event(kind="eval", step=step - 1))
                values = {"first": step, "last": step, "compute_s": 1, "bytes_sent": 0}
                for member in (0, 1):
                    limit.on_event(Event(kind="ticks", role="worker", member=member, values=values))
            assert not interrupts.count
            limit.on_event(Event(kind="eval", step=3))
            assert interrupts.count == 1
            interrupts.count += ctrl_c
            raise Interrupted("stopped")

    with pytest.raises(Interrupted) if ctrl_c else contextlib.nullcontext():
        train()
    assert interrupts.count == ctrl_c


def test_a_stopped_row_shows_a_lower_bound():
    assert [time_to_goal(each, GOAL) for each in (STOPPED, MISSED)] == ["> 2 s", "not reached"]


@pytest.mark.parametrize(("winner_s", "has_caveat"), [(1, False), (3, True)])
def test_advice_names_a_pattern_that_was_stopped_too_early(winner_s, has_caveat):
    advice = advise([row("winner", trial(evaluation(winner_s, loss=1.0))), STOPPED], GOAL)
    assert ("stopped might be faster" in advice.text) == has_caveat


@pytest.mark.parametrize(
    "settings",
    [
        {"max_slowdown": 1},
        {"max_slowdown": math.nan},
        {"max_slowdown": 2, "seconds": 5},
        {"max_slowdown": 2, "patterns": "ps"},
    ],
)
def test_a_limit_that_cannot_apply_is_rejected(settings):
    with pytest.raises(ConfigError, match="max_slowdown"):
        weft.compare("digits", **settings)
