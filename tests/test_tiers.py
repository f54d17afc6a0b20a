"""The pytest plugin that assigns tests to tiers and checks the budgets."""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.changes import WHOLE_RUNS, changed_files, nearby_tests
from tests.support.tiers import BUDGETS_S, MAX_UNRECORDED, cheapest, check_budgets, rest_full, tier_of

ROOT = Path(__file__).parents[1]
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
        ("src/weft/patterns/allreduce/a.py", ["patterns/allreduce", "laws/data_parallel"]),
        ("src/weft/patterns/no_mirror/a.py", ["patterns"]),
        ("src/weft/plan.py", ["patterns/test_a.py"]),
        ("src/weft/events.py", ["test_b.py"]),
        ("src/weft/version.py", []),
        ("tests/support/helper.py", ["test_b.py"]),
        ("tests/patterns/conftest.py", ["patterns"]),
        ("tests/test_b.py", ["test_b.py"]),
    ],
)
def test_a_change_selects_the_tests_near_it(changed, expected, tmp_path):
    (tmp_path / "tests/patterns/allreduce").mkdir(parents=True)
    (tmp_path / "tests/patterns/test_a.py").write_text("from weft.plan import Plan")
    (tmp_path / "tests/test_b.py").write_text("import tests.support.helper\nfrom weft import events")
    assert nearby_tests(Path(changed), tmp_path) == {Path("tests", path) for path in expected}


def test_some_change_selects_each_folder_of_whole_runs():
    folders = {str(path.parent.relative_to(ROOT / "tests")) for path in ROOT.glob("tests/laws/*/test_*.py")}
    assert folders <= set(WHOLE_RUNS)
    for folder, parts in WHOLE_RUNS.items():
        assert (ROOT / "tests" / folder).is_dir()
        assert [part for part in parts if not (ROOT / "src/weft" / part).exists()] == []


@pytest.mark.ci
def test_changes_include_untracked_files(tmp_path):
    def git(*arguments):
        author = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
        subprocess.run(["git", *author, *arguments], cwd=tmp_path, check=True, capture_output=True, timeout=60)

    (tmp_path / "tests/comm").mkdir(parents=True)
    for name in "test_same.py", "test_edited.py":
        (tmp_path / "tests/comm" / name).touch()
    git("init")
    git("add", ".")
    git("commit", "--no-gpg-sign", "-m", "Add two tests")
    for name in "test_edited.py", "test_new.py", "notes.txt":
        (tmp_path / "tests/comm" / name).write_text("pass")
    assert changed_files("HEAD", tmp_path) == [Path("tests/comm/test_edited.py"), Path("tests/comm/test_new.py")]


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
