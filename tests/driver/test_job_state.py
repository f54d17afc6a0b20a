"""Which of the runs on a job's hosts it continues."""

from types import SimpleNamespace

import pytest
import torch
from tests.support.recipes import Recipe

from weft.clusters.agents.stored_runs import StoredRun
from weft.driver.job_state import FoundRun, newer_checkpoints, without_superseded
from weft.driver.request import make_config
from weft.driver.restarted_jobs import RepeatedCommand
from weft.driver.run_finder import RunFinder
from weft.utils.run_origin import Launch, Origin

LAUNCH = Launch(rendezvous="job")


def job_of(task, cluster="torchrun", run_dir="run"):
    config = make_config(task, "allreduce", "local", {}, {}, None, 1, partition="shuffle")
    return RepeatedCommand(config, run_dir, "name", LAUNCH, {"cluster": cluster})


def stored(step, is_finished=False):
    return StoredRun(
        path="run",
        origin=Origin(begun_by=LAUNCH, command={"cluster": "torchrun"}, id="id"),
        checkpoints=[f"step-{step:08d}"],
        is_copy=not is_finished,
        is_finished=is_finished,
        is_active=False,
    )


def test_a_finished_run_does_not_replace_its_extension():
    runs = without_superseded([stored(20, is_finished=True), stored(15), stored(52)])
    found = [FoundRun("host", run, ask=None) for run in runs]
    for own_step, expected in [(0, [52, 20]), (20, [52, 20]), (30, [52]), (52, [])]:
        assert [each.run.step for each, _ in newer_checkpoints(found, own_step)] == expected


def test_a_job_on_other_machines_names_its_copy(tmp_path, monkeypatch):
    events = []
    job = job_of("digits", cluster="local", run_dir=tmp_path / "run")
    finder = RunFinder(job, session=None, observer=SimpleNamespace(on_event=events.append))
    monkeypatch.setattr(finder, "_runs_on_hosts", lambda: [FoundRun("host", stored(5), ask=None)])
    assert not list(finder.open_folder().checkpoints.iterdir())
    assert "has step 5" in events[0].values["text"]


class Opaque:
    def __init__(self, value):
        self.value = value


@pytest.mark.parametrize("make", [lambda lr: SimpleNamespace(lr=lr), Opaque, lambda lr: torch.full([3], lr)])
def test_an_instance_is_identified_by_all_of_its_attributes(make):
    def describe(lr):
        task = Recipe()
        task.settings = make(lr)
        return job_of(task).task_instance

    assert describe(0.1) == describe(0.1) != describe(0.2)


def test_equal_instances_may_have_different_pickles():
    def job(numbers):
        task = Recipe()
        task.classes = set(numbers)
        return job_of(task)

    first, second = job([0, 8]), job([8, 0])
    assert first.config.task.pickled != second.config.task.pickled
    assert first.task_instance == second.task_instance
