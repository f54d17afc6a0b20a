"""What `--check-equivalence` compares: which steps, and how much they may differ."""

from __future__ import annotations

import math

import msgspec

from weft.config import Config
from weft.errors import ConfigError, Incompatible
from weft.patterns.base import Pattern
from weft.patterns.facts import Facts

TOLERANCES = {"float64": 1e-9, "float32": 1e-5}
F16 = 2.0**-8  # float16, whose sums lose some of its 11 bits
BF16 = 2.0**-8  # the largest relative error of rounding to bfloat16


class Loop(msgspec.Struct, frozen=True):
    """What the options of a pattern change in the arithmetic of a step."""

    accumulate: int
    autocast: bool
    clip_norm: float | None


class Order(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What the members of both sides are told."""

    config: Config
    facts: Facts
    total_steps: int
    steps: int  # to be compared
    loop: Loop
    tolerance: float
    folder: str


def loop_of(pattern: Pattern, microbatches: int = 1) -> Loop:
    """``microbatches``: of a pipeline, into which it cuts a share."""
    inner = getattr(pattern, "within", pattern)
    return Loop(
        max(getattr(inner, "accumulate", 1), microbatches),
        getattr(inner, "autocast", "none") == "bf16",
        getattr(inner, "clip_norm", None),
    )


def microbatches_of(facts: Facts) -> int:
    return facts.pipeline.microbatches if facts.pipeline else 1


def tolerance_of(config: Config, loop: Loop, facts: Facts) -> float:
    """The largest allowed difference of two gradients, relative to the norm of one process's.

    Sums in another order: some ulps, far below the tolerances of float64 and float32. Under autocast the gradient g_i of each of n pieces
    of the global batch is rounded to bfloat16, by u |g_i| at most, where one process rounds their sum g, by u |g|: together
    u (sum |g_i| + |g|). Pieces of a batch agree or are independent, so sum |g_i| <= sqrt(n) |g|, and the bound is u (1 + sqrt(n)).
    """
    if config.tolerance is not None:
        return config.tolerance
    if loop.autocast or any(p.trainable and p.dtype == "bfloat16" for p in facts.params):
        return BF16 * (1 + math.sqrt(config.workers * loop.accumulate))
    return max(TOLERANCES.get(p.dtype, F16) for p in facts.params if p.trainable)


def announce(config: Config, facts: Facts, pattern: Pattern, total_steps: int) -> dict[str, str]:
    """A line for the plan; refuses what cannot be compared."""
    steps = config.check_equivalence
    if not steps:
        return {}
    if steps > total_steps:
        raise ConfigError(
            f"check_equivalence={steps} is more than the {total_steps} steps of the run: give at most {total_steps}."
        )
    if why := pattern.why_not_equivalent(facts, steps):
        raise Incompatible(f"check_equivalence={steps} is not possible: {why}.")
    tolerance = tolerance_of(config, loop_of(pattern, microbatches_of(facts)), facts)
    return {
        "equivalence": f"first {steps} steps are compared with one process's, to {tolerance:.2g} of the gradient's norm"
    }
