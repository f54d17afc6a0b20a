"""The result of `--check-equivalence`, and the messages that explain it."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import msgspec

from weft.engine.aspects import Workload
from weft.engine.facts import Facts
from weft.engine.tolerances import base_tolerance
from weft.utils.name_lists import counted


class StepComparison(msgspec.Struct, frozen=True, kw_only=True):
    """How the workers' gradient and update differ from those of a single reference process in one step.

    Attributes:
        difference: The difference over all parameters, relative to the norm of the full reference gradient.
        name: The parameter whose gradient differs most.
        worst: The difference in that parameter, relative to the norm of the full reference gradient.
        own: The same difference, relative to the norm of that parameter's reference gradient.
        update_difference: The difference in the parameters after the update, relative to the size of all updates.
        update_name: The parameter that differs most after the update.
        is_zero: Whether the reference gradient is zero, so that an agreement shows nothing.
    """

    step: int
    difference: float
    loss: float
    loss_difference: float
    name: str
    shape: tuple[int, ...]
    worst: float
    own: float
    update_difference: float = 0.0
    update_name: str = ""
    is_zero: bool = False


class Equivalence(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an equivalence check, which compares the workers' steps with those of a single process.

    Attributes:
        by_shares: Whether the single process computed each local batch with that worker's random state. This is
            necessary if the task uses random numbers.
        steps: The compared steps, up to the first one that differs by more than ``tolerance``.
        agrees_by_shares: Whether the difference disappears when the single process computes the local batches one by
            one.
        is_divided: Whether the single process had to divide the global batch as the workers do.
        about_loss: The preflight's evidence that this division changes the gradient, if there is any.
        not_compared: What else the check could not compare, as noun phrases.
    """

    tolerance: float
    update_tolerance: float
    by_shares: bool
    steps: list[StepComparison]
    agrees_by_shares: bool = False
    is_divided: bool = False
    about_loss: str = ""
    not_compared: list[str] = []

    @property
    def worst(self) -> StepComparison:
        return max(self.steps, key=lambda s: s.difference if math.isfinite(s.difference) else math.inf)

    @property
    def holds(self) -> bool:
        return self.updates_agree and self.worst.difference <= self.tolerance and not self.about_loss

    @property
    def updates_agree(self) -> bool:
        return self.steps[-1].update_difference <= self.update_tolerance

    @property
    def parameter(self) -> str:
        """The name of the parameter that differs most."""
        return self.worst.name if self.updates_agree else self.steps[-1].update_name

    @property
    def text(self) -> str:
        if all(step.is_zero for step in self.steps):
            return "inconclusive, because all gradients were zero"
        bound = f"within {format_upper_bound(self.worst.difference)} over {counted(len(self.steps), 'step')}"
        text = f"equal to a single process {bound}"
        missing = self.not_compared
        if self.is_divided:
            text = f"matches a reference that divides batches like the run {bound}, using each worker's random state"
            missing = ["an undivided batch, because the task draws random numbers", *missing]
        return f"{text}; not compared: {'; '.join(missing)}" if missing else text

    @property
    def values(self) -> dict[str, Any]:
        """The values of the event that reports this result."""
        return {"text": self.text, "detail": describe_worst_step(self), **msgspec.to_builtins(self)}


class CheckedRun(NamedTuple):
    """What the explanation of a failed check depends on."""

    facts: Facts
    workload: Workload[Any]
    workers: int


def format_upper_bound(value: float) -> str:
    """Format ``value`` with two significant digits, rounding up so that it remains an upper bound."""
    if not value or not math.isfinite(value):
        return f"{value:g}"
    unit = 10.0 ** (math.floor(math.log10(value)) - 1)
    return f"{math.ceil(value / unit - 1e-9) * unit:.2g}"


def describe_worst_step(equivalence: Equivalence) -> str:
    """Describe the step with the largest difference."""
    step = equivalence.worst
    shape = "x".join(map(str, step.shape)) or "scalar"
    relative = (
        f"{format_upper_bound(step.own)} of its own norm"
        if math.isfinite(step.own)
        else "no gradient in a single process"
    )
    return (
        f"step {step.step}: {format_upper_bound(step.difference)} of the gradient norm; largest in {step.name} "
        f"({shape}), {format_upper_bound(step.worst)} ({relative}); loss {step.loss:.6g}, off by "
        f"{format_upper_bound(step.loss_difference)}"
    )


