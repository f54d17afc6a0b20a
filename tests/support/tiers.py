"""Test tiers and their time budgets: a pytest plugin. CONTRIBUTING.md describes the tiers."""

from __future__ import annotations

import json
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import nullcontext
from itertools import accumulate
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
from tests.support.changes import changed_files, nearby_tests

#: The number of slices of the full tier, of which CI runs one. The Makefile and .ci/run read this line.
SLICES = 19
SLICE_S = 800
#: The most that the recorded durations of each tier may add up to.
BUDGETS_S = {"unit": 160, "smoke": 200, "ci": 1400, "full": SLICE_S * SLICES}
TIERS = (*BUDGETS_S, "soak")
#: The tiers of `make test`, in which an unexpected warning is an error.
QUICK_TIERS = ("unit", "smoke")
#: A few new cases may lack a recorded duration, so that adding one test does not require recording.
MAX_UNRECORDED = 25

COLLECTED = pytest.StashKey[int]()


def rest_full(values: Iterable[Any], keep: int = 1) -> list[Any]:
    """Leave the first ``keep`` parameter sets in the test's own tier, and put the others in the full tier."""
    return _mark_rest(values, keep, pytest.mark.full)


def rest_soak(values: Iterable[Any], keep: int = 1) -> list[Any]:
    """Leave the first ``keep`` parameter sets in the test's own tier, and put the others in the soak tier."""
    return _mark_rest(values, keep, pytest.mark.soak)


def _mark_rest(values: Iterable[Any], keep: int, mark: pytest.MarkDecorator) -> list[Any]:
    return [
        value if k < keep else pytest.param(*(value if isinstance(value, tuple) else (value,)), marks=mark)
        for k, value in enumerate(values)
    ]


def allow_warnings(*regexes: str) -> pytest.MarkDecorator:
    """Return a mark that allows each ``UserWarning`` that contains one of these regexes, which must have no colon."""
    return pytest.mark.filterwarnings(*(f"ignore:.*{regex}:UserWarning" for regex in regexes))


def tier_of(item: pytest.Item) -> str:
    """Return the tier of the most specific mark: that of a parameter set, then of a function, then of a module."""
    for node in reversed(item.listchain()):
        for mark in reversed(node.own_markers):  # pytest appends the marks of parameter sets to those of the function
            if mark.name in TIERS:
                return mark.name
    return "full" if item.get_closest_marker("multiprocess") else "unit"


def check_budgets(cases: Mapping[str, Sequence[str]], durations: Mapping[str, float]) -> tuple[bool, list[str]]:
    """Return whether every tier fits its budget, and the lines of a report. ``cases`` has the node ids per tier."""
    fits, lines, unrecorded = True, [], []
    for tier, budget_s in BUDGETS_S.items():
        recorded = {case: durations[case] for case in cases[tier] if case in durations}
        unrecorded += [case for case in cases[tier] if case not in durations]
        total_s = fmean(recorded.values() or [0.0]) * len(cases[tier])  # unrecorded cases count as average ones
        lines.append(f"{tier:<6}{len(cases[tier]):>5} cases {total_s:>5.0f} of {budget_s} s")
        if total_s > budget_s:
            fits = False
            lines.append(f"The {tier} tier is over budget. Make tests cheaper, or move them. The most expensive are:")
            lines += [f"{recorded[case]:>8.1f} s  {case}" for case in sorted(recorded, key=recorded.get)[:-11:-1]]
    if len(unrecorded) > MAX_UNRECORDED:
        fits = False
        lines.append(f"{len(unrecorded)} cases have no recorded duration, for example {unrecorded[0]}.")
        lines.append("Run `make durations` and commit tests/durations.json.")
    return fits, lines


def cheapest(cases: Iterable[str], durations: Mapping[str, float], budget_s: float) -> set[str]:
    """Return as many cases as fit the budget. New cases have no duration yet, and come first."""
    ordered = sorted(cases, key=lambda case: durations.get(case, 0.0))
    totals = accumulate(durations.get(case, 0.0) for case in ordered)
    return {case for case, total_s in zip(ordered, totals) if total_s <= budget_s}


