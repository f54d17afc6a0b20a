"""The witness of a checkpoint: a fingerprint of the next examples, and the loss of a small batch with a fixed seed.

A run records it after its last checkpoint, and a resume computes it again. It depends on everything that the task's
code reads, so it shows state that no checkpoint holds. One worker computes it, or all workers of a split model.
"""

from __future__ import annotations

import contextlib
import copy
import math
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import msgspec
import numpy as np
import torch

from weft.comm.link import Link
from weft.data.partition import Indices
from weft.data.seeding import key_int
from weft.engine.attributes.first_uses import FirstUses
from weft.engine.checks.check_errors import containing_errors, describe_error
from weft.engine.context import Context, Resume
from weft.engine.evaluation.validation import Validation
from weft.engine.feed.batches import SPARE_BATCH_SIZE, BatchLoader
from weft.engine.feed.data_feed import Feed, IndexedFeed
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.inspection.fingerprints import fingerprint, sample_of
from weft.engine.inspection.rng_state import seed_cpu
from weft.engine.model.activation_memory import discarding_activations
from weft.engine.model.precision import full_precision
from weft.engine.model.rounding import rounding_allowance
from weft.engine.step.forward_backward import ForwardBackward, TrialLoss
from weft.engine.step.training_data import TrainingData
from weft.engine.tolerances import base_tolerance, least_precise
from weft.errors import CommError
from weft.resilience.failure_policy import BrokenCheck
from weft.task import Task
from weft.task_support.progress import LENGTH_FIELDS, length_attributes, may_use_length, read_fields
from weft.utils.run_origin import Sample
from weft.utils.run_record import UPGRADE
from weft.verification import Check, Verifier

NEXT_EXAMPLES = 16
NEW_LENGTH = "The task uses the run's length, which has changed."


class WitnessSource(Protocol):
    """The members of a ``Replica`` from which a witness is computed."""

    ctx: Context
    link: Link
    seed: int
    step: int
    computes_jointly: bool
    data: TrainingData
    datasets: DatasetState
    passes: ForwardBackward
    validation: Validation


class Witness(msgspec.Struct, kw_only=True):
    """The values of a "witness" event.

    Attributes:
        sampling: The settings that decide which examples come next on rank 0.
        examples: A fingerprint of those examples, or None for a stream, whose feed checks its own position.
        batch: A fingerprint of the batch whose loss is known.
        numerics: The settings that decide how the loss is rounded.
        draws: The settings that decide which random numbers the loss gets, or "" if it uses none.
        dtype: The least precise dtype of the computation.
        total_steps: The run's length if the task may use it, or 0.
        batch_size: The number of examples in the batch.
        why_no_loss: Why ``loss`` is missing.
    """

    step: int
    sampling: str
    numerics: str
    dtype: str
    examples: Sample | None = None
    batch: Sample = Sample()
    loss: float | None = None
    draws: str = ""
    total_steps: int = 0
    batch_size: int = 0
    why_no_loss: str = ""


@contextlib.contextmanager
def recording_witness(replica: WitnessSource, feed: Feed) -> Iterator[None]:
    """Emit the witness of the state that was just saved.

    The examples are loaded first, because an evaluation may advance the datasets' generators. The loss comes last, so
    that neither its side effects nor its failure can affect the result.
    """
    ctx = replica.ctx
    if ctx.pattern.workload.has_private_data or Check.WITNESS_LOSS in ctx.facts.findings.unchecked:
        yield
        return
    witness, batch = load_examples(replica, feed)
    yield
    is_reporter = not replica.computes_jointly or ctx.rank == 0
    try:
        if all_agree(replica, batch is not None):
            is_reporter = add_loss(replica, witness, batch)
    except CommError as error:
        witness.why_no_loss = describe_error(error)
    except Exception as error:
        witness.why_no_loss = describe_error(error)
        # On CPUs, the other workers of a split model notice that this one exits. In NCCL, they would keep waiting.
        if replica.computes_jointly and ctx.device.type == "cuda":
            raise BrokenCheck(Check.WITNESS_LOSS, witness.why_no_loss) from error
        ctx.verifier.skipped(Check.WITNESS_LOSS, witness.why_no_loss)
    finally:
        if may_use_length(ctx.task):
            witness.total_steps = ctx.total_steps
        if is_reporter:
            ctx.emit("witness", **msgspec.to_builtins(witness))