def failure_message(equivalence: Equivalence, run: CheckedRun) -> str:
    if equivalence.about_loss:
        return (
            "Not equal to a single process: the workers match only a reference that divides batches as they do. "
            f"{equivalence.about_loss.removesuffix('.')}. Nothing was trained. To train anyway, remove "
            "--check-equivalence."
        )
    if equivalence.updates_agree:
        finding = f"{equivalence.tolerance:.2g} at {describe_worst_step(equivalence)}. {cause(equivalence, run)}"
    else:
        finding = f"{equivalence.update_tolerance:.2g} at {describe_wrong_update(equivalence.steps[-1], run)}"
    return (
        f"Not equal to a single process: the difference exceeds {finding} Nothing was "
        "trained. To train anyway, remove --check-equivalence. To allow a larger difference, set --tolerance."
    )


def describe_wrong_update(step: StepComparison, run: CheckedRun) -> str:
    """Describe a step whose gradients agree but whose update does not, and give the likely cause."""
    finding = (
        f"step {step.step}: the gradients agree, but the parameters then differ by "
        f"{format_upper_bound(step.update_difference)} of their movement, most in {step.update_name}."
    )
    why = sharded_optimizer_cause(run) or (
        "The optimizer may read more than the gradients, or the task may write to parameters. If neither is the case, "
        "this is a bug in Weft, so please report it."
    )
    return f"{finding} {why}"


def sharded_optimizer_cause(run: CheckedRun) -> str:
    """Return a cause and a remedy if an optimizer that mixes elements updates shards, and otherwise ""."""
    optimizer = run.facts.optimizer
    if optimizer.is_elementwise or not run.workload.shards_parameters(run.workers):
        return ""
    return (
        f"The difference comes from applying {optimizer.name} to parameter shards, because it needs the full "
        "parameter (for a norm, or a low-precision matrix). Use an elementwise optimizer, or --pattern allreduce."
    )


def cause(equivalence: Equivalence, run: CheckedRun) -> str:
    """Return the likely cause of a failed equivalence check and its remedy, for the error message."""
    facts, workload, workers = run
    worst = equivalence.worst
    if not math.isfinite(worst.difference):
        return "A gradient is NaN or infinite. Lower the learning rate, or check the loss."
    running = [b.name for b in facts.model.running]
    rounding = ""
    if equivalence.tolerance >= base_tolerance("cpu", "float16"):
        rounding = " To rule out 16-bit rounding, repeat the check with --dtype float32 and without autocast."
    if equivalence.agrees_by_shares and running and facts.has_local_batch_norm:
        piece = "micro-batch" if workload.num_stages(workers) > 1 else "local batch"
        return (
            "A single process matches the workers if it computes the local batches one by one, and the model has "
            f"running statistics ({running[0]}). BatchNorm normalizes each {piece} separately. Use a per-example norm "
            "(GroupNorm, LayerNorm)."
        )
    if equivalence.by_shares and (why := workload.why_random_numbers_differ(facts)):
        return why
    if equivalence.agrees_by_shares:
        about_loss = facts.findings.about_loss or (
            "The losses of the local batches do not add up to that of their batch. If the loss is a mean that you "
            "mask by hand, define num_examples(self, batch) to return its denominator. If it compares examples (a "
            "contrastive loss, or a norm over the batch), it depends on how the batch is split"
        )
        return (
            "A single process matches the workers if it computes the local batches one by one. "
            f"{about_loss.removesuffix('.')}.{rounding}"
        )
    if len(equivalence.steps) > 1 and sharded_optimizer_cause(run):
        return f"Step 1 was equal, so the gradients are correct. {sharded_optimizer_cause(run)}{rounding}"
    shares = "even if a single process computes each local batch with that worker's random state"
    return (
        f"The difference remains {shares}. The task may use random numbers or data that the seeds of torch, numpy and "
        f"Python do not control. If it does not, this is a bug in Weft, so please report it.{rounding}"
    )
