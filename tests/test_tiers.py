"""The pytest plugin that assigns tests to tiers and checks the budgets."""

import pytest
from tests.support.tiers import BUDGETS_S, MAX_UNRECORDED, check_budgets, rest_full, tier_of

EMPTY = {tier: [] for tier in BUDGETS_S}


@pytest.mark.parametrize(
    ("smoke_s", "unrecorded", "fits"),
    [([200, 80], 0, True), ([200, 81], 0, False), ([100, 100], 1, False), ([1], 25, True), ([1], 26, False)],
)
def test_budget_check(smoke_s, unrecorded, fits):
    assert MAX_UNRECORDED == 25
    durations = {f"case {k}": seconds for k, seconds in enumerate(smoke_s)} | {"deleted": 1e6}
    cases = [f"case {k}" for k in range(len(smoke_s) + unrecorded)]
    assert check_budgets(EMPTY | {"smoke": cases}, durations)[0] is fits


def test_a_tier_over_budget_lists_its_most_expensive_cases():
    durations = {f"case {k}": float(k) for k in range(30)}
    _, lines = check_budgets(EMPTY | {"unit": list(durations)}, durations)
    assert [line.split(" s  ")[1] for line in lines if " s  " in line] == [f"case {k}" for k in range(29, 19, -1)]


@pytest.mark.smoke
@pytest.mark.parametrize("tier", rest_full(["smoke", "full"]))
def test_the_most_specific_mark_wins(tier, request):
    assert tier_of(request.node) == tier