def verify_witness(replica: WitnessSource, feed: Feed, resume: Resume) -> bool:
    """Compare the restored state's witness with the recorded one. Return False if the loss was not run."""
    ctx = replica.ctx
    before = msgspec.convert(resume.witness, Witness | None)
    if ctx.pattern.workload.has_private_data:
        why = "Nothing about private data is stored."
    elif Check.WITNESS_LOSS in ctx.facts.findings.unchecked:
        why = ctx.facts.findings.unchecked[Check.WITNESS_LOSS]
    elif before is None:
        why = "No witness was recorded with this checkpoint."
    elif UPGRADE in resume.changed:
        why = "An earlier version of Weft recorded the witness."
    elif resume.is_task_changed:
        why = "The task's code or options have changed."
    else:
        with watching_length(ctx, before) as uses_new_length:
            return compare(replica, feed, before, uses_new_length)
    ctx.verifier.skipped(Check.WITNESS_LOSS, why)
    if isinstance(feed, IndexedFeed):
        ctx.verifier.skipped(Check.NEXT_EXAMPLES, why)
    return False


@contextlib.contextmanager
def watching_length(ctx: Context, before: Witness) -> Iterator[Callable[[], bool]]:
    """Yield a function that returns True if the run's length has changed, and the task has used it so far."""
    task = ctx.task
    is_changed = before.total_steps not in (0, ctx.total_steps)
    stored = length_attributes(task) if is_changed else set()

    def uses_new_length() -> bool:
        has_read_stored = len(uses.unused) < len(stored)
        may_have_derived = bool(stored) and "state_dict" in ctx.facts.task.hooks  # load_state_dict has already run
        return is_changed and (has_read_stored or may_have_derived or bool(LENGTH_FIELDS & read_fields(task)))

    with contextlib.closing(FirstUses()) as uses:
        for name in stored:
            uses.watch(task, name, name)
        yield uses_new_length


def compare(replica: WitnessSource, feed: Feed, before: Witness, uses_new_length: Callable[[], bool]) -> bool:
    verifier = replica.ctx.verifier
    may_have_switched = replica.ctx.config.auto is not None
    now, batch = load_examples(replica, feed, before.batch_size if may_have_switched else 0)

    # A split model must restart after an error, so it runs only batches on which the loss has worked. After a
    # switch, the comparison is worth that risk.
    if replica.computes_jointly and replica.data.local_batch:
        is_same_batch = may_have_switched or before.sampling == now.sampling
    else:
        if isinstance(feed, IndexedFeed):
            compare_examples(replica.ctx, before, now, uses_new_length())
        is_same_batch = before.batch.equals(now.batch)
    if before.loss is None or not all_agree(replica, batch is not None and is_same_batch):
        why = before.why_no_loss or now.why_no_loss or "The witness batch differs from the recorded one."
        verifier.skipped(Check.WITNESS_LOSS, why)
        return False

    with containing_errors(replica.ctx, Check.WITNESS_LOSS, replica.computes_jointly):
        is_reporter = add_loss(replica, now, batch)
        differs = is_reporter and losses_differ(verifier, before, now, uses_new_length())
        if not all_agree(replica, not differs):
            allowance = measure_rounding(replica, now, batch)
            if differs:
                report_difference(replica.ctx, before, now, allowance)
    return True


def all_agree(replica: WitnessSource, is_ready: bool) -> bool:
    """Return True if all workers that compute the loss together are ready."""
    if not replica.computes_jointly:
        return is_ready
    unready = torch.tensor([float(not is_ready)], device=replica.ctx.device)
    replica.link.all_reduce([unready])
    return not unready.item()


