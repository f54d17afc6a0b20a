"""Finds out where a task's schedule keeps its state, which decides how a restore gets that state back."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor, nn

from weft.engine.attributes.digests import Digests
from weft.engine.facts import ScheduleState
from weft.engine.inspection.rng_state import cpu_rng_state, preserve_cpu_rng
from weft.engine.optimizers.epoch_schedule import schedulers_in
from weft.engine.optimizers.schedule_steps import position_of
from weft.engine.preflight.later_steps import blocking_side_effects
from weft.engine.preflight.learning_rates import DryRun, RunLength
from weft.engine.state.schedule_trial import Course, Moment, ScheduleTrial, runs_users_code
from weft.engine.state.task_hooks import digest_of
from weft.task import Parameters, Task
from weft.task_support.members import find_hook

MAX_STEPS = 500
NOISY_STEPS = 100
TIMEOUT_S = 0.5  # a custom scheduler may be slow


def find_schedule_state(task: Task, params: Parameters, length: RunLength, scheduler: Any) -> ScheduleState:
    """Simulate the task's schedule. ``scheduler`` is the one that the preflight has built, or None."""
    if not runs_users_code(scheduler):
        return "saved"
    try:
        with blocking_side_effects(), preserve_cpu_rng():
            return simulate(DryRun(task, params, length))
    except Exception:
        return "untested"


def simulate(run: DryRun) -> ScheduleState:
    trial = ScheduleTrial(run.task, run.optimizer, run.scheduler, run.start, run.length.steps, keeps_attributes=False)
    needed = (run.count if run.has_known_steps else run.length.steps) - 1  # no update uses the last step's rate
    indices = range(1, min(needed, MAX_STEPS) + 1)
    steady = [Moment(position_of(index, run.length.sampling, run.is_per_epoch)) for index in indices]

    with trial.new_scheduler() as scheduler:
        course = trial.follow(scheduler, steady, TIMEOUT_S)
    if not trial.is_restored(course):
        return locate_state(run, trial, steady, course)
    if course.has_failed:
        return "untested"

    # A schedule that follows the loss may keep its state as long as the loss is constant.
    if numbers := {name: value for name, value in run.start.attributes.items() if is_real_number(value)}:
        noisy = [with_noise(moment, numbers) for moment in steady[:NOISY_STEPS]]
        with trial.new_scheduler() as scheduler:
            noisy_course = trial.follow(scheduler, noisy, TIMEOUT_S)
        if not trial.is_restored(noisy_course):
            return locate_state(run, trial, noisy, noisy_course)
    return "saved" if len(course.steps) >= needed else "saved_at_first"


def is_real_number(value: Any) -> bool:
    return isinstance(value, float) or (type(value) is Tensor and not value.dim() and value.is_floating_point())


def with_noise(moment: Moment, numbers: Mapping[str, Any]) -> Moment:
    factor = random.Random(sum(moment.position)).uniform(0.5, 1.5)
    return moment._replace(inputs={name: value * factor for name, value in numbers.items()})


def locate_state(run: DryRun, trial: ScheduleTrial, moments: Sequence[Moment], course: Course) -> ScheduleState:
    """Repeat a ``course`` that the scheduler's state does not restore, to see what else it depends on."""
    generators = cpu_rng_state()
    with trial.new_scheduler() as scheduler:
        vars(run.task).update(moments[0].inputs)
        before = state_of(run, scheduler)
        repeated = trial.follow(scheduler, moments[: len(course.steps)])
        vars(run.task).update(moments[0].inputs)
        has_changed_task = state_of(run, scheduler) != before
    if repeated.rates != course.rates or cpu_rng_state() != generators:
        return "unrepeatable"
    return "in_task" if has_changed_task else "hidden"


def state_of(run: DryRun, scheduler: Any) -> tuple[dict[str, str], str]:
    """Return digests of the task's attributes and of its declared state."""
    skipped = [run.optimizer, *schedulers_in(scheduler)]
    state_dict: Any = find_hook(run.task, "state_dict")
    return Digests({"self": run.task}, nn.Module(), skipped, ()).by_path, digest_of(state_dict and state_dict())
