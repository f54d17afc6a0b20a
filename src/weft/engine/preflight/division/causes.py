"""Explains a failed comparison. A warning names a cause only after testing it, and otherwise reports the values."""

from __future__ import annotations

from contextlib import suppress

import numpy as np

from weft.config import Config
from weft.engine.aspects import Workload
from weft.engine.facts import summarize_names
from weft.engine.model.batch_placement import tensors_in
from weft.engine.pattern import Pattern
from weft.engine.preflight.division.examples import Division, has_rows
from weft.engine.preflight.division.passes import Comparison, Passes
from weft.engine.preflight.outcome import Cause, Failed
from weft.engine.preflight.trial_state import Trial

TOLERANCE = 0.01  # of a part's share in a mean
COUPLED = "Each worker and micro-batch computes it on its own part of the batch, so the result depends on their number."
SUM_OF_MEANS = (
    "If the loss adds several terms, divide each by the number of examples (reduction='sum', then / len(targets))"
)


def of_loss(passes: Passes, division: Division, found: Comparison, rounding: float) -> Failed:
    """Find out why the losses in ``found`` differ by more than ``rounding``."""
    name = passes.trial.name
    if passes.trial.loss_gathers or is_sum(found, rounding):
        return from_values(passes.trial, found, rounding)
    with suppress(Exception):  # the difference stands, even if a test of its cause breaks
        if depends_on_padding(passes, division, found, rounding):
            return Failed(
                f"{name}.loss depends on the padding, so it changes with the longest example in a batch. {COUPLED} "
                "Mask the padding in the model and in the loss.",
                Cause.COUPLING,
            )
    with suppress(Exception):
        if failure := wrong_weights(passes, division, found, rounding):
            return failure
    return coupling(name, found)


def from_values(trial: Trial, found: Comparison, noise: float) -> Failed:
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
        padded = pool.rows_of(whole, rows)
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
        f"{name}.loss is a mean, but not over examples. A batch of {len(first)} counts {ratio:.3g} times as much in it "
        f"as another batch of {len(second)}, but num_examples gives a ratio of {declared:.3g}. Workers and "
        "micro-batches are weighted by num_examples. Define num_examples(self, batch) to return the count that the "
        "loss averages over (non-padding tokens, nodes, or the sum of weights)."
    )


def weight_ratio(one: float, other: float, mean: float) -> float:
    """Return how many times as much ``one`` counts in a weighted ``mean`` as ``other``."""
    return (mean - other) / (one - mean)


def coupling(name: str, found: Comparison) -> Failed:
    return Failed(
        f"{name}.loss depends on which examples are together in a batch. It is {found.whole.loss:.6g} for a small "
        f"batch, but {found.mean_loss:.6g} on average for its two parts. {COUPLED} {SUM_OF_MEANS}. If it compares "
        "examples with each other, a larger --batch gives each part more of them.",
        Cause.COUPLING,
    )


def undefined(name: str, size: int) -> Failed:
    return Failed(
        f"{name}.loss is finite for a small batch, but not for {size} of its examples. {COUPLED} Define "
        "num_examples(self, batch) to return the count that the loss averages over, so that Weft skips a part that has "
        "no targets.",
        Cause.COUPLING,
    )


def class_weights(name: str) -> Failed:
    return Failed(
        f"{name}.loss has a class-weighted mean, which divides by the sum of the weights in a batch. But workers and "
        "micro-batches are weighted by their number of examples. If that is the loss's only term, define "
        "num_examples(self, batch) to return that sum (float(weight[targets].sum())). Otherwise, divide each term by "
        "the number of examples (reduction='sum', then / len(targets)), or accept the difference, which DDP has too."
    )


def of_gradient(name: str, routers: list[str]) -> Failed:
    """Describe a difference between gradients, which is concentrated in ``routers`` if there are any."""
    if routers:
        return Failed(
            f"The gradients of the router weights {summarize_names(routers)} depend on which examples are together in "
            f"a batch. This happens when {name}.loss includes the auxiliary load-balancing loss of a mixture of "
            f"experts. {COUPLED} Larger micro-batches reduce the difference, and turning off the auxiliary loss "
            "removes it.",
            Cause.ROUTERS,
        )
    return Failed(
        f"The gradient of {name}.loss on a full batch is not the mean of its parts' gradients, although the losses "
        f"agree. Look for a detached value that is computed from the whole batch. {COUPLED} If the loss is a mean over "
        "tokens or pixels, define num_examples(self, batch) to return their count.",
        Cause.COUPLING,
    )


def coupling_warning(about_loss: str, name: str, workload: Workload[Pattern], config: Config) -> str:
    """Add the remedy for this run to ``about_loss``. Return "" if the user's options keep each batch together."""
    flags = workload.whole_batch_flags(config.workers)
    chooses_microbatches = workload.chooses_microbatches(config.workers)
    sentences = [about_loss]
    if flags:
        sentences.append(f"To match a single process, use {' and '.join(flags)}.")
    elif chooses_microbatches:
        sentences = [f"{name}.loss depends on which examples are together in a batch."]
    elif not workload.is_federated:
        return ""
    if workload.num_local_batches(config.workers) > 1:
        sentences.append("On several workers, --pattern tensor and --pattern pipeline keep a batch together.")
        if not workload.is_federated:
            sentences.append("Under allreduce and sharded, weft.gather(tensor) gives the loss the rows of all workers.")
    if chooses_microbatches:
        sentences.append(
            "The pipeline does not divide batches into micro-batches, so its stages wait for each other. To confirm "
            "this, use -o microbatches=1. A higher number is faster, but changes the loss."
        )
    if config.balance == "auto":
        sentences.append("--balance auto keeps the local batches equal, because a smaller one would change the loss.")
    return " ".join(sentences)