def losses_differ(verifier: Verifier, before: Witness, now: Witness, uses_new_length: bool) -> bool:
    """Return True if the losses differ by more than the base tolerance. Otherwise, report the outcome."""
    kind = "same layout" if before.numerics == now.numerics else "other layout"
    tolerance = max(base_tolerance(kind, each.dtype) for each in (before, now))
    if before.loss is None or now.loss is None:
        verifier.skipped(Check.WITNESS_LOSS, now.why_no_loss)
    elif before.draws and now.draws and before.draws != now.draws:
        verifier.skipped(Check.WITNESS_LOSS, "The loss samples different random numbers under this layout.")
    elif before.loss == now.loss == 0:
        verifier.skipped(Check.WITNESS_LOSS, "The loss of the witness batch is zero.")
    elif abs(now.loss - before.loss) <= tolerance * max(1.0, abs(before.loss)):
        verifier.passed(Check.WITNESS_LOSS)
    elif uses_new_length:
        verifier.skipped(Check.WITNESS_LOSS, NEW_LENGTH)
    else:
        return True
    return False


def measure_rounding(replica: WitnessSource, witness: Witness, batch: Any) -> float:
    def difference_of_rerun() -> float:
        trial = run_loss(replica, batch)
        return 0.0 if trial is None or witness.loss is None else trial.loss - witness.loss

    return rounding_allowance(difference_of_rerun)


def report_difference(ctx: Context, before: Witness, now: Witness, allowance: float) -> None:
    verifier = ctx.verifier
    assert before.loss is not None
    assert now.loss is not None
    finding = (
        f"The loss of a fixed batch was {before.loss:.8g} when step {now.step} was saved, but is "
        f"{now.loss:.8g} after restoring it"
    )
    if abs(now.loss - before.loss) <= allowance:
        verifier.skipped(Check.WITNESS_LOSS, f"Rounding can explain the difference. {finding}.")
        return
    verifier.lost(
        Check.WITNESS_LOSS,
        f"{finding}, so the result may differ from an undisturbed run. Rounding does not explain that, so the loss "
        "may read something that the checkpoint does not hold, such as a global variable or a file. "
        "Keep what training changes in an attribute, in a buffer of the model, or in the task's state_dict.",
        is_confirmed=ctx.facts.has_repeatable_loss,
    )


def compare_examples(ctx: Context, before: Witness, now: Witness, uses_new_length: bool) -> None:
    verifier = ctx.verifier
    if before.examples is None or now.examples is None:
        verifier.skipped(Check.NEXT_EXAMPLES, "The next examples could not be loaded for the comparison.")
        return
    is_sampled_alike = before.sampling == now.sampling
    if not before.examples.exact or not now.examples.exact:
        verifier.skipped(Check.NEXT_EXAMPLES, "Loading the same examples twice gives different values.")
    elif before.examples.equals(now.examples) or (before.batch.equals(now.batch) and not is_sampled_alike):
        verifier.passed(Check.NEXT_EXAMPLES)
    elif not is_sampled_alike:
        verifier.skipped(Check.NEXT_EXAMPLES, "The batches are split differently among the workers.")
    elif uses_new_length:
        verifier.skipped(Check.NEXT_EXAMPLES, NEW_LENGTH)
    elif "live_data" in ctx.facts.task.declarations:
        verifier.skipped(Check.NEXT_EXAMPLES, "The run accepts a difference under live_data.")
    else:
        verifier.lost(
            Check.NEXT_EXAMPLES,
            f"The examples that follow step {now.step} are not those that were next when it was saved, "
            "so the result may differ from an undisturbed run. Either the data has changed, or training has changed "
            "the dataset in a way that the checkpoint does not hold. Give the dataset state_dict() and "
            "load_state_dict() methods to save that. For a live source, set live_data = True on the task.",
        )


