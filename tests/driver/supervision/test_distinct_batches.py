"""The launcher's comparison of the workers' batches, and when they are reported."""

from __future__ import annotations

import random

import pytest

from weft.driver.supervision.distinct_batches import DistinctBatches
from weft.events import Event
from weft.verification import BatchSchedule, Verifier


def outcomes_of(parts, digest_of):
    found = set()
    batches = DistinctBatches(Verifier(lambda kind, outcome, **values: found.add(outcome)), parts, batch=parts)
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


def test_one_pair_that_becomes_identical_is_found():
    assert "differed" in outcomes_of(200, lambda part, count: (17 if part == 150 and count > 2 else part, count))


@pytest.mark.parametrize(
    ("epoch_steps", "expected"),
    [(1, [1, 2, 3, 4, 8, 16, 32, 64, 96, 128]), (50, [1, 2, 4, 8, 16, 32, 51, 64, 101, 128])],
)
def test_new_epochs_are_compared_unless_they_are_very_short(epoch_steps, expected):
    schedule = BatchSchedule()
    assert [step + 1 for step in range(140) if schedule.advance(step // epoch_steps)] == expected
