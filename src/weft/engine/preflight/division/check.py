"""Checks that a batch's loss and gradient are the means of those of its parts, with the given weights.

Workers, micro-batches and clients all rely on this. A correct task costs three small passes. Only after a difference
does the check rule out random numbers and rounding, and then look for the cause. ``whole_batch.py`` then compares the
losses at the real size.
"""

from __future__ import annotations

import math
import statistics
import warnings
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import chain, takewhile

from weft.engine.checks.divided_loss import halving_sizes
from weft.engine.feed.host_counts import has_own_count
from weft.engine.model.parameters import hooked_parameter
from weft.engine.model.precision import full_precision, without_compilation
from weft.engine.model.rounding import rounding_allowance, rounding_tolerance
from weft.engine.model.running_buffers import has_batch_norm
from weft.engine.preflight.division import causes
from weft.engine.preflight.division.examples import Division, ExamplePool
from weft.engine.preflight.division.passes import Comparison, Passes, WithoutNoise, difference, norm
from weft.engine.preflight.division.whole_batch import WholeBatchCheck
from weft.engine.preflight.later_steps import at_later_step
from weft.engine.preflight.outcome import (
    PASSED,
    RANDOM_COLLATE,
    RANDOM_LOSS,
    TOO_FEW_EXAMPLES,
    Cause,
    Failed,
    Inconclusive,
    Outcome,
    Partial,
    agrees,
    attempt,
    lacks_memory,
    shows_comparison,
    shows_wrong_weights,
    worst_outcome,
)
from weft.engine.preflight.step_cost import LIGHT_BYTES
from weft.engine.preflight.tried_task import TriedTask
from weft.engine.side_effects import preserve_model_state
from weft.engine.step_options import is_division_fitted, validation_batch_size
from weft.engine.tolerances import base_tolerance
from weft.machine.resource_limits import memory_left
from weft.task_support.progress import read_fields
from weft.utils.run_origin import LossWeighting

MAX_EXAMPLES = 8  # in a batch
MIN_EXAMPLES = 4  # in a batch that is likely to expose a mistake
ROUNDING = base_tolerance("preflight", "float32")
MAX_AMPLIFICATION = 1000  # of a rounding error by a deep model
NEGLIGIBLE = 1e-5  # a smaller loss may be only the rounding error of terms that cancel, as a policy's advantages do
TOLERANCE = 2e-4  # relative to the difference between the parts
CONCENTRATION = 5  # how many times larger a router's relative error must be than that of the other parameters
REPEATS = 8  # of a comparison that uses random numbers, which may have an effect only now and then
GROSS = 0.05  # the smallest relative error to look for in a random loss
PEAK_ACTIVATIONS = 1.5  # the memory of a backward pass with its temporaries, relative to the saved activations
ZERO_LOSS = Inconclusive("the loss of a small batch is zero")
NOT_FINITE = Inconclusive("the loss of a small batch is not finite")
NO_ROOM = "two examples need more memory than one micro-batch"
#: The t-statistic that counts as an error, by the number of samples. Noise exceeds each with a probability of 2e-5.
CRITICAL_T = {8: 10.0, 16: 6.2, 32: 5.0}


