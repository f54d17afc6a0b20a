"""Explains a failed comparison. A finding names a cause only after testing it, and otherwise reports the values."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np

from weft.engine.feed.batches import has_rows
from weft.engine.feed.host_counts import declares_count
from weft.engine.model.batch_placement import tensors_in
from weft.engine.preflight.division.consequences import averaged_parts, dependence
from weft.engine.preflight.division.examples import Division
from weft.engine.preflight.division.flat_gradients import FlatGradients
from weft.engine.preflight.division.passes import Comparison, Passes
from weft.engine.preflight.outcome import Cause, Failed
from weft.engine.preflight.tried_task import TriedTask
from weft.engine.side_effects import undoing
from weft.utils.name_lists import summarize_names

TOLERANCE = 0.01  # of a part's share in a mean
EXACT_FIT = 1e-3  # the part of a gradient's error that other weights may leave unexplained
FIT_TOLERANCE = 0.05  # the same for a loss that also compares examples
SUM_GROWTH = 2.2  # the ratio of a loss's increases over two doublings of the batch; linear growth gives 2
NEARLY_SUMMED = 0.2  # a loss's distance from the sum of its parts' losses, relative to that from their mean
DEFINE_COUNT = (
    "Return the count that the loss divides by from num_examples, as in: def num_examples(self, batch): return "
    "batch['mask'].sum()."
)
DECLARE = "set loss_compares_examples = True on the task"


def of_loss(passes: Passes, division: Division, found: Comparison, rounding: float) -> Failed:
    """Find out why the losses in ``found`` differ by more than ``rounding``."""
    trial = passes.trial
    if trial.loss_gathers or is_sum(found, rounding):
        return from_values(trial, found, rounding)
    with suppress(Exception):  # the difference stands, even if a test of its cause breaks
        if failure := packed_texts(passes, division, rounding):
            return failure
    with suppress(Exception):
        if depends_on_padding(passes, division, found, rounding):
            return Failed(
                f"{trial.name}.loss depends on the padding{dependence(trial)}. Mask the padding in the model and in "
                "the loss.",
                Cause.PARTS,
            )
    with suppress(Exception):
        if failure := wrong_weights(passes, division, found, rounding):
            return failure
    # The losses cannot show a weight of zero, but the gradients can.
    if failure := fitted_weights(trial, division, found, FlatGradients.of(found), EXACT_FIT):
        return failure
    may_add_means = True
    with suppress(Exception):
        may_add_means = abs(passes.run(2 * division.whole).loss - found.whole.loss) <= rounding
    return coupling(trial, found, may_add_means)


def from_values(trial: TriedTask, found: Comparison, noise: float) -> Failed:
    """Explain a difference without further passes."""
    if is_sum(found, noise):
        return summed(trial)
    if trial.loss_gathers:
        return Failed(
            f"{trial.name}.loss calls weft.gather, but is {found.mean_loss:.6g} on two workers and "
            f"{found.whole.loss:.6g} on one. The result has all rows of one worker before those of the next, so a "
            "worker's own rows are not the first ones. Gather each view and its labels separately, and return the "
            "mean over all rows.",
            Cause.GATHERING,
        )
    return coupling(trial, found, may_add_means=True)


def behind_comparison(passes: Passes, division: Division, found: Comparison) -> Failed | None:
    """Look for a sum or a wrong weight in a loss that compares examples on purpose, where no exact test applies."""
    gradients = FlatGradients.of(found, without=passes.routers)
    if gradients.is_sum(FIT_TOLERANCE):
        return summed(passes.trial)
    if failure := fitted_weights(passes.trial, division, found, gradients, FIT_TOLERANCE):
        return failure
    with suppress(Exception):
        if outgrows_its_examples(passes, division, found):
            return summed(passes.trial)
    return None


def outgrows_its_examples(passes: Passes, division: Division, found: Comparison) -> bool:
    """Return True if the loss grows faster than its examples when the batch is repeated two and four times.

    A mean grows at most linearly, if each example adds up its negatives. A sum of such terms, or of logarithms of the
    number of examples, grows faster.
    """
    once = found.whole.loss
    twice = passes.run(2 * division.whole).loss
    if not once or twice / once < 2:
        return False
    four_times = passes.run(4 * division.whole).loss
    return (four_times - twice) / (twice - once) >= SUM_GROWTH


def fitted_weights(
    trial: TriedTask, division: Division, found: Comparison, gradients: FlatGradients, tolerance: float
) -> Failed | None:
    """Return a failure if the gradient is a weighted mean of its parts' with other weights, and so is the loss."""
    share = gradients.fitted_share(tolerance)
    if share is None:
        return None
    mean_loss = share * found.first.loss + (1 - share) * found.second.loss
    if abs(found.whole.loss - mean_loss) > tolerance * found.scale:
        return None
    return other_weights(trial, division, found, share)


