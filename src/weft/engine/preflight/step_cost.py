"""Times a training step at two batch sizes, to separate its per-example cost from its fixed cost.

The number of calls to the task does not depend on the measured times, so the task's side effects are reproducible.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from torch import nn

from weft.config import Config
from weft.cost import StepCost
from weft.engine.checks.trial_pass import trial_pass
from weft.engine.facts import Facts
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.trial_optimizer import TrialOptimizer
from weft.task import Task

MIN_STEPS = 50  # timing would add noticeably to a shorter run
LIGHT_BYTES = 32 << 20  # with parameters and global batch activations up to this size, a step takes milliseconds
LIGHT_REPEATS = 3
FEW = 2  # examples; BatchNorm cannot take fewer


def is_light(facts: Facts, shares: int) -> bool:
    """Return True if even a global batch, which has ``shares`` local batches, takes negligible memory and time."""
    return shares * facts.activation_bytes + facts.param_bytes <= LIGHT_BYTES


def measure_step_cost(
    task: Task,
    model: nn.Module,
    stepper: TrialOptimizer,
    batch_of: Callable[[int], Any],
    facts: Facts,
    config: Config,
    shares: int,
    microbatch: int,
) -> StepCost | None:
    """Estimate the fixed, per-example and optimizer time of a step.

    A small model is timed several times at the local and the global batch size. A large model is timed on a
    micro-batch and on two examples. Return None if timing is skipped or fails. It is skipped for short, GPU, federated
    and in-process runs, and if the batch is not split.

    Args:
        batch_of: Returns a batch with the given number of examples.
        shares: The number of local batches in a global batch.
        microbatch: The number of examples in a micro-batch.
    """
    is_short = config.total_steps(facts.train_examples) < MIN_STEPS
    if (
        shares == 1
        or is_short
        or facts.device != "cpu"
        or facts.federated.client_examples
        or config.cluster == "inprocess"
    ):
        return None
    if is_light(facts, shares):
        local_batch = -(-config.batch // shares)
        sizes = [min(size, facts.train_examples or size) for size in (local_batch, config.batch)] * LIGHT_REPEATS
    elif microbatch < 2 * FEW:
        sizes = [microbatch]
    else:
        sizes = [microbatch, FEW]
    gradient_s: dict[int, list[float]] = {size: [] for size in sizes}
    optimizer_s = []
    try:
        for size in sizes:
            model.zero_grad()
            begin = time.perf_counter()
            trial_pass(task, model, batch_of(size), backward=True, undo=False)
            computed = time.perf_counter()
            stepper.step_again()
            optimizer_s.append(time.perf_counter() - computed + stepper.parts_s)
            gradient_s[size].append(computed - begin)
    except Exception:  # the task need not accept batch sizes that the run never produces
        return None
    # Noise only makes a step slower, so use the fastest time.
    abridgement = Abridgement.of(model)
    fastest = {size: abridgement.time_ratio * min(seconds) for size, seconds in gradient_s.items()}
    return fitted(fastest, abridgement.trainable_ratio * min(optimizer_s))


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