class DivisionCheck:
    """Compares a few batches with their parts.

    Args:
        weighting: Gives the parts their weights.
        limit: The most examples that the run trains on at once.
        chooses_sizes: Whether Weft may choose other sizes for the parts of a batch.
        whole_size: The size of a real batch whose loss is compared too, or 0.

    Attributes:
        has_agreed: Whether ``run`` has found equal losses, even if it could not compare everything else.
    """

    def __init__(
        self,
        trial: TriedTask,
        pool: ExamplePool,
        weighting: LossWeighting,
        limit: int,
        chooses_sizes: bool,
        whole_size: int,
    ) -> None:
        self.has_fixed_parts = bool(trial.batches.data.sampled) and not (
            chooses_sizes or pool.lengths or pool.is_sliced
        )
        self.trial = trial
        self.pool = pool
        self.passes = Passes(trial, pool, weighting)
        self.whole = WholeBatchCheck(self.passes, whole_size, limit)
        self.limit = MAX_EXAMPLES if pool.tokens else limit  # the pool counts the tokens
        self.size = max(2, min(self.limit, MAX_EXAMPLES))
        self.is_light = MAX_EXAMPLES * trial.step.activation_bytes / trial.microbatch <= LIGHT_BYTES
        self.has_agreed = False
        self.why_no_gradient = ""
        if trial.step.side_effects.writes_parameter or hooked_parameter(trial.model):
            self.why_no_gradient = "the task changes a parameter or its gradient"
        elif self.limit == 1 and not (self.is_light or is_division_fitted(trial.config) or is_pair_safe(trial)):
            self.why_no_gradient = NO_ROOM

    def run(self) -> Outcome:
        trial = self.trial
        if len(self.pool.candidates) < 2:
            return Inconclusive("no two examples fit into micro_tokens") if self.pool.tokens else TOO_FEW_EXAMPLES
        quiet = warnings.catch_warnings(action="ignore")  # about batch sizes and hooks that the run does not have
        with full_precision(), without_compilation(), preserve_model_state(trial.model), quiet:
            for _ in self._ever_smaller():
                outcome = worst_outcome(self._outcomes_by_step())
                if not lacks_memory(outcome):
                    break
        if lacks_memory(outcome):
            return Inconclusive("the forward pass of two examples does not fit in memory")
        if not agrees(outcome):
            return outcome

        # The comparisons agree, but they may have left something out.
        self.has_agreed = True
        if has_batch_norm(trial.model) and trial.global_batch.batch_norm != "global":
            return Inconclusive("BatchNorm normalizes each part of a batch separately. The rest of the loss agrees")
        if self.why_no_gradient:
            kind = Partial if self.why_no_gradient == NO_ROOM else Inconclusive
            reason = f"the losses agree, but the gradients were not compared because {self.why_no_gradient}"
            outcome = worst_outcome([outcome, kind(reason)])
        run_cuts_rows = is_division_fitted(trial.config) and not (
            trial.pattern.workload.forms_own_batches or trial.is_grouped
        )
        if self.pool.is_sliced and not run_cuts_rows:
            outcome = worst_outcome([outcome, Partial(RANDOM_COLLATE.reason)])
        return outcome

    def _ever_smaller(self) -> Iterator[None]:
        """Yield with the full check, and then after each change that makes it need less memory."""
        yield
        self.pool.keep_smallest()
        self.passes.offloads = self.trial.loader.place.device.type != "cpu"  # there, a failed pass would leak
        for size in halving_sizes(min(self.size, MIN_EXAMPLES)):
            self.size = size
            yield
        if not self.why_no_gradient:
            self.why_no_gradient = NO_ROOM
            yield

    def _outcomes_by_step(self) -> Iterator[Outcome]:
        """Check the first step, and also a middle and the last one if the task reads its progress."""
        trial = self.trial
        yield self._check_step()
        if not read_fields(trial.task) & {"step", "epoch"}:
            return
        for step in sorted({trial.timeline.total_steps // 2, trial.timeline.total_steps - 1} - {0}):
            with at_later_step(trial.task, trial.model, trial.timeline.progress_after(step)):
                outcome = self._check_step()
            if isinstance(outcome, Failed):
                what, _, rest = outcome.finding.partition(". ")
                outcome = replace(outcome, finding=f"{what} (found at progress.step = {step}). {rest}")
            yield outcome

    def _check_step(self) -> Outcome:
        outcome = self._check_small_batches()
        if outcome not in (PASSED, ZERO_LOSS, NOT_FINITE):
            return outcome
        return worst_outcome([outcome, self.whole.run(compared=self.size)])

    def _check_small_batches(self) -> Outcome:
        outcome = self._check_divisions()
        if outcome == RANDOM_LOSS:
            # A loss that is random only ``if model.training`` can still show a wrong weight exactly.
            in_eval_mode = self.passes.in_eval_mode
            self.passes.in_eval_mode = set(self.trial.model.modules())
            is_sum = self.passes.weigher.weighting.kind == "sum"
            with WithoutNoise() if is_sum else nullcontext():  # a VAE's noise would hide a penalty in each part
                exact = self._check_divisions(measures_noise=False)
            self.passes.in_eval_mode = in_eval_mode
            if isinstance(exact, Failed) and (shows_wrong_weights(exact) or is_sum or self.pool.lengths):
                return exact
        elif outcome == PASSED and self.passes.skipping and not self.trial.is_private:
            return self._check_skipped_code()
        elif isinstance(outcome, Failed) and not shows_wrong_weights(outcome) and self._own_parts_agree():
            return Inconclusive("the run's parts of one batch agree with it, but smaller parts do not")
        return outcome

    def _check_skipped_code(self) -> Outcome:
        """Look for a large error in what random modules compute only in training mode, such as an auxiliary loss."""
        passes = self.passes
        passes.in_eval_mode -= passes.skipping
        passes.keeps_random_layers = True
        outcome = self._judge_noise(next(self.pool.divisions(self.size)))
        passes.keeps_random_layers = False
        return outcome if isinstance(outcome, Failed) else PASSED

    def _own_parts_agree(self) -> bool:
        """Compare two whole micro-batches, because a sampler may yield groups of examples that the run never cuts."""
        batch = self.trial.config.batch
        is_even = self.pool.size == batch and batch % self.limit == 0
        if not (self.has_fixed_parts and is_even and (self.is_light or self.trial.batches.validation)):
            return False
        examples = tuple(range(2 * self.limit))
        division = Division(examples[: self.limit], examples[self.limit :])
        backward = self.trial.step.activation_bytes <= LIGHT_BYTES and not self.why_no_gradient
        return attempt(partial(self._judge, division, backward, True), is_private=False) == PASSED

    def _check_divisions(self, measures_noise: bool = True) -> Outcome:
        """Compare gradients until one division passes. For the remaining divisions, compare only the losses."""
        size = self.size
        divisions = list(self.pool.divisions(size))
        if size < MIN_EXAMPLES and (
            self.is_light or self.trial.batches.validation
        ):  # forward passes, as in a validation
            largest = validation_batch_size(self.trial.config.eval_batch, self.limit)
            divisions += self.pool.divisions(max(size, min(largest, MAX_EXAMPLES)))

        outcomes: list[Outcome] = []
        spares = takewhile(lambda _: set(outcomes) <= {ZERO_LOSS, NOT_FINITE}, self.pool.spare_divisions(size))
        for division in chain(dict.fromkeys(divisions), spares):
            is_small = len(division.whole) <= size
            if not is_small and self.passes.operations.computes_gradients:
                break
            backward = is_small and measures_noise and PASSED not in outcomes and not self.why_no_gradient
            outcome = attempt(partial(self._judge, division, backward, measures_noise), self.trial.is_private)
            if isinstance(outcome, Failed) or outcome == RANDOM_LOSS:
                return outcome
            if is_small:
                outcomes.append(outcome)
        return PASSED if PASSED in outcomes else next(iter(outcomes), TOO_FEW_EXAMPLES)

    def _judge(self, division: Division, backward: bool, measures_noise: bool) -> Outcome:
        trial = self.trial
        passes = self.passes
        passes.upcasts = False
        found = passes.compare(division, backward)
        if trial.is_private and not has_own_count(trial.task) and not trial.declares_comparison:
            if any(each.has_class_weights for each in trial.step.weightings):  # a small batch may not show them
                return causes.class_weights(trial)
        if not math.isfinite(found.error) or not found.shares:
            return self._judge_undefined(division, found)

        if not is_near(found, ROUNDING) and self._is_random(division, found):
            is_measurable = measures_noise and not trial.is_private and found.scale > NEGLIGIBLE
            return self._judge_noise(division) if is_measurable else RANDOM_LOSS
        of_gradient = self._judge_gradient(division, found)
        is_in_routers = isinstance(of_gradient, Failed) and of_gradient.cause is Cause.ROUTERS
        outcome = of_gradient if is_in_routers else worst_outcome([self._judge_loss(division, found), of_gradient])
        if not shows_comparison(outcome):
            return outcome
        if trial.declares_comparison:
            return causes.behind_comparison(passes, division, found) or outcome

        # The passes cannot detect a generator that the loss creates itself, and one rerun may match by chance.
        passes.upcasts = False
        is_chance = not is_near(found, ROUNDING) and self._varies(division, found, REPEATS)
        return RANDOM_LOSS if is_chance else outcome

    def _judge_undefined(self, division: Division, found: Comparison) -> Outcome:
        """Judge a loss that is not finite, like the variance of one example or the mean of an empty selection."""
        smallest = 1 if self.pool.lengths else self.limit  # of the run's own batches
        for examples, part in zip(division, found, strict=False):
            is_undefined = part.weight and not math.isfinite(part.loss)
            if is_undefined and len(examples) >= smallest and math.isfinite(found.whole.loss):
                return causes.undefined(self.trial, len(examples))
        return NOT_FINITE

    def _is_random(self, division: Division, found: Comparison) -> bool:
        may_vary = self.passes.sampling or self.trial.loading.is_batch_random
        return self._varies(division, found, REPEATS if may_vary else 1)

    def _varies(self, division: Division, found: Comparison, repeats: int) -> bool:
        errors = (self.passes.compare(division).error for _ in range(repeats))
        return any(not abs(error - found.error) <= ROUNDING * found.scale for error in errors)

    def _judge_noise(self, division: Division) -> Outcome:
        """Repeat a random comparison until its mean error is small, or too large to be noise."""
        samples = []
        for count in range(1, max(CRITICAL_T) + 1):
            samples.append(self.passes.compare(division))
            mean = mean_of(samples)
            if not abs(mean.error) > GROSS * mean.scale:
                break
            if count in CRITICAL_T:
                standard_error = statistics.stdev(each.error for each in samples) / math.sqrt(count)
                if abs(mean.error) > CRITICAL_T[count] * standard_error:
                    from_sum = (each.whole.loss - each.first.loss - each.second.loss for each in samples)
                    noise = 4 * statistics.stdev(from_sum) / math.sqrt(count)
                    return causes.from_values(self.trial, mean, max(noise, GROSS * mean.scale))
        return RANDOM_LOSS

    def _judge_loss(self, division: Division, found: Comparison) -> Outcome:
        passes = self.passes
        has_gradient = norm(found.whole.gradient) > 0
        rounding = ROUNDING
        if passes.operations.has_half_precision:  # whose rounding would hide most mistakes
            passes.upcasts = True
            try:
                found = passes.compare(division)
            except Exception:
                passes.upcasts = False
                rounding = base_tolerance("preflight", "bfloat16")

        if not is_near(found, rounding):
            if passes.upcasts and self._is_random(division, found):
                return RANDOM_LOSS
            if is_near(found, MAX_AMPLIFICATION * rounding) or found.scale <= NEGLIGIBLE:
                noise = rounding_allowance(lambda: passes.run(division.whole).loss - found.whole.loss)
                if abs(found.error) <= noise:
                    return Inconclusive("dividing a batch changes the loss, but rounding can change it as much")
            return causes.of_loss(passes, division, found, rounding * found.scale)
        if None in passes.sampling:
            return RANDOM_LOSS
        if len(found.shares) < 2 or not (found.scale or has_gradient):
            return ZERO_LOSS
        return PASSED

    def _judge_gradient(self, division: Division, found: Comparison) -> Outcome:
        """Compare the gradients, which may differ although the losses agree, as for ``loss / loss.detach()``."""
        whole = found.whole.gradient
        size = norm(whole)
        if not size:
            return PASSED
        errors = difference(whole, found.mean_gradient)
        spread = norm(difference(found.first.gradient, found.second.gradient))
        error = (norm(errors) - TOLERANCE * min(spread, size)) / size
        if not math.isfinite(error):
            return Inconclusive("the gradient of a small batch is not finite")

        # Routers are a tiny part of the gradient. Rounding or a wrong weight would affect the other parameters as much.
        candidates = [n for n in whole if n in self.passes.routers and norm(whole, [n]) > ROUNDING * size]
        rest = whole.keys() - candidates
        threshold = CONCENTRATION * max(ROUNDING, norm(errors, rest) / (norm(whole, rest) or size))
        of_routers = {n: norm(errors, [n]) / norm(whole, [n]) for n in candidates}
        if error <= ROUNDING and max(of_routers.values(), default=0.0) <= threshold:
            return PASSED

        def difference_of_rerun() -> float:
            return norm(difference(self.passes.run(division.whole, backward=True).gradient, whole)) / size

        rounding = rounding_tolerance(difference_of_rerun, partial(base_tolerance, "preflight"))
        routers = [n for n in candidates if of_routers[n] > max(threshold, rounding)]
        if error <= rounding and not routers:
            return PASSED
        if difference_of_rerun() > (ROUNDING if self.passes.sampling else rounding):
            return Inconclusive("the gradient is random")
        return causes.of_gradient(self.trial, routers)


def is_pair_safe(trial: TriedTask) -> bool:
    """Return True if a backward pass of two examples would fit, or raise an error instead of waking the OOM killer."""
    if trial.loader.place.device.type != "cpu":
        return True
    activation_bytes = 2 * trial.step.activation_bytes / trial.microbatch
    gradient_bytes = sum(p.nbytes for p in trial.model.parameters() if p.requires_grad)
    return gradient_bytes + PEAK_ACTIVATIONS * activation_bytes <= memory_left()


def is_near(found: Comparison, rounding: float) -> bool:
    """Return True if the loss of a batch is the weighted mean of its parts' losses."""
    return abs(found.error) <= max(rounding * found.scale, TOLERANCE * abs(found.first.loss - found.second.loss))


def mean_of(samples: list[Comparison]) -> Comparison:
    columns = zip(*samples, strict=True)
    return Comparison(*(each[0]._replace(loss=statistics.fmean(one.loss for one in each)) for each in columns))
