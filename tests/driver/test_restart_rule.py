"""The rule for a run that has a restarted job's identity and command, row by row."""

import pytest
from msgspec.structs import replace

from weft.driver.restart_rule import Outcome, decide
from weft.driver.run_content import WEIGHTS, without_random_parts
from weft.utils.run_origin import Launch, Origin, ProcessEnvironment, RunContent, Sample, TaskInstance
from weft.utils.run_record import CodeVersion, RunRecord

DATA = "the training set"


def origin(job_id="a", options="{}", code="1", folder="/project", lr=0.1, example=1.0, instance=None, **content):
    content = {"values": {"optimizer.lr": lr}, "samples": {DATA: [Sample("x", example, example)]}} | content
    return Origin(
        begun_by=Launch(rendezvous="456", job_id=job_id),
        command={"task options": options} | ({"arguments": "[]"} if instance else {}),
        task_instance=instance and TaskInstance(options=instance),
        surroundings=ProcessEnvironment(folder=folder),
        record=RunRecord(code=CodeVersion(source_hash=code)),
        content=RunContent(**content),
    )


FOREIGN = [
    (origin(job_id="b"), "another WEFT_JOB_ID (b)"),
    (origin(options="{'lr': 1}"), "other task options ({'lr': 1})"),
    (origin(code="2", folder="/other"), "other code in another working directory (/other)"),
]


@pytest.mark.parametrize("is_finished", [False, True])
@pytest.mark.parametrize(("other", "reason"), FOREIGN)
def test_another_jobs_run_is_left_alone_unless_it_is_a_bucket(other, reason, is_finished):
    assert decide(origin(), other, is_finished) == (Outcome.FOREIGN, reason)
    assert decide(origin(), other, is_finished, is_bucket=True).outcome == Outcome.MATCHES


def test_an_instance_with_other_options_is_another_trial():
    own = origin(instance={"lr": 0.3})
    assert decide(own, origin(instance={"lr": 0.1}), False) == (Outcome.FOREIGN, "other task options (lr 0.1 -> 0.3)")
    older = replace(own, task_instance=None, content=None, record=RunRecord(task_options={"lr": 0.1}))
    assert decide(own, older, True).outcome == Outcome.FOREIGN


@pytest.mark.parametrize("is_finished", [False, True])
@pytest.mark.parametrize(
    "other",
    [
        origin(),
        origin(job_id=""),
        origin(code="2"),
        origin(folder="/other"),
        origin(example=1 + 1e-7),
        origin(values={"optimizer.lr": 0.1, "optimizer.removed_by_an_upgrade": 1}),
        replace(origin(), begun_by=Launch(rendezvous="456", job_id="a", batch_job="the previous one of a chain")),
    ],
)
def test_a_run_with_the_same_content_is_used(other, is_finished):
    assert decide(origin(), other, is_finished).outcome == Outcome.MATCHES


@pytest.mark.parametrize(("is_finished", "outcome"), [(True, Outcome.OUTDATED), (False, Outcome.CHANGED)])
@pytest.mark.parametrize(
    ("other", "reason"),
    [
        (origin(lr=0.2), "optimizer.lr 0.2 -> 0.1"),
        (origin(example=2.0), DATA),  # without ``Origin.data``, as from a live source
        (origin(lr=0.2, example=2.0, unknown={DATA: "it is random"}), "optimizer.lr 0.2 -> 0.1"),
    ],
)
def test_a_run_with_other_content_is_continued_but_never_returned(other, reason, is_finished, outcome):
    assert decide(origin(), other, is_finished) == (outcome, reason)
    assert decide(origin(), other, is_finished, is_bucket=True) == (outcome, reason)


@pytest.mark.parametrize("is_finished", [False, True])
@pytest.mark.parametrize(
    ("own", "other", "words"),
    [
        (origin(), replace(origin(), content=None), "an earlier version"),
        (origin(samples={}, unknown={"the data": "it is private"}), origin(), "the data (it is private)"),
        (
            replace(origin(), content=without_random_parts(origin(example=2.0).content, origin().content)),
            origin(),
            DATA,
        ),
        (
            origin(instance={"lr": 1}, samples={WEIGHTS: [Sample("a")]}),
            origin(instance={"lr": 1}, samples={WEIGHTS: [Sample("b")]}),
            WEIGHTS,
        ),
    ],
)
def test_what_cannot_be_compared_is_named(own, other, words, is_finished):
    outcome, reason = decide(own, other, is_finished)
    assert outcome == Outcome.UNCOMPARED
    assert words in reason


def with_data(other, *samples, version="1", **fields):
    data = RunContent(samples={DATA: list(samples)}, libraries={"reader": version})
    return replace(other, content=data, data=data, **fields)


ONE, TWO, RANDOM = Sample("1"), Sample("2"), Sample()


@pytest.mark.parametrize(
    ("other", "outcome"),
    [
        (with_data(origin(), ONE, RANDOM, ONE), Outcome.MATCHES),
        (with_data(origin(), TWO, RANDOM, ONE), Outcome.OTHER_DATA),
        (with_data(origin(), TWO, ONE, RANDOM), Outcome.CHANGED),  # random flips
        (with_data(origin(), TWO, RANDOM, ONE, version="0"), Outcome.CHANGED),
        (with_data(origin(), TWO, RANDOM, ONE, revisions=[["task.fold"]]), Outcome.CHANGED),
    ],
)
def test_an_unfinished_run_with_other_data_is_never_continued(other, outcome):
    own = with_data(origin(), ONE, RANDOM, ONE)
    assert decide(own, other, False).outcome == outcome
    assert decide(own, other, False, is_bucket=True).outcome == outcome


def test_a_match_is_preferred():
    others = [origin(lr=0.2), replace(origin(), content=None), origin()]
    assert sorted(others, key=lambda other: decide(origin(), other, False).outcome) == others[::-1]
