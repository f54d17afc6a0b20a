"""The pure function that decides whether a run switches."""

import random

import pytest

from weft.driver.planning.auto.switch_policy import (
    WINDOW,
    Option,
    Outlook,
    Prospects,
    Sample,
    decide,
    has_turned_out_slower,
)

OUTLOOK = Outlook(step_s=1.0, speeds=[1.0, 1.0], steps_left=1000)
NORMAL = Sample(1.0, 1.0, [1.0, 1.0])
SLOW = Sample(3.0, 3.0, [1.0, 1 / 3])
BATCHES = Option("batches", "batches", step_s=1.5, cost_s=5.0)
LAYOUT = Option("layout", "layout", step_s=1.4, cost_s=10.0)


def choice(samples, options=(BATCHES,), **changes):
    proposal = decide(samples, OUTLOOK._replace(**changes), lambda pace: Prospects(pace.step_s, options))
    return proposal and proposal.options[0].name


def test_noise_on_equal_hosts_changes_nothing_in_1000_histories():
    """Even a free switch that halves the step is on offer, so only the test for a lasting difference can decline it."""
    for seed in range(1000):
        generator = random.Random(seed)
        workers = generator.choice([2, 3, 4, 8])
        step_s = 10 ** generator.uniform(-0.3, 1.5)
        outlook = Outlook(step_s, [1.0] * workers, steps_left=10**6)
        tempting = Prospects(step_s, [Option("other", "stages", step_s / 2, cost_s=0.0)])
        samples = []
        for _ in range(40):
            times = [generator.uniform(0.85, 1.15) for _ in range(workers)]
            samples.append(Sample(step_s * max(times), step_s * max(times), [1 / each for each in times]))
            assert decide(samples, outlook, lambda pace, tempting=tempting: tempting) is None, seed


def test_a_slow_host_is_found_despite_that_noise():
    for seed in range(100):
        generator = random.Random(seed)
        times = [(generator.uniform(0.85, 1.15), 3 * generator.uniform(0.85, 1.15)) for _ in range(WINDOW)]
        proposal = decide(
            [Sample(slow, slow, [1 / fast, 1 / slow]) for fast, slow in times],
            OUTLOOK,
            lambda pace: Prospects(pace.step_s, [BATCHES]),
        )
        assert proposal.pace.speeds == pytest.approx([1, 1 / 3], rel=0.15)


@pytest.mark.parametrize(
    ("samples", "expected"),
    [
        ([SLOW] * 7, None),
        ([NORMAL] * 20 + [SLOW] * 6, None),
        ([NORMAL] * 20 + [SLOW] * 7, "batches"),
        ([SLOW, SLOW, SLOW, NORMAL] * 10, None),
        ([SLOW] * 20 + [NORMAL] * 2, None),
        ([Sample(3.0, 1.0, [1.0, 1.0])] * 8, "batches"),  # the link
    ],
)
def test_only_a_lasting_difference_counts(samples, expected):
    assert choice(samples) == expected


def test_a_recovered_host_counts_although_the_step_is_as_planned():
    samples = [Sample(2.0, 2.0, [1.0, 1.0])] * 20
    assert choice(samples, step_s=2.0, speeds=[1.0, 1 / 3]) == "batches"
    assert choice(samples, step_s=2.0) is None


@pytest.mark.parametrize(
    ("options", "changes", "expected"),
    [
        ([BATCHES], {"steps_left": 10}, "batches"),
        ([BATCHES], {"steps_left": 9}, None),  # which save 13.5 s, for a cost of 5 s
        ([BATCHES._replace(step_s=2.8, cost_s=0.1)], {}, None),
        ([BATCHES._replace(cost_s=13.0)], {}, None),  # eight steps have lost only 12 s
        ([LAYOUT, BATCHES], {}, "batches"),
        ([LAYOUT._replace(step_s=1.2), BATCHES], {}, "layout"),
        ([LAYOUT], {"layout_changes": 1}, "layout"),
        ([LAYOUT], {"layout_changes": 2}, None),
        ([BATCHES], {"layout_changes": 2}, "batches"),
        ([LAYOUT, BATCHES], {"failed": ["batches"]}, "layout"),
    ],
)
def test_a_switch_must_pay_and_be_allowed(options, changes, expected):
    assert choice([SLOW] * WINDOW, options, **changes) == expected


def test_no_switch_competes_with_what_the_balancer_will_reach_alone():
    assert decide([SLOW] * 20, OUTLOOK, lambda pace: Prospects(1.5, [LAYOUT])) is None


def test_a_switch_is_slower_only_if_that_lasts():
    assert has_turned_out_slower([SLOW] * 7, step_s_before=2.0)
    assert not has_turned_out_slower([SLOW, SLOW, NORMAL] * 5, step_s_before=2.0)