def affected(items: Iterable[pytest.Item], config: pytest.Config) -> set[pytest.Item]:
    """Return one slice's worth of the cases near the files that differ from the commit ``--changed-since``."""
    root = config.rootpath
    changed = changed_files(config.option.changed_since, root)
    near = {root / tests for path in changed for tests in nearby_tests(path, root)}
    by_id = {item.nodeid: item for item in items if item.path in near or item.path.parent in near}
    return {by_id[case] for case in cheapest(by_id, recorded_durations(config), SLICE_S)}


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("tiers")
    group.addoption(
        "--tier",
        help=f"comma-separated tiers to run, of {', '.join(TIERS)} (default: unit,smoke; with paths, all but soak)",
    )
    group.addoption("--unrecorded", action="store_true", help="run only the cases without a recorded duration")
    group.addoption("--check-budgets", action="store_true", help="check the recorded durations and run no tests")
    group.addoption("--changed-since", metavar="COMMIT", help="run only the cases near the files that have changed")
    group.addoption("--fail-on-skip", action="store_true", help="report every skipped case as a failure")


def pytest_configure(config: pytest.Config) -> None:
    for tier in TIERS:
        config.addinivalue_line("markers", f"{tier}: belongs to the {tier} tier (see CONTRIBUTING.md)")
    if unknown := set(selected_tiers(config)) - set(TIERS):
        raise pytest.UsageError(f"Unknown tier {unknown.pop()!r}. Choose from {', '.join(TIERS)}.")


def selected_tiers(config: pytest.Config) -> Sequence[str]:
    if config.option.tier:
        return config.option.tier.split(",")
    return tuple(BUDGETS_S) if config.args_source is pytest.Config.ArgsSource.ARGS else QUICK_TIERS


def recorded_durations(config: pytest.Config) -> dict[str, float]:
    return json.loads(Path(config.option.durations_path).read_text())


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.check_budgets:
        cases = {tier: [item.nodeid for item in items if tier_of(item) == tier] for tier in BUDGETS_S}
        fits, lines = check_budgets(cases, recorded_durations(config))
        config.get_terminal_writer().line("\n".join(lines))
        pytest.exit("all tiers fit their budgets" if fits else "the budget check failed", returncode=int(not fits))
    config.stash[COLLECTED] = len(items)
    tiers, skip = selected_tiers(config), recorded_durations(config) if config.option.unrecorded else {}
    selected = {item for item in items if tier_of(item) in tiers and item.nodeid not in skip}
    if config.option.changed_since:
        selected = affected([item for item in items if item in selected], config)
    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]
    for item in items:
        if tier_of(item) in QUICK_TIERS:  # a test's own filters come later, so they take precedence
            item.add_marker(pytest.mark.filterwarnings("error::UserWarning"), append=False)


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    mark = pyfuncitem.get_closest_marker("warns")
    with pytest.warns(UserWarning, match=mark.args[0]) if mark else nullcontext():
        return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if item.config.option.fail_on_skip and report.skipped and not hasattr(report, "wasxfail"):
        _, _, reason = report.longrepr
        report.outcome = "failed"
        report.longrepr = f"{reason}\n--fail-on-skip requires this case to run. Provide what it needs."
    return report


def pytest_sessionfinish(session: pytest.Session) -> None:
    config = session.config
    if hasattr(config, "workeroutput"):  # only xdist's workers collect, so they report the count to the controller
        config.workeroutput["collected"] = config.stash.get(COLLECTED, 0)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    if collected := getattr(node, "workeroutput", {}).get("collected"):
        node.config.stash[COLLECTED] = collected


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if COLLECTED not in config.stash:
        return
    selected = terminalreporter._session.testscollected
    part = f", slice {config.option.group} of {config.option.splits}" if config.option.splits else ""
    terminalreporter.line(
        f"Tiers {','.join(selected_tiers(config))}{part}: "
        f"{selected} cases selected, {config.stash[COLLECTED] - selected} left out."
    )
    if config.option.changed_since:
        for path in changed_files(config.option.changed_since, config.rootpath):
            if not nearby_tests(path, config.rootpath):
                terminalreporter.line(f"No tests are near {path}. Choose some with `make test-full TESTS=...`.")
