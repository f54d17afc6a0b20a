"""Which of the runs on a job's hosts it continues."""

from types import SimpleNamespace

from tests.support.recipes import Recipe

from weft.clusters.agents.stored_runs import StoredRun
from weft.driver.job_state import FoundRun, newer_checkpoints, runs_of_job
from weft.driver.request import make_config
from weft.driver.restarted_jobs import RepeatedCommand
from weft.utils.run_origin import Launch, Origin

LAUNCH = Launch(rendezvous="job")


def job_of(task, cluster="torchrun"):
    config = make_config(task, "allreduce", "local", {}, {}, None, 1, partition="shuffle")
    return RepeatedCommand(config, "run", "name", LAUNCH, {"cluster": cluster})


def stored(step, is_finished=False):
    run = StoredRun(
        path="run",
        origin=Origin(begun_by=LAUNCH, command={"cluster": "torchrun"}, id="id"),
        checkpoints=[f"step-{step:08d}"],
        is_copy=not is_finished,
        is_finished=is_finished,
        is_active=False,
    )
    return FoundRun("host", run, ask=None)


def test_a_finished_run_does_not_replace_its_extension():
    runs = runs_of_job([stored(20, is_finished=True), stored(15), stored(52)], job_of("digits"), print)
    for own_step, expected in [(0, [52, 20]), (20, [52, 20]), (30, [52]), (52, [])]:
        assert [each.step for each, _ in newer_checkpoints(runs, own_step)] == expected


def test_a_job_on_other_machines_names_its_copy():
    warnings = []
    assert not runs_of_job([stored(5)], job_of("digits", cluster="local"), warnings.append)
    assert "has step 5" in warnings[0]


def test_an_instance_is_identified_by_all_of_its_attributes():
    def digest(lr):
        task = Recipe()
        task.settings = SimpleNamespace(lr=lr)
        return job_of(task).instance

    assert digest(0.1) == digest(0.1) != digest(0.2)
