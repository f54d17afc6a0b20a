"""Losses that couple examples, such as contrastive ones. They change when a batch is divided."""

from __future__ import annotations

import math

import numpy as np
from torch import nn

from weft.config import Config
from weft.data.partition import Indices
from weft.engine.aspects import Workload
from weft.engine.evaluation.metrics import evaluating
from weft.engine.feed.batches import count_examples
from weft.engine.model.precision import without_compilation
from weft.engine.pattern import Pattern
from weft.engine.preflight.outcome import PASSED, Cause, Failed, Inconclusive, Outcome
from weft.engine.preflight.probes.loss import COUPLED, LoadBatch, spread_indices
from weft.engine.side_effects import preserve_model_state
from weft.task import Task

PROBE_EXAMPLES = 3


def probe_single_examples(task: Task, model: nn.Module, batch: LoadBatch, examples: int) -> Outcome:
    """Check that an example has a loss on its own. This probe also works if the loss is random."""

    def is_degenerate(indices: Indices) -> bool:
        loaded = batch(indices)
        loss = float(task.loss(model, loaded))
        return count_examples(task, loaded) > 0 and (loss == 0 or not math.isfinite(loss))

    chosen = spread_indices(examples, min(examples, PROBE_EXAMPLES))
    try:
        with preserve_model_state(model), evaluating(model), without_compilation():
            if not all(map(is_degenerate, np.split(chosen, len(chosen)))):
                return PASSED
            if is_degenerate(chosen):
                return Inconclusive("the loss is zero or undefined for several examples too")
    except Exception as error:  # the task need not accept batches that the run never produces
        return Inconclusive.from_error(error)
    return Failed(
        f"{type(task).__name__}.loss is zero or undefined for a single example, as contrastive losses are. {COUPLED}",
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