def load_examples(replica: WitnessSource, feed: Feed, size: int = 0) -> tuple[Witness, Any]:
    """Return a witness without its loss, and the batch for that loss, which is None if there is none.

    Args:
        size: The number of examples in that batch, or 0 for one that suits this layout.
    """
    ctx = replica.ctx
    config = ctx.config
    numerics = [config.pattern, config.pattern_options, config.workers, config.threads, ctx.facts.machines.processor]
    sampling = [ctx.pattern.capabilities.workers_run_optimizer, replica.data.num_local_batches, config.balance]
    witness = Witness(
        step=replica.step,
        sampling=repr(sampling),
        numerics=fingerprint(numerics, default=repr),
        dtype=least_precise(
            [ctx.pattern.step_options.autocast_dtype, *(param.dtype for param in ctx.facts.model.params)]
        ),
        batch_size=size or batch_size(replica),
    )
    validation = replica.validation.batches
    try:
        if isinstance(feed, IndexedFeed):
            witness.examples, batch = peek(replica, feed, witness.batch_size)
        elif len(validation.dataset) and type(ctx.task).evaluate is Task.evaluate:  # so the loss accepts them
            batch = load(replica, validation, np.arange(witness.batch_size) % len(validation.dataset))
        else:
            witness.why_no_loss = "A check cannot take examples from a stream."
            return witness, None
        witness.batch = sample_of(batch)
    except Exception as error:
        witness.why_no_loss = describe_error(error)
        return witness, None
    return witness, batch


def peek(replica: WitnessSource, feed: IndexedFeed, size: int) -> tuple[Sample, Any]:
    """Return a fingerprint of this rank's next examples, which is empty if they are random, and a batch of them."""
    draw = feed.peek()
    indices = draw.indices[:NEXT_EXAMPLES]
    if not len(indices):
        indices = np.arange(1)
    with in_epoch(feed.batches, draw.epoch):
        first, second = (sample_of(load(replica, feed.batches, indices)) for _ in range(2))
        batch = load(replica, feed.batches, np.resize(indices, size))
    return (first if first.equals(second) else Sample()), batch


def batch_size(replica: WitnessSource) -> int:
    """Return a size that any model accepts, and that needs no more memory than training does."""
    grouping = replica.ctx.facts.grouping
    if grouping is not None and grouping.limits.tokens:
        return 1
    data = replica.data
    microbatch = math.ceil(replica.ctx.config.batch / data.num_local_batches / data.num_microbatches)
    return max(replica.ctx.facts.findings.least_examples, min(SPARE_BATCH_SIZE, microbatch))


@contextlib.contextmanager
def in_epoch(batches: BatchLoader, epoch: int) -> Iterator[None]:
    current = batches.epoch
    batches.epoch = epoch
    try:
        yield
    finally:
        batches.epoch = current


def load(replica: WitnessSource, batches: BatchLoader, indices: Indices) -> Any:
    with replica.datasets.preserved(replica.ctx.facts.loading.counters):
        seed_cpu(key_int(replica.seed, "witness"))
        return batches(indices)


def add_loss(replica: WitnessSource, witness: Witness, batch: Any) -> bool:
    """Complete ``witness``. Return False on the workers of a split model that do not have the first batch's loss."""
    first = run_loss(replica, batch)
    second = run_loss(replica, batch)
    if first is None or second is None or (replica.computes_jointly and replica.data.local_batch):
        return False

    tolerance = base_tolerance("same layout", witness.dtype) * max(1.0, abs(first.loss))
    if not math.isfinite(first.loss):
        witness.why_no_loss = "The loss of the witness batch is not finite."
    elif not abs(first.loss - second.loss) <= tolerance / 10:
        witness.why_no_loss = "The loss differs between two calls with the same random numbers."
    else:
        witness.loss = first.loss
    if first.may_be_random:
        witness.draws = witness.numerics if replica.computes_jointly else replica.ctx.device.type
    return True


def run_loss(replica: WitnessSource, batch: Any) -> TrialLoss | None:
    """Compute the loss without saving activations if possible, because the last step's gradients still exist."""
    seed = key_int(replica.seed, "witness") >> 1
    with full_precision():
        try:
            with discarding_activations():
                return replica.passes.trial_loss(copy.deepcopy(batch), seed)
        except RuntimeError:
            if replica.computes_jointly:
                raise
        return replica.passes.trial_loss(copy.deepcopy(batch), seed)  # the loss may compute gradients itself
