"""Explains a failed comparison. A warning names a cause only after testing it, and otherwise reports the values."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import numpy as np

from weft.config import Config
from weft.engine.aspects import Workload
from weft.engine.feed.batches import has_rows
from weft.engine.model.batch_placement import tensors_in
from weft.engine.pattern import Pattern
from weft.engine.preflight.division.examples import Division
from weft.engine.preflight.division.passes import Comparison, Passes
from weft.engine.preflight.outcome import Cause, Failed
from weft.engine.preflight.probes.global_batch import microbatch_flag, why_no_global_batch
from weft.engine.preflight.request import RequestedRun
from weft.engine.preflight.tried_task import TriedTask
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import summarize_names

TOLERANCE = 0.01  # of a part's share in a mean
#: A finding with this clause has two sentences, so that ``coupling_warning`` can add a third.
COUPLED = "so the result depends on the number of workers and micro-batches"
UNDIVIDED_PIPELINE = (
    "The pipeline does not divide batches into micro-batches, so its stages wait for each other. Confirm this with "
    "-o microbatches=1, or choose a higher number, which is faster but changes the loss."
)


def of_loss(passes: Passes, division: Division, found: Comparison, rounding: float) -> Failed:
    """Find out why the losses in ``found`` differ by more than ``rounding``."""
    name = passes.trial.name
    if passes.trial.loss_gathers or is_sum(found, rounding):
        return from_values(passes.trial, found, rounding)
    with suppress(Exception):  # the difference stands, even if a test of its cause breaks
        if depends_on_padding(passes, division, found, rounding):
            return Failed(
                f"{name}.loss depends on the padding, {COUPLED}. Mask the padding in the model and in the loss.",
                Cause.COUPLING,
            )
    with suppress(Exception):
        if failure := wrong_weights(passes, division, found, rounding):
            return failure
    return coupling(name, found)


def from_values(trial: TriedTask, found: Comparison, noise: float) -> Failed:
    """Explain a difference without further passes."""
    if is_sum(found, noise):
        return Failed(
            f"{trial.name}.loss is a sum over the examples, not their mean. Workers and micro-batches are averaged, so "
            "the gradient is smaller than in a single process by a factor of their number. Return a mean "
            "(reduction='mean'), and adjust the learning rate."
        )
    if trial.loss_gathers:
        return Failed(
            f"{trial.name}.loss calls weft.gather, but is {found.mean_loss:.6g} on two workers and "
            f"{found.whole.loss:.6g} on one. The result has all rows of one worker before those of the next, so a "
            "worker's own rows are not the first ones. Gather each view and its labels separately, and return the "
            "mean over all rows.",
            Cause.GATHERING,
        )
    return coupling(trial.name, found)


def is_sum(found: Comparison, noise: float) -> bool:
    first, second, whole = (each.loss for each in found)
    return abs(whole - first - second) <= noise < abs(found.error) and first * second > 0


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
    name = passes.trial.name
    first, second = division
    a, b, both = (each.loss for each in found)
    ratio = weight_ratio(a, b, both)
    declared = found.first.weight / found.second.weight
    if abs(ratio / declared - 1) <= TOLERANCE:
        return None
    if abs(ratio * len(second) / len(first) - 1) <= TOLERANCE:
        return Failed(
            f"{name}.loss is the mean over examples, but its num_examples returns {found.first.weight:g} for "
            f"{len(first)} examples and {found.second.weight:g} for {len(second)}. Workers and micro-batches are "
            "weighted by this count, so small batches get the wrong weight. Remove num_examples."
        )

    # In a weighted mean, the ratios of the parts to a third one determine their ratio to each other.
    third = passes.pool.third_part(division)
    c = passes.run(third).loss
    of_first = weight_ratio(a, c, passes.run(first + third).loss)
    of_second = weight_ratio(b, c, passes.run(second + third).loss)
    predicted = (of_first * a + of_second * b) / (of_first + of_second)
    if not (min(of_first, of_second) > 0 and abs(predicted - both) <= min(rounding, abs(found.error) / 10)):
        return None
    return Failed(
        f"{name}.loss is a mean, but not over examples. A batch of {len(first)} counts {ratio:.3g} times as much in "
        f"it as another batch of {len(second)}, but Weft weights them by num_examples, which gives a ratio of "
        f"{declared:.3g}. Define num_examples(self, batch) to return the count that the loss averages over "
        "(non-padding tokens, nodes, or the sum of weights)."
    )


def weight_ratio(one: float, other: float, mean: float) -> float:
    """Return how many times as much ``one`` counts in a weighted ``mean`` as ``other``."""
    return (mean - other) / (one - mean)


def coupling(name: str, found: Comparison) -> Failed:
    return Failed(
        f"{name}.loss depends on which examples are together in a batch ({found.whole.loss:.6g} for a small batch, "
        f"but {found.mean_loss:.6g} on average for its two parts), {COUPLED}. If the loss adds several terms, sum "
        "them over the batch and divide each by the number of examples.",
        Cause.COUPLING,
    )


def undefined(name: str, size: int) -> Failed:
    return Failed(
        f"{name}.loss is finite for a small batch, but not for {size} of its examples, {COUPLED}. Define "
        "num_examples(self, batch) to return the count that the loss averages over, so that Weft skips a part that "
        "has no targets.",
        Cause.COUPLING,
    )


def class_weights(name: str) -> Failed:
    return Failed(
        f"{name}.loss has a class-weighted mean, which divides by the sum of the weights in a batch, but Weft weights "
        "workers and micro-batches by their number of examples. If that is the loss's only term, define "
        "num_examples(self, batch) to return that sum (float(weight[targets].sum())). Otherwise, divide each term by "
        "the number of examples (reduction='sum', then / len(targets)), or accept the difference, which DDP has too."
    )


def of_gradient(name: str, routers: list[str]) -> Failed:
    """Describe a difference between gradients, which is concentrated in ``routers`` if there are any."""
    if routers:
        return Failed(
            f"The gradients of the router weights {summarize_names(routers)} depend on which examples are together in "
            f"a batch, {COUPLED}. Use larger micro-batches to reduce the difference, or remove the auxiliary "
            f"load-balancing loss from {name}.loss.",
            Cause.ROUTERS,
        )
    return Failed(
        f"The gradient of {name}.loss on a full batch is not the mean of its parts' gradients, {COUPLED}. Look for a "
        "detached value that is computed from the whole batch, or define num_examples(self, batch) if the loss is a "
        "mean over tokens or pixels.",
        Cause.COUPLING,
    )


def coupling_warning(about_loss: str, run: RequestedRun) -> str:
    """Add the remedy for this run to ``about_loss``. Return "" if the user's options keep each batch together."""
    workload = run.pattern.workload
    config = run.config
    flags = workload.whole_batch_flags(config.workers)
    if flags:
        remedy = f"To match a single process, use {' and '.join(flags)}"
        can_gather = not (why_no_global_batch(run.pattern, config) or microbatch_flag(run.pattern, config))
        if run.num_local_batches > 1 and can_gather:
            remedy += ", or collect the examples of all workers with weft.gather"
        return f"{about_loss} {remedy}."
    if workload.chooses_microbatches(config.workers):
        return f"{run.name}.loss depends on which examples are together in a batch. {UNDIVIDED_PIPELINE}"
    return about_loss if workload.forms_own_batches else ""


def slowdown_warnings(workload: Workload[Pattern], config: Config) -> Iterator[str]:
    """Yield a warning for each speedup that a coupled loss rules out, unless ``coupling_warning`` names it."""
    if workload.chooses_microbatches(config.workers) and workload.whole_batch_flags(config.workers):
        yield with_page(UNDIVIDED_PIPELINE, "pipeline")
    if config.balance == "auto":
        text = "--balance auto keeps the local batches equal, because a smaller one would change the loss."
        yield with_page(text, "allreduce")
