"""The phase that times a training step."""

from __future__ import annotations

import time
from typing import Any, NamedTuple

from msgspec.structs import replace
from torch import nn

from weft.codecs.spec import AUTO
from weft.engine.checks.trial_pass import passes_for, trial_pass
from weft.engine.facts import Facts
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.step_cost import measure_step_cost
from weft.engine.preflight.trial_optimizer import TrialOptimizer
from weft.engine.preflight.tried_task import TriedTask
from weft.engine.step.step_timer import synchronized_time
from weft.task import Task

MAX_REPEATS = 3
REPEAT_S = 1.0


class Seconds(NamedTuple):
    step_s: float
    optimizer_s: float  # the optimizer's part of step_s


@passes_for("timing")
def add_timings(trial: TriedTask, stepper: TrialOptimizer, facts: Facts) -> Facts:
    """Add the timings that the run's plan depends on."""
    pattern = trial.pattern
    if pattern.capabilities.splits_model or pattern.resolver.needs_speed or pattern.common_options.compress == AUTO:
        seconds = step_seconds(trial.task, trial.model, trial.batch, stepper, trial.local_batch / trial.microbatch)
        facts = replace(facts, step_s=seconds.step_s, optimizer_s=seconds.optimizer_s)
    if trial.batches.data.first is None:  # the time to read a stream cannot be measured here
        step_cost = measure_step_cost(
            trial.task,
            trial.model,
            stepper,
            trial.batches.of_size,
            facts,
            trial.config,
            trial.num_local_batches,
            trial.microbatch,
        )
        facts = replace(facts, step_cost=step_cost)
    return facts


def step_seconds(task: Task, model: nn.Module, batch: Any, stepper: TrialOptimizer, microbatches: float) -> Seconds:
    """Time a few training steps and return the timings of the fastest. A warm-up step must have run already.

    ``batch`` is computed once per step, and its time is counted ``microbatches`` times.
    """
    abridgement = Abridgement.of(model)
    timings: list[Seconds] = []
    begin = time.perf_counter()
    while len(timings) < MAX_REPEATS and time.perf_counter() - begin < REPEAT_S:
        model.zero_grad()
        started = time.perf_counter()
        trial_pass(task, model, batch, backward=True, undo=False)
        computed = synchronized_time()
        stepper.step_again()
        gradient_s = abridgement.time_ratio * microbatches * (computed - started)
        optimizer_s = abridgement.trainable_ratio * (synchronized_time() - computed + stepper.parts_s)
        timings.append(Seconds(gradient_s + optimizer_s, optimizer_s))
    return min(timings)
