"""The decision to stop a trial that is far behind."""

import contextlib
import math

import msgspec
import pytest
from tests.support.comparisons import evaluation, row, trial

import weft
from weft.comparison.results import Goal
from weft.comparison.table import time_to_goal
from weft.comparison.time_limit import TimeLimit, time_limit_s
from weft.driver import Interrupts
from weft.errors import ConfigError, Interrupted
from weft.events import Event

GOAL = Goal(metric="loss", direction="min", value=1.0, asked=True)
REACHED = row("reached", trial(evaluation(1, loss=0.9), evaluation(4, loss=0.5)))
MISSED = row("missed", trial(evaluation(2, loss=3.0)))
STOPPED = row("stopped", msgspec.structs.replace(MISSED.trials[0], stopped=True))


@pytest.mark.parametrize(
    ("rows", "factor", "expected_s"),
    [([REACHED, MISSED, STOPPED], 3, 12), ([MISSED], 3, math.inf), ([REACHED], None, math.inf)],
)
def test_limit_follows_the_fastest_trial_that_reached_the_goal(rows, factor, expected_s):
    assert time_limit_s(rows, GOAL, factor) == expected_s


@pytest.mark.parametrize("ctrl_c", [0, 1])
def test_limit_counts_one_workers_time_and_keeps_the_users_interrupt(ctrl_c):
    interrupts = Interrupts()

    def train():
        with TimeLimit(2.5, interrupts, lambda part: None, []) as limit:
            limit.on_event(Event(kind="eval"))
            for step, member in enumerate((0, 1, 0, 1, 0)):
                assert not interrupts.count
                limit.on_event(Event(kind="ticks", role="worker", member=member, values={"last": step, "compute_s": 1}))
            assert interrupts.count == 1
            interrupts.count += ctrl_c
            raise Interrupted("stopped")

    with pytest.raises(Interrupted) if ctrl_c else contextlib.nullcontext():
        train()
    assert interrupts.count == ctrl_c


def test_a_stopped_row_shows_a_lower_bound():
    assert [time_to_goal(each, GOAL) for each in (STOPPED, MISSED)] == ["> 2 s", "not reached"]


@pytest.mark.parametrize(
    "settings", [{"max_slowdown": 1}, {"max_slowdown": math.nan}, {"max_slowdown": 2, "seconds": 5}]
)
def test_a_limit_that_cannot_apply_is_rejected(settings):
    with pytest.raises(ConfigError, match="max_slowdown"):
        weft.compare("digits", **settings)
