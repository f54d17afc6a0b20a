"""The preflight's simulation tells where a schedule keeps its state."""

import pytest
import torch
from tests.support import schedules
from tests.support.schedules import Following, Scheduled

from weft.config import Sampling
from weft.engine.optimizers.epoch_schedule import scheduler_of
from weft.engine.preflight import schedule_state
from weft.engine.preflight.learning_rates import DryRun, RunLength, lr_at
from weft.task import Parameters

pytestmark = pytest.mark.full

PARAMS = Parameters({"weight": torch.nn.Parameter(torch.zeros(1))})


@pytest.fixture(autouse=True)
def without_timeout(monkeypatch):
    monkeypatch.setattr(schedule_state, "TIMEOUT_S", 60.0)


def length_of(steps):
    return RunLength(steps, Sampling(batch=24, epoch_steps=[9]))


def state_of(task, steps=40):
    task.size = 1.0
    scheduler = scheduler_of(task.schedule(task.optimizer(PARAMS), steps))
    return schedule_state.find_schedule_state(task, PARAMS, length_of(steps), scheduler)


STATES = {
    "saved": "cosine function of_progress callable_object function_per_epoch plateau of_transformers of_diffusers",
    "hidden": "closure chained_closure iterator global_variable sequential closure_per_epoch counting_epochs following",
    "in_task": "task_attribute class_attribute following_in_task",
    "unrepeatable": "random_factor",
}


@pytest.mark.parametrize(("kind", "state"), [(kind, state) for state in STATES for kind in STATES[state].split()])
def test_the_place_of_the_state(kind, state):
    task = Following(kind)
    assert state_of(task) == state
    assert schedules.FACTOR == Scheduled.shared_factor == 1.0


@pytest.mark.parametrize(("kind", "state"), [("cosine", "saved"), ("late_iterator", "saved_at_first")])
def test_only_torchs_own_code_is_trusted_beyond_the_simulation(kind, state):
    assert state_of(Scheduled(kind), steps=10**9) == state


def test_a_schedule_that_writes_a_file_is_not_simulated(tmp_path, monkeypatch):
    monkeypatch.setattr("weft.engine.preflight.later_steps.exempt_folders", lambda *folders: [])

    class Logging(Scheduled):
        def schedule(self, optimizer, total_steps):
            return torch.optim.lr_scheduler.LambdaLR(
                optimizer, lambda step: step and (tmp_path / "log").write_text("1")
            )

    assert state_of(Logging("")) == "untested"
    assert not (tmp_path / "log").exists()


def test_the_rate_of_a_resume_leaves_a_global_for_the_simulation():
    assert lr_at(DryRun(Scheduled("global_variable"), PARAMS, length_of(40)), 2) == pytest.approx(1e-3 * 0.81)
    assert schedules.FACTOR == 1.0
