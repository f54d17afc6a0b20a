"""The conclusions of `make demo`. .ci/run runs the demo itself."""

import runpy
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from tests.support.reports.comparisons import LOCAL, comparison, learning, race, row

from weft.events import Event

demo = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[1] / "examples" / "demo.py")))


@pytest.mark.parametrize(("alone_s", "answer"), [(8, "does not pay off"), (15, "pays off: training is 1.50x")])
def test_the_demo_reports_the_measured_speedup(alone_s, answer):
    text = demo.describe_comparison(race({LOCAL: 10, "allreduce": 20}, alone_s))
    assert "Local SGD, int8 is 2.00x as fast as plain all-reduce." in text
    assert f"A second machine {answer}" in text
    assert "\n  One machine " in text


def test_the_demo_fails_if_a_pattern_does():
    failed = msgspec.structs.replace(row("localsgd"), failure="crashed")
    with pytest.raises(SystemExit, match="localsgd did not finish: crashed"):
        demo.describe_comparison(comparison(row("allreduce", learning(1.0)), failed))


def test_the_demo_claims_only_the_recovery_that_happened():
    faults = [{"member": 1, "step": 9, "detect_s": 0.5, "recover_s": 1.0}]
    assert "1.5 s later" in demo.describe_recovery({"faults": faults, "difference": 0.0})
    assert "bit-equal" not in demo.describe_recovery({"faults": faults, "difference": 1e-7})
    assert "-o accumulate=4" in demo.describe_fitting({"steps": 2, "fitted": {"pattern_options": {"accumulate": 4}}})
    assert "changed nothing" in demo.describe_fitting({"steps": 2})


def steps(first, last, seconds):
    times = {"compute_s": seconds, "exchange_s": 0, "wait_s": 0, "data_s": 0}
    return [Event(kind="ticks", member=0, values={"first": k, "last": k, **times}) for k in range(first, last + 1)]


def test_the_demo_reports_the_measured_steps_around_a_switch():
    balance = Event(kind="balance", values={"shares": [820, 204]})
    events = [*steps(1, 10, 0.1), *steps(11, 20, 0.4), balance, *steps(21, 60, 0.2)]
    assert demo.describe_adapting([{"step": 20, "to": "balanced batches"}], events).splitlines() == [
        "A step took 100 ms before the slowdown, and then 400 ms.",
        "After step 20, the run switched to balanced batches.",
        "The workers ended with 820 and 204 examples of each batch.",
        "From then on, a step took 200 ms.",
    ]


def test_the_demo_claims_no_switch_that_did_not_happen():
    text = demo.describe_adapting([], [*steps(1, 10, 0.1), *steps(11, 60, 0.4)])
    assert "and then 400 ms" in text
    assert "kept its plan" in text
    assert "switched" not in text
