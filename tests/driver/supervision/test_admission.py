"""The comparison that admits hosts and joiners."""

import pytest
from tests.support.facts import changed, make_facts

from weft.driver.supervision.admission import Noise, compare, noise_between
from weft.engine.facts import DatasetFact, LoadingFacts, ParamFact
from weft.utils.run_origin import Sample
from weft.utils.run_record import CodeVersion, RunRecord

RUN = make_facts(
    params=[ParamFact("weight", (2,), "float32", 8, True, False)],
    buffers=[],
    train_examples=100,
    test_examples=10,
    activation_bytes=0,
    sums={},
    notes={},
    device="cpu",
    samples=[Sample("a")],
    validation_sets={"news": DatasetFact(10, [Sample("b")])},
    first_loss=1.0,
    record=RunRecord(code=CodeVersion(file="task.py", source_hash="old")),
)
EDITED = {"record": RunRecord(code=CodeVersion(file="task.py", source_hash="new"))}
OTHER_LOSS = {"first_loss": 2.0}
OTHER_VALIDATION = {"validation_sets": {"news": DatasetFact(10, [Sample("c")])}}


@pytest.mark.parametrize(
    ("changes", "error", "warning"),
    [
        ({}, "", ""),
        ({"train_examples": 99}, "training set is 99 instead of 100", ""),
        ({"samples": [Sample("c")]}, "different examples in the training set", ""),
        ({"samples": [Sample()]}, "", ""),  # an augmented example
        (OTHER_VALIDATION, "different examples in the validation set news", ""),
        ({"validation_sets": {"news": DatasetFact(9, [])}}, "validation set news is 9 instead of 10", ""),
        ({"validation_sets": {"web": DatasetFact(10, [])}}, "news is missing; data() returns a validation set web", ""),
        ({"params": []}, "different model, in weight", ""),
        (OTHER_LOSS, "computes a loss of 2", ""),
        (OTHER_LOSS | EDITED, "other code than the run, in task.py", ""),
        (EDITED, "", "other code than the run, in task.py"),
        (OTHER_LOSS | {"processor": "H100"}, "", "another processor (H100)"),
        (OTHER_LOSS | {"loss_examples": 3}, "", ""),
        ({"first_loss": 1.0005}, "", ""),
    ],
)
def test_a_difference_is_named(changes, error, warning):
    verdict = compare("b", RUN, changed(RUN, **changes), Noise(rounding=1e-3))
    assert (bool(verdict.error), bool(verdict.warning)) == (bool(error), bool(warning))
    assert error in str(verdict.error)
    assert warning in verdict.warning


def test_what_is_random_on_one_machine_may_differ_on_another():
    for changes in (OTHER_LOSS, OTHER_VALIDATION, {"samples": [Sample("c")]}):
        other = changed(RUN, **changes)
        assert compare("b", RUN, other, noise_between(RUN, other)).error is None
    live = changed(RUN, loading=LoadingFacts(is_unrepeatable=True))
    assert compare("b", live, changed(live, samples=[Sample("c")], first_loss=2.0), Noise()).error is None


def test_only_a_joiner_may_build_other_initial_weights():
    other = changed(RUN, first_loss=2.0, initial_values={"weight": "other"})
    assert compare("b", RUN, other, Noise()).error
    assert compare("b", RUN, other, Noise(), is_joiner=True).why_unchecked
