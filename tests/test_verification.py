"""The policy for mismatches, and the findings that reach a result."""

import pytest

import weft
from weft.job.result import RunResult
from weft.verification import FATAL, Check, Findings, Verifier, describe_verified, is_due, short_reason


def test_comparisons_are_due_at_powers_of_two_and_then_at_a_fixed_rate():
    assert [count for count in range(1100) if is_due(count)] == [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 768, 1024]


@pytest.mark.parametrize("check", Check)
def test_a_mismatch_stops_the_run_or_is_reported_once(check):
    events = []
    verifier = Verifier(lambda kind, **values: events.append(values))
    if check in FATAL:
        with pytest.raises(weft.WeftError, match="It differs"):
            verifier.mismatch(check, "It differs.")
        return
    verifier.mismatch(check, "It differs.")
    verifier.mismatch(check, "It differs again.")
    assert events == [{"check": check.value, "outcome": "differed", "text": "It differs. (see docs/verification.md)"}]


def test_a_rollback_forgets_only_the_differences_that_it_undoes():
    findings = Findings()
    findings.add("witness_loss", "differed", 10, "early")
    findings.add("next_examples", "differed", 20, "late")
    findings.add("loader_batches", "repaired", 30, "stopped")
    findings.add("restored_weights", "checked", 20, "")
    findings.add("split_loss", "not_checked", 0, "too large")
    findings.rewind(20)
    assert findings.as_json() == {
        "checked": ["loader_batches", "restored_weights", "witness_loss"],
        "repaired": {"loader_batches": "stopped"},
        "differed": {"witness_loss": "early"},
        "not_checked": {"split_loss": "too large"},
    }
    assert describe_verified(findings.as_json()) == (
        "differed: witness loss · passed: restored weights · repaired: loader batches · "
        "not checked: split loss (too large)"
    )


@pytest.mark.parametrize(
    ("why", "words"),
    [
        ("The loss is random, so only a large error would show.", "the loss is random"),
        ("BatchNorm normalizes each part separately. The rest agrees.", "BatchNorm normalizes each part separately"),
        ("The losses agree, but no gradient was compared because the task changes it.", "the task changes it"),
        ("The check raised ValueError (Expected 2.5 rows).", "the check raised ValueError"),
        ("Weft could not inspect the batch.", "Weft could not inspect the batch"),
        ("", ""),
    ],
)
def test_a_check_that_could_not_decide_gives_a_short_reason(why, words):
    assert short_reason(why) == words


@pytest.mark.parametrize("metrics", [{"accuracy": 0.5}, {"verified": 0.5}])
def test_findings_are_stored_beside_the_metrics(metrics):
    result = RunResult(1.0, 1.0, metrics, 1, 1.0, 1.0, 0, 1, "run", whole_seconds=1.0, verified=Findings().as_json())
    assert result.as_json().items() >= metrics.items()
    assert RunResult.from_json(result.as_json()) == result
