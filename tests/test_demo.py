"""The conclusion of `make demo`. .ci/run runs the demo itself."""

import runpy
from pathlib import Path

import msgspec
import pytest
from tests.support.comparisons import row
from tests.tools.comparison.test_page import comparison, learning

from weft.report.measurement import Goal

describe_winner = runpy.run_path(str(Path(__file__).parents[1] / "examples" / "demo.py"))["describe_winner"]
GOAL = Goal(metric="loss", direction="min", value=1.0, asked=False)
WINNER = row("allreduce", learning(1.0))


@pytest.mark.parametrize("speedup", [0.8, 1.5])
def test_the_demo_reports_the_measured_speedup(speedup):
    found = comparison(WINNER, goal=GOAL, baseline=row("one process", learning(speedup)))
    text = describe_winner(found.as_json())
    assert text == f"Fastest: allreduce, final loss 0.100, {speedup:.2f}x as fast as one machine."


def test_the_demo_fails_if_a_pattern_does():
    failed = msgspec.structs.replace(row("localsgd"), failure="crashed")
    found = comparison(WINNER, failed, goal=GOAL, baseline=row("one process", learning(2.0)))
    with pytest.raises(SystemExit, match="localsgd did not finish"):
        describe_winner(found.as_json())