def is_sum(found: Comparison, noise: float) -> bool:
    first, second, whole = (each.loss for each in found)
    return abs(whole - first - second) <= noise < abs(found.error) and first * second > 0


def packed_texts(passes: Passes, division: Division, rounding: float) -> Failed | None:
    """Return a failure if a transformers model gets several texts in one row. With a cache, it ignores their bounds."""
    trial = passes.trial
    positions = [t for name, t in tensors_in(passes.pool.batch(division.whole)) if name.endswith("position_ids")]
    configs = [getattr(module, "config", None) for module in trial.model.modules()]
    cached: list[Any] = [config for config in configs if getattr(config, "use_cache", False) is True]
    if not (cached and any(((each == 0).sum(-1) > 1).any() for each in positions)):
        return None
    with undoing([partial(setattr, config, "use_cache", True) for config in cached]):
        for config in cached:
            config.use_cache = False
        is_cache = abs(passes.compare(division).error) <= rounding
    if not is_cache:
        return None
    return Failed(
        f"The texts that {trial.name} packs into one row attend to each other{dependence(trial)}. A transformers "
        "model keeps them apart only without its cache, so call it with model(**batch, use_cache=False).",
        Cause.PARTS,
    )


def depends_on_padding(passes: Passes, division: Division, found: Comparison, rounding: float) -> bool:
    """Return True if a part has another loss when it is cut from the whole batch, where it has another shape."""
    pool = passes.pool
    whole = pool.batch(division.whole)
    if not has_rows(whole, len(division.whole)):
        return False
    positions = np.split(np.arange(len(division.whole)), [len(division.first)])
    for rows, examples, result in zip(positions, division, found, strict=False):
        padded = passes.trial.loader.rows_of(whole, rows)
        shapes = [[tensor.shape for _, tensor in tensors_in(batch)] for batch in (padded, pool.batch(examples))]
        if shapes[0] != shapes[1] and abs(passes.run_batch(padded).loss - result.loss) > rounding:
            return True
    return False


def wrong_weights(passes: Passes, division: Division, found: Comparison, rounding: float) -> Failed | None:
    """Return a failure if the loss is a weighted mean, but not with the weights of ``num_examples``."""
    trial = passes.trial
    first, second = division
    a, b, both = (each.loss for each in found)
    ratio = weight_ratio(a, b, both)
    if abs(ratio * found.second.weight / found.first.weight - 1) <= TOLERANCE:
        return None

    # In a weighted mean, the ratios of the parts to a third one determine their ratio to each other.
    third = passes.pool.third_part(division)
    c = passes.run(third).loss
    of_first = weight_ratio(a, c, passes.run(first + third).loss)
    of_second = weight_ratio(b, c, passes.run(second + third).loss)
    predicted = (of_first * a + of_second * b) / (of_first + of_second)
    if not (min(of_first, of_second) > 0 and abs(predicted - both) <= min(rounding, abs(found.error) / 10)):
        return None
    return other_weights(trial, division, found, ratio / (1 + ratio))


def weight_ratio(one: float, other: float, mean: float) -> float:
    """Return how many times as much ``one`` counts in a weighted ``mean`` as ``other``."""
    return (mean - other) / (one - mean)


