"""Only computing counts toward a worker's speed, and only training toward a step."""

import pytest

from weft.driver.supervision.pace_meter import PaceMeter
from weft.events import Event

EXAMPLES = 10


def sample_of(*workers):
    """Return the sample of two workers that need a second for their examples, after a first step that is far off."""
    meter = PaceMeter([1.0, 1.0], lambda sizes: [size / EXAMPLES for size in sizes])
    for step, reports in enumerate([[{"compute_s": 9.0}] * 2, workers], 1):
        for member, report in enumerate(reports):
            values = {"first": step, "last": step, "compute_s": 1.0, "wait_s": 0.0, "exchange_s": 0.0, "data_s": 0.0}
            values |= report
            examples = values.pop("examples", EXAMPLES)
            meter.add(Event(kind="ticks", member=member, values=values), examples, examples * values.pop("length", 1))
    (sample,) = meter.samples
    return sample.step_s, sample.speeds


@pytest.mark.parametrize(
    ("workers", "step_s", "speeds"),
    [
        pytest.param([{"wait_s": 1.0}, {"compute_s": 2.0}], 2.0, [1, 0.5], id="slow host"),
        pytest.param([{"exchange_s": 2.0}, {"exchange_s": 2.0}], 3.0, [1, 1], id="slow link"),
        pytest.param([{}, {"wait_s": 5.0}], 1.0, [1, 1], id="validation or save"),
        pytest.param([{"wait_s": 3.0}, {"data_s": 3.0}], 1.0, [1, 1], id="slow loading"),
        pytest.param([{"examples": 5, "compute_s": 0.5, "wait_s": 0.5}, {}], 1.0, [1, 1], id="smaller batch"),
    ],
)
def test_a_sample_separates_the_causes_of_a_long_step(workers, step_s, speeds):
    assert sample_of(*workers) == (pytest.approx(step_s), pytest.approx(speeds))


@pytest.mark.parametrize("power", [0, 1, 2])
def test_longer_examples_are_not_a_slower_host(power):
    step_s, speeds = sample_of({"length": 1, "wait_s": 3.0**power - 1}, {"length": 3, "compute_s": 3.0**power})
    assert speeds == pytest.approx([1 / step_s] * 2)  # so neither a host nor the link explains the step


def test_short_steps_are_averaged():
    meter = PaceMeter([1.0], lambda sizes: [0.125])
    values = {"first": 1, "last": 1, "compute_s": 0.125, "wait_s": 0.0, "exchange_s": 0.0, "data_s": 0.0}
    added = [meter.add(Event(kind="ticks", member=0, values=values), 1, 1) for _ in range(5)]
    assert added == [False] * 4 + [True]
    assert meter.samples[0].steps == 4
