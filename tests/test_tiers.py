"""The pytest plugin that assigns tests to tiers and checks the budgets."""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.tiers import BUDGETS_S, MAX_UNRECORDED, cheapest, check_budgets, rest_full, tier_of
from tests.support.tiers import tests_near as near

EMPTY = {tier: [] for tier in BUDGETS_S}


@pytest.mark.parametrize(
    ("smoke_s", "unrecorded", "fits"),
    [([120, 80], 0, True), ([120, 81], 0, False), ([80, 80], 1, False), ([1], 25, True), ([1], 26, False)],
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


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("src/weft/patterns/gossip/peer.py", ["tests/patterns/gossip", "tests/laws/gossip"]),
        ("src/weft/comm/torch_distributed/sums.py", ["tests/comm"]),
        ("tests/comm/test_tls.py", ["tests/comm/test_tls.py"]),
        ("src/weft/version.py", []),
        ("docs/index.md", []),
    ],
)
def test_a_change_selects_the_tests_near_it(changed, expected):
    root = Path(__file__).parents[1]
    assert near([changed], root) == {root / path for path in expected}


def test_a_large_change_gets_its_new_and_its_cheapest_cases():
    durations = {"slow": 9.0, "quick": 1.0, "medium": 3.0}
    assert cheapest([*durations, "new"], durations, budget_s=10) == {"new", "quick", "medium"}


@pytest.mark.smoke
@pytest.mark.parametrize("tier", rest_full(["smoke", "full"]))
def test_the_most_specific_mark_wins(tier, request):
    assert tier_of(request.node) == tier


SKIPPED = """
import pytest

@pytest.mark.skipif(True, reason="no compiler")
def test_marked(): ...

def test_optional_package():
    pytest.importorskip("a_missing_package")

@pytest.mark.xfail
def test_expected_failure():
    assert False
"""


@pytest.mark.ci
@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("options", "status", "summary"),
    [([], 0, "2 skipped, 1 xfailed"), (["--fail-on-skip"], 1, "1 failed, 1 xfailed, 1 error")],
    ids=["default", "fail-on-skip"],
)
def test_skipped_cases_fail_on_request(tmp_path, monkeypatch, options, status, summary):
    (tmp_path / "test_skipped.py").write_text(SKIPPED)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.tiers", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == status
    assert summary in done.stdout
