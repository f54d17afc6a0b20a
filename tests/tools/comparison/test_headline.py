"""The labels and headlines of a comparison's reports."""

import json

import pytest
from tests.support.reports.comparisons import LOCAL, comparison, learning, printed, race, row

from weft.patterns.registry import PATTERNS
from weft.tools.comparison.advice import advise_by_throughput
from weft.tools.comparison.headline import headlines
from weft.tools.comparison.labels import PATTERN_NAMES, make_labels
from weft.tools.comparison.page import render

MISSES = None


@pytest.mark.parametrize(
    "expected",
    [
        {LOCAL: "Local SGD, int8", "allreduce:accumulate=2": "All-reduce, accumulate=2"},
        {"localsgd": "Local SGD", "localsgd:every=auto": "Local SGD, every=auto"},
        {"a.py:Mine": "a.py:Mine", "b.py:Mine": "b.py:Mine", "b.py:Other:k=1": "Other, k=1"},
    ],
)
def test_labels_are_short_and_distinct(expected):
    assert make_labels(expected, "machine") == expected | {"one process": "One machine"}


def test_every_pattern_has_a_name():
    assert PATTERN_NAMES.keys() == {*PATTERNS, "auto"}


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        ({LOCAL: 10, "allreduce": 25}, "Local SGD, int8 is 2.50x as fast as plain all-reduce."),
        ({LOCAL: 10, "allreduce": 11}, "Local SGD, int8 ties with plain all-reduce."),
        ({LOCAL: 10, "gossip": 11, "allreduce": 20}, "2.00x as fast as plain all-reduce. It ties with Gossip."),
        ({LOCAL: 10, "gossip": 10.5, "allreduce": 11}, "is not clearly faster than plain all-reduce."),
        ({LOCAL: 10, "allreduce": MISSES}, "plain all-reduce misses it."),
        ({LOCAL: 20, "allreduce": 10}, "Plain all-reduce is the fastest pattern."),
        ({LOCAL: 20, "gossip": 10}, "Gossip is the fastest pattern."),
        ({LOCAL: MISSES}, "No pattern reaches accuracy 0.9."),
    ],
)
def test_the_first_headline_compares_with_plain_all_reduce(seconds, expected):
    assert expected in headlines(race(seconds, 30))[0]


@pytest.mark.parametrize(
    ("alone_s", "place", "expected"),
    [
        (18, {}, "A second machine pays off: training is 1.80x as fast as with one."),
        (11, {}, "A second machine does not clearly pay off."),
        (MISSES, {}, "One machine misses the goal."),
        (5, {"asked_network": ""}, "A second process does not pay off."),
        (5, {"asked_network": "", "hosts": "a,b,c", "workers": 3}, "Using 3 machines does not pay off."),
        (5, {"asked_network": "", "hosts": "a:2,b:2", "workers": 4}, "Using 4 processes does not pay off."),
    ],
)
def test_the_second_headline_says_whether_distributing_pays(alone_s, place, expected):
    assert headlines(race({LOCAL: 10}, alone_s, **place))[1] == expected


def test_short_runs_do_not_confirm_a_speedup():
    found = race({LOCAL: 1}, 1.5)
    assert headlines(found)[1] == "A second machine may pay off, but its speedup of 1.50x is within the noise."


@pytest.mark.full
def test_a_page_without_a_goal_has_a_headline():
    rows = [row("allreduce", learning(1)), row("gossip", learning(1))]
    found = comparison(*rows, goal=None, advice=advise_by_throughput(rows))
    assert "Plain all-reduce ties with Gossip." in render(found)


@pytest.mark.full
def test_only_the_reports_have_labels():
    found = race({LOCAL: 10, "allreduce": 20}, 15)
    for report in (printed(found, verbose=True), render(found).partition('id="settings"')[0]):
        assert "Use Local SGD, int8: it" in report
        assert "every=3" in report
        assert not any(each.entry in report for each in found.all_rows)
    assert "Local SGD" not in json.dumps(found.as_json())
