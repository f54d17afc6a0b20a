"""The result of `--check-equivalence`, and the messages that explain it."""

from __future__ import annotations

import math
from typing import Any

import msgspec

from weft.driver.planning.equivalence_plan import Loop
from weft.patterns.facts import Facts


class StepFound(msgspec.Struct, frozen=True, kw_only=True):
    """The comparison of one step.

    ``difference`` is the gradient difference over all parameters, and ``worst`` is that of the parameter ``name``,
    which differs most. Both are relative to the norm of the full reference gradient. ``own`` is relative to the norm of
    that parameter's reference gradient.
    """

    step: int
    difference: float
    loss: float
    loss_difference: float
    name: str
    shape: tuple[int, ...]
    worst: float
    own: float


class Equivalence(msgspec.Struct, frozen=True, kw_only=True):
    """The compared steps, up to the first one that differs by more than ``tolerance``.

    ``by_shares`` is True if the task uses random numbers, so that the reference computed each local batch with that
    worker's random state. ``agrees_by_shares`` is True if a difference disappears when the reference computes the local
    batches one by one.
    """

    tolerance: float
    by_shares: bool
    steps: list[StepFound]
    agrees_by_shares: bool = False

    @property
    def worst(self) -> StepFound:
        return max(self.steps, key=lambda s: s.difference if math.isfinite(s.difference) else math.inf)

    @property
    def holds(self) -> bool:
        return self.worst.difference <= self.tolerance

    @property
    def text(self) -> str:
        count = f"{len(self.steps)} step{'s' * (len(self.steps) > 1)}"
        how = ", each worker's share with its own random numbers" if self.by_shares else ""
        return f"equal to one process within {at_most(self.worst.difference)} over {count}{how}"

    @property
    def values(self) -> dict[str, Any]:
        """The values of the event that reports this result."""
        return {"text": self.text, "detail": in_detail(self), **msgspec.to_builtins(self)}


def at_most(value: float) -> str:
    """Format ``value`` with two significant digits, rounding up so that it remains an upper bound."""
    if not value or not math.isfinite(value):
        return f"{value:g}"
    unit = 10.0 ** (math.floor(math.log10(value)) - 1)
    return f"{math.ceil(value / unit - 1e-9) * unit:.2g}"


def in_detail(found: Equivalence) -> str:
    """Describe the step with the largest difference."""
    step = found.worst
    shape = "x".join(map(str, step.shape)) or "scalar"
    own = f"{at_most(step.own)} of its own" if math.isfinite(step.own) else "where one process has none"
    return (
        f"step {step.step}: {at_most(step.difference)} of the gradient's norm; most in {step.name} ({shape}), {at_most(step.worst)} ({own}); "
        f"loss {step.loss:.6g}, off by {at_most(step.loss_difference)}"
    )


def refusal(found: Equivalence, facts: Facts, loop: Loop) -> str:
    return (
        f"not equal to one process: more than {found.tolerance:.2g} apart at {in_detail(found)}. {cause(found, facts, loop)} "
        "Nothing was trained. To train all the same, leave --check-equivalence out; to allow more, give --tolerance."
    )


def cause(found: Equivalence, facts: Facts, loop: Loop) -> str:
    """Explain the likely cause of a difference.

    If the difference disappears when the reference computes the local batches one by one, the task causes it.
    """
    worst = found.worst
    if not math.isfinite(worst.difference):
        return "A gradient is no number: lower the learning rate, or look at the loss."
    running = [b.name for b in facts.running]
    rounding = " Under autocast=bf16 rounding alone makes some thousandths." if loop.autocast else ""
    if found.agrees_by_shares and running:
        piece = "micro-batch" if facts.pipeline else "worker's share"
        return (
            f"One process that takes the batch share by share gets what the workers get, and the model has running buffers ({running[0]}): "
            f"BatchNorm normalises each {piece} by itself. Use a norm of single examples (GroupNorm, LayerNorm)."
        )
    if found.by_shares and facts.pipeline and facts.pipeline.chunks:
        return (
            "The task draws random numbers (dropout), and each stage of a pipeline draws its own for each time chunk, which no single process can "
            "take up: compare it without them, or with chunks=1."
        )
    if found.agrees_by_shares:
        about_loss = facts.about_loss or (
            "the loss of a batch is not the mean of its shares' losses, weighted as num_examples counts them. If it is a sum, return a mean. If it is a mean over something "
            "else than examples (tokens that are not padding, targets by the weights of their classes), define num_examples(self, batch) to return over how many. If it "
            "looks at the batch as a whole (a contrastive loss, a norm over the batch), it depends on the shares"
        )
        return f"One process that takes the batch share by share gets what the workers get: {about_loss}.{rounding}"
    if (
        len(found.steps) > 1
        and not facts.optimizer.is_elementwise
        and not facts.pipeline
        and (facts.tensor or facts.sharding.block_bytes)
    ):
        return (
            f"Step 1 was equal, so the gradients are: what differs is how {facts.optimizer.name} steps parts of parameters (it looks at each as a whole: a norm, a "
            f"matrix in low precision). Use an optimizer that treats each number by itself, or --pattern allreduce.{rounding}"
        )
    shares = "also if one process takes each worker's share with that worker's random numbers"
    return (
        f"So it is {shares}: the task may use random numbers or data that torch's, numpy's and Python's seeds do not govern; "
        f"if not, the layout adds up something else, and that is a fault of Weft's: please report it.{rounding}"
    )
