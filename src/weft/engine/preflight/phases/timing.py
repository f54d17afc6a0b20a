"""The phase that times a training step, and separates its per-example cost from its fixed cost."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress

from weft.codecs.spec import AUTO
from weft.cost import StepCost
from weft.engine.checks.trial_pass import isolated, passes_for, trial_pass
from weft.engine.facts import Facts
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.few_examples import FEW
from weft.engine.preflight.step_cost import fitted, is_light, needs_step_cost
from weft.engine.preflight.trial_optimizer import TrialOptimizer
from weft.engine.preflight.tried_task import TriedTask
from weft.engine.step.step_timer import synchronized_time

GROWTH = 4  # from one timed batch size to the next
MIN_RISE = 1.5  # from the shortest step to the longest. Noise could explain less.
BUDGET_S = 0.5  # for a step that could be extrapolated, and for all steps if any is repeated
MAX_REPEATS = 3
SPEED_BUDGET_S = 1.0  # after which the comparison of the hosts repeats no further pass
SPEED_REPEATS = 5


@passes_for("speed")
def add_first_pass(trial: TriedTask, facts: Facts) -> Facts:
    """Time the passes of the trial step again. All hosts do this with the same batch, and noise only slows it."""
    seconds: list[float] = []
    with suppress(Exception):  # the hosts then count as equal
        while len(seconds) < SPEED_REPEATS and sum(seconds) < SPEED_BUDGET_S:
            with isolated(trial.model, attributes=trial.step.changed_attributes):
                begin = synchronized_time()
                trial_pass(trial.task, trial.model, trial.first_batch, backward=True, undo=False)
                seconds.append(synchronized_time() - begin)
    return facts.with_profile(first_pass_s=Abridgement.of(trial.model).time_ratio * min(seconds, default=0.0))


@passes_for("timing")
def add_timings(trial: TriedTask, stepper: TrialOptimizer, facts: Facts) -> Facts:
    """Add the timings that the run's plan depends on."""
    pattern = trial.pattern
    needs_time = (
        pattern.capabilities.splits_model or pattern.resolver.needs_speed or pattern.common_options.compress == AUTO
    )
    needs_time |= trial.config.auto is not None
    is_stream = trial.batches.data.first is not None  # the time to read it cannot be measured here
    needs_cost = not is_stream and needs_step_cost(facts, trial.config, trial.num_local_batches)
    if not (needs_time or needs_cost):
        return facts

    # A small model is also timed on the global batch, because its time does not scale with its examples.
    sizes = [trial.microbatch]
    if needs_cost and is_light(facts, trial.num_local_batches):
        sizes += [min(size, facts.data.train_examples or size) for size in (trial.local_batch, trial.config.batch)]
    timer = StepTimer(trial, stepper, is_required=needs_time)
    timer.measure(sizes)

    if needs_time:
        cost = timer.cost({size: seconds for size, seconds in timer.passes.items() if size <= trial.microbatch})
        gradient_s = cost.fixed_s + trial.microbatch * cost.example_s
        step_s = gradient_s * trial.local_batch / trial.microbatch + cost.optimizer_s
        facts = facts.with_profile(
            step_s=step_s, optimizer_s=cost.optimizer_s, loading_s=timer.loading_s(trial.local_batch)
        )
    if needs_cost and timer.rejected.isdisjoint(sizes):
        facts = facts.with_profile(step_cost=timer.cost(timer.with_loading))
    return facts


class StepTimer:
    """Times training steps on batches of growing size. A warm-up step must have run already.

    Attributes:
        is_required: Whether to raise the error of a step on a micro-batch.
        passes: The seconds of the forward and backward passes, by batch size.
        with_loading: The same, with the time to load the batch.
        updates: Those of the optimizer's steps.
        rejected: The batch sizes with which a step has failed.
    """

    def __init__(self, trial: TriedTask, stepper: TrialOptimizer, is_required: bool) -> None:
        self.trial = trial
        self.is_required = is_required
        self.stepper = stepper
        self.abridgement = Abridgement.of(trial.model)
        self.passes = defaultdict[int, list[float]](list)
        self.with_loading = defaultdict[int, list[float]](list)
        self.updates: list[float] = []
        self.rejected = set[int]()

    def measure(self, sizes: list[int]) -> None:
        """Work up from a few examples to the ``sizes``, and stop as soon as the rest can be extrapolated."""
        smaller = []
        size = FEW
        while 2 * size <= min(sizes) and not self.trial.is_compiled:
            smaller.append(size)
            size *= GROWTH
        begin = synchronized_time()
        for size in sorted({*smaller, *sizes}):
            if self._can_extrapolate(size):
                break
            self._step(size)
        for size in [*self.passes][-2:] * (MAX_REPEATS - 1):
            if synchronized_time() - begin + min(self.passes[size]) < BUDGET_S:
                self._step(size)

    def _can_extrapolate(self, size: int) -> bool:
        """Return True if a step of this size would be slow, and the timed ones show the cost of an example."""
        if not self.passes:
            return False
        largest = max(self.passes)
        seconds = min(self.passes[largest])
        return seconds * size / largest > BUDGET_S and seconds > MIN_RISE * min(self.passes[min(self.passes)])

    def cost(self, seconds: dict[int, list[float]]) -> StepCost:
        """Fit the full model's cost to the two largest batch sizes. Noise only makes a step slower."""
        fastest = {size: self.abridgement.time_ratio * min(seconds[size]) for size in sorted(seconds)[-2:]}
        return fitted(fastest, self.abridgement.trainable_ratio * min(self.updates))

    def loading_s(self, examples: int) -> float:
        size = max(self.passes)
        seconds = (whole - passes for whole, passes in zip(self.with_loading[size], self.passes[size], strict=True))
        return min(seconds) * examples / size

    def _step(self, size: int) -> None:
        trial = self.trial
        trial.model.zero_grad()
        try:
            begin = synchronized_time()
            batch = trial.batches.of_size(size)
            loaded = synchronized_time()
            trial_pass(trial.task, trial.model, batch, backward=True, undo=False)
            computed = synchronized_time()
            self.stepper.step_again()
        except Exception:
            if size == trial.microbatch and self.is_required:
                raise
            self.rejected.add(size)  # the task need not accept batch sizes that the run never produces
            return
        self.updates.append(synchronized_time() - computed + self.stepper.parts_s)
        self.passes[size].append(computed - loaded)
        self.with_loading[size].append(computed - begin)
