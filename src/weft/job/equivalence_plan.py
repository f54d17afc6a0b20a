"""Planning for `--check-equivalence`: decides whether a run can be checked, and with what tolerance."""

from __future__ import annotations

import math

import msgspec

from weft.config import Config
from weft.engine.facts import Facts
from weft.engine.pattern import Pattern
from weft.engine.tolerances import base_tolerance
from weft.errors import ConfigError, Incompatible
from weft.utils.name_lists import counted

# The prefixes of the files that the workers record.
GRADIENTS = "gradients"
PARAMETERS = "parameters"


class LoopOptions(msgspec.Struct, frozen=True):
    """The pattern options that the single reference process must also apply to compute the same gradients."""

    accumulate: int
    autocast: str  # a dtype, or ""
    clip_norm: float | None


class EquivalenceRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of an equivalence check, sent to the workers and to the single process they are compared with."""

    config: Config
    facts: Facts
    total_steps: int
    steps: int  # the number of steps to compare
    loop: LoopOptions
    folder: str

    @property
    def initial_tolerance(self) -> float:
        """The tolerance for the dtypes of the gradients. Unless the user has set it, the reference may widen it."""
        if self.config.tolerance is not None:
            return self.config.tolerance
        dtypes = {p.dtype for p in self.facts.model.params if p.trainable}
        if self.loop.autocast:
            dtypes.add(self.loop.autocast)
        return max(map(self.base_tolerance, dtypes))

    def update_tolerance(self, of_gradients: float) -> float:
        """Return the tolerance for updates. An optimizer that mixes elements may use 16 bits itself, as Muon does."""
        if self.facts.optimizer.is_elementwise:
            return of_gradients
        return max(of_gradients, self.base_tolerance("bfloat16"))

    def base_tolerance(self, dtype: str) -> float:
        """Return the accepted difference for a computation in ``dtype``, relative to the norm of the gradient.

        A different order of summation changes a few ulps, far less than the float64 and float32 tolerances. In
        bfloat16, the workers round the gradient g_i of each of n micro-batches with an error of at most u |g_i|. A
        single process rounds their sum g with an error of at most u |g|. The g_i are assumed to be aligned or
        independent, so sum |g_i| <= sqrt(n) |g|, and the relative difference is at most u (1 + sqrt(n)).
        """
        tolerance = base_tolerance("cpu" if self.facts.machines.device == "cpu" else "gpu", dtype)
        if dtype == "bfloat16":
            tolerance *= 1 + math.sqrt(self.config.workers * self.loop.accumulate)
        return tolerance


def loop_of(pattern: Pattern, microbatches: int = 1) -> LoopOptions:
    """Extract the ``LoopOptions`` of a pattern. A pipeline's ``microbatches`` count as gradient accumulation."""
    options = pattern.step_options
    return LoopOptions(max(options.accumulate, microbatches), options.autocast_dtype, options.clip_norm)


def microbatches_of(pattern: Pattern, facts: Facts) -> int:
    return facts.passes_per_step(pattern.workload.stage_microbatches(facts) or 1)


def describe_check(config: Config, facts: Facts, pattern: Pattern, total_steps: int) -> dict[str, str]:
    """Describe the equivalence check for the plan. Return an empty dict if no check was requested.

    Raises ConfigError or Incompatible if the run cannot be checked.
    """
    steps = config.check_equivalence
    if not steps:
        return {}
    if steps > total_steps:
        raise ConfigError(
            f"check_equivalence={steps} is more than the {counted(total_steps, 'step')} of the run. Use "
            f"at most {total_steps}."
        )
    if why := pattern.why_not_equivalent(facts, steps):
        raise Incompatible(f"check_equivalence={steps} is not supported here: {why}.")
    bound = "the rounding error of the task's precision"
    if config.tolerance is not None:
        bound = f"{config.tolerance:.2g} of the gradient norm"
    return {"equivalence": f"the first {steps} steps are compared with a single process, within {bound}"}
