"""A restore continues a schedule whose state is outside its ``state_dict``, or stops the run."""

import pytest
from tests.support.reference import distance, train_reference
from tests.support.schedules import (
    Following,
    Overriding,
    Scheduled,
    approx_rate,
    forget_shared_factors,
    plain_rates,
    trained_rates,
)
from tests.support.tiers import allow_warnings

import weft
from weft.errors import LostState, MemberFailed
from weft.finished_run.difference import final_parameters
from weft.testing import kill, raise_error

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("strict_warnings"), allow_warnings("saves almost no memory")]

CHECK = "restored_schedule"
JOB = {"dtype": "float64", "batch": 24, "seed": 3, "workers": 2}
THREADS = JOB | {"cluster": "inprocess", "workers": 1}


def interrupted(folder, task, steps=24, saved=20):
    with pytest.raises(MemberFailed):
        weft.run(task, steps=steps, run_dir=folder, save_every=saved, faults=[raise_error(0, saved + 2)], **THREADS)
    assert [int(path.name[5:]) for path in folder.glob("checkpoints/step-*")] == [saved]


@pytest.mark.parametrize(
    "kind", ["closure", "chained_closure", "iterator", "sequential", "closure_per_epoch", "task_attribute"]
)
def test_a_resume_has_the_rates_of_a_plain_loop(tmp_path, kind):
    interrupted(tmp_path, Scheduled(kind))
    result = weft.resume(tmp_path, task=Scheduled(kind))
    assert CHECK in result.verified["checked"]
    assert trained_rates(tmp_path)[24] == approx_rate(plain_rates(Scheduled(kind), 24)[-1])


def test_a_resume_repeats_the_steps_that_the_preflight_has_not_simulated(tmp_path):
    interrupted(tmp_path, Scheduled("late_iterator"), steps=512, saved=510)
    weft.resume(tmp_path, task=Scheduled("late_iterator"))
    assert trained_rates(tmp_path)[512] == approx_rate(plain_rates(Scheduled("late_iterator"), 512)[-1])


def test_the_repeated_steps_see_their_progress_also_after_an_extension(tmp_path):
    weft.run(Scheduled("counting_epochs"), steps=20, run_dir=tmp_path, **THREADS)
    with pytest.raises(MemberFailed):
        weft.resume(tmp_path, task=Scheduled("counting_epochs"), steps=30, save_every=28, faults=[raise_error(0, 30)])
    weft.resume(tmp_path, task=Scheduled("counting_epochs"))
    assert trained_rates(tmp_path)[30] == approx_rate(1e-3 * 0.5**4)  # the fourth epoch has begun


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("pattern", "kind"),
    [
        ("allreduce", "global_variable"),
        ("allreduce", "class_attribute"),
        ("sharded", "closure"),
        ("pipeline", "iterator"),
    ],
)
def test_a_killed_run_equals_a_plain_loop(tmp_path, pattern, kind):
    weft.run(Scheduled(kind), pattern, steps=8, run_dir=tmp_path, save_every=4, faults=[kill(0, 6)], restarts=1, **JOB)
    expected = train_reference(Scheduled(kind), steps=8, batch=24, run_seed=3)
    forget_shared_factors()
    assert distance(final_parameters(tmp_path), expected) <= 1e-9


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    "pattern",
    [weft.ParameterServer(), weft.Federated(clients=4, rounds=8), weft.LocalSGD(every=2), weft.Gossip()],
    ids=lambda pattern: pattern.name,
)
def test_each_pattern_continues_the_schedule(tmp_path, pattern):
    length = {} if pattern.name == "federated" else {"steps": 8}
    faults = [raise_error(0, 6)]
    with pytest.raises(MemberFailed):
        weft.run(Scheduled("closure"), pattern, run_dir=tmp_path, save_every=4, faults=faults, **JOB, **length)
    assert CHECK in weft.resume(tmp_path, task=Scheduled("closure")).verified["checked"]
    assert trained_rates(tmp_path)[8] == approx_rate(plain_rates(Scheduled("closure"), 8)[-1])


@pytest.mark.multiprocess
def test_a_schedule_that_follows_training_stops_a_restart(tmp_path):
    with pytest.raises(LostState, match=r"(?s)LambdaLR of Following\.schedule.*0\.001 instead of 0\.0004096.*callable"):
        weft.run(
            Following("following"), steps=8, run_dir=tmp_path, save_every=4, faults=[kill(0, 6)], restarts=1, **JOB
        )
    assert len(list((tmp_path / "checkpoints").glob("step*"))) == 1


def test_a_schedule_may_follow_training_with_the_tasks_attributes(tmp_path):
    interrupted(tmp_path, Following("following_in_task"))
    weft.resume(tmp_path, task=Following("following_in_task"))
    assert trained_rates(tmp_path)[24] == approx_rate(plain_rates(Following("following_in_task"), 24)[-1])


@pytest.mark.parametrize(
    ("task", "kind", "changes", "outcome"),
    [
        (Scheduled, "function", {}, None),
        (Scheduled, "random_factor", {}, "not_checked"),
        (Overriding, "closure", {}, "checked"),
        (Overriding, "chained_closure", {}, "not_checked"),
        (Following, "following", {"steps": 26}, None),
    ],
)
def test_no_false_stop(tmp_path, task, kind, changes, outcome):
    interrupted(tmp_path, task(kind))
    verified = weft.resume(tmp_path, task=task(kind), **changes).verified
    assert [key for key in verified if CHECK in verified[key]] == ([outcome] if outcome else [])
