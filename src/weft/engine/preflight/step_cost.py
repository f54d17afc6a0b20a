"""The cost of a training step: whether it is negligible, and how it grows with the batch size."""

from __future__ import annotations

from weft.config import Config
from weft.cost import StepCost
from weft.engine.facts import Facts

MIN_STEPS = 50  # timing would add noticeably to a shorter run
LIGHT_BYTES = 32 << 20  # with parameters and global batch activations up to this size, a step takes milliseconds


def is_light(facts: Facts, shares: int) -> bool:
    """Return True if even a global batch, which has ``shares`` local batches, takes negligible memory and time."""
    return shares * facts.profile.activation_bytes + facts.model.param_bytes <= LIGHT_BYTES


def needs_step_cost(facts: Facts, config: Config, shares: int) -> bool:
    """Return False for short, GPU and in-process runs, and if a step has only one local batch."""
    is_short = config.total_steps(facts.data.train_examples) < MIN_STEPS
    return shares > 1 and facts.machines.device == "cpu" and not is_short and config.cluster != "inprocess"


def fitted(seconds: dict[int, float], optimizer_s: float) -> StepCost:
    """Fit fixed and per-example costs to ``seconds``, which maps one or two batch sizes to their times.

    With only one batch size, the fixed cost is taken to be zero.
    """
    few = min(seconds)
    many = max(seconds)
    example_s = seconds[many] / many
    if few < many:
        example_s = min(example_s, max(0.0, seconds[many] - seconds[few]) / (many - few))
    return StepCost(max(0.0, seconds[many] - many * example_s), example_s, optimizer_s)