def summed(trial: TriedTask) -> Failed:
    """Describe a summed loss for a run that averages the parts, as one with ``num_examples`` or privacy does."""
    remedy = "Return a mean (reduction='mean'), and adjust the learning rate."
    if declares_count(trial.task) and not trial.is_private:
        remedy = "Divide it by the count that num_examples returns, or remove num_examples to train the sum."
    return Failed(
        f"{trial.name}.loss is a sum over the examples, but Weft averages it over the {averaged_parts(trial)}. "
        f"{remedy}",
        Cause.SUM,
    )


def other_weights(trial: TriedTask, division: Division, found: Comparison, share: float) -> Failed:
    declared = found.first.weight / (found.first.weight + found.second.weight)
    if declares_count(trial.task):
        return Failed(
            f"{trial.name}.num_examples does not count what the loss divides by. {len(division.first)} of a batch's "
            f"{len(division.whole)} examples make up {share:.1%} of the loss's weight, but {declared:.1%} of that "
            "count. Return exactly the loss's denominator, or remove the method for a cross-entropy or a mean over "
            "examples."
        )
    return Failed(
        f"{trial.name}.loss is a mean, but not over examples. {len(division.first)} of a batch's "
        f"{len(division.whole)} examples make up {share:.1%} of its weight, but Weft would give them {declared:.1%}. "
        f"{DEFINE_COUNT}"
    )


def class_weights(trial: TriedTask) -> Failed:
    return Failed(
        f"{trial.name}.loss has a class-weighted mean, which divides by the sum of the weights in a batch. Divide by "
        "the number of examples instead (reduction='sum', then / len(targets))."
    )


# A finding about a coupled loss has two sentences, so that the remedy for the run can be the third.


def coupling(trial: TriedTask, found: Comparison, may_add_means: bool) -> Failed:
    """Describe a difference between losses. A sum of means over different counts stays equal if a batch is repeated."""
    if abs(found.whole.loss - found.first.loss - found.second.loss) < NEARLY_SUMMED * abs(found.error):
        return nearly_summed(trial)
    advice = f"If it compares examples on purpose, {DECLARE}"
    if may_add_means:
        advice += ", and if it adds several means, divide the sum of each by the number of examples and a constant"
    return Failed(
        f"{trial.name}.loss depends on which examples are together in a batch ({found.whole.loss:.6g} for a small "
        f"batch, but {found.mean_loss:.6g} on average for its two parts){dependence(trial)}. {advice}.",
        Cause.COUPLING,
    )


def nearly_summed(trial: TriedTask) -> Failed:
    return Failed(
        f"{trial.name}.loss depends on which examples are together in a batch, and is nearly a sum over them"
        f"{dependence(trial)}. If it adds a penalty on the parameters, use the optimizer's weight_decay instead, and "
        f"if it compares examples on purpose, {DECLARE}.",
        Cause.COUPLING,
    )


def in_large_batch(trial: TriedTask, losses: str) -> Failed:
    return Failed(
        f"{losses}{dependence(trial)}. If it is a mean over selected examples, count those in "
        f"num_examples(self, batch), and if it compares examples on purpose, {DECLARE}.",
        Cause.COUPLING,
    )


def undefined(trial: TriedTask, size: int) -> Failed:
    return Failed(
        f"{trial.name}.loss is finite for a small batch, but not for {size} of its examples{dependence(trial)}. "
        f"{DEFINE_COUNT}",
        Cause.PARTS,
    )


def of_gradient(trial: TriedTask, routers: list[str]) -> Failed:
    """Describe a difference between gradients, which is concentrated in ``routers`` if there are any."""
    if routers:
        return Failed(
            f"The gradients of the router weights {summarize_names(routers)} depend on which examples are together in "
            f"a batch{dependence(trial)}. If {trial.name}.loss has a load-balancing term on purpose, {DECLARE}.",
            Cause.ROUTERS,
        )
    return Failed(
        f"The gradient of {trial.name}.loss on a full batch is not the mean of its parts' gradients"
        f"{dependence(trial)}. If the loss is a mean over tokens or pixels, define num_examples(self, batch), and if "
        f"it uses a statistic of the whole batch on purpose, {DECLARE}.",
        Cause.COUPLING,
    )
