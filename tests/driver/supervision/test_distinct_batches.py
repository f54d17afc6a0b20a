"""The launcher's comparison of the workers' batches, and when they are reported."""

from __future__ import annotations

import random

import pytest

from weft.driver.supervision.distinct_batches import DistinctBatches
from weft.engine.facts import LoadingFacts
from weft.events import Event
from weft.verification import BatchSchedule, Verifier


def outcomes_of(parts, digest_of, advances_state=True):
    found = set()
    verifier = Verifier(lambda kind, outcome="halt", **values: found.add(outcome))
    batches = DistinctBatches(verifier, parts, parts, LoadingFacts(advances_state=advances_state))
    for count in range(12):
        for part in range(parts):
            values = {"part": part, "count": count, "digest": digest_of(part, count)}
            batches.on_event(Event(kind="batch", member=part, values=values))
    batches.finish()
    return found


@pytest.mark.parametrize("kinds", [3, 10])
def test_few_distinct_examples_raise_no_alarm_among_many_workers(kinds):
    generator = random.Random(0)
    assert outcomes_of(200, lambda part, count: generator.randrange(kinds)) == {"checked"}


@pytest.mark.parametrize(("advances_state", "expected"), [(True, "halt"), (False, "differed")])
def test_one_pair_that_becomes_identical_is_found(advances_state, expected):
    found = outcomes_of(200, lambda part, count: (17 if part == 150 and count > 2 else part, count), advances_state)
    assert found == {"checked", expected}


@pytest.mark.parametrize(("epoch", "expected"), [(0, "differed"), (1, "halt")])
def test_a_stream_that_seemed_endless_stops_the_run_once_it_has_ended(epoch, expected):
    found = []
    verifier = Verifier(lambda kind, outcome="halt", **values: found.append(outcome))
    batches = DistinctBatches(verifier, 2, 8, LoadingFacts(may_be_endless=True))
    for part in range(2):
        batches.on_event(Event(kind="batch", values={"part": part, "position": [epoch, 0], "sample": [str(part)]}))
    assert found == [expected]


@pytest.mark.parametrize(
    ("epoch_steps", "expected"),
    [(1, [1, 2, 3, 4, 8, 16, 32, 64, 96, 128]), (50, [1, 2, 4, 8, 16, 32, 51, 64, 101, 128])],
)
def test_new_epochs_are_compared_unless_they_are_very_short(epoch_steps, expected):
    schedule = BatchSchedule()
    assert [step + 1 for step in range(140) if schedule.advance(step // epoch_steps)] == expected
