"""The preflight of the ``sharded`` axis, which checks that FSDP gathers each parameter before it is used."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from torch import Tensor

from weft.engine.evaluation.metrics import first_evaluation
from weft.engine.facts import Facts
from weft.engine.preflight.tried_task import TriedTask
from weft.errors import TaskError
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.planning.facts import ShardingFacts
from weft.patterns.model_parallel.preflight.gather_precision import with_half_gathers
from weft.patterns.model_parallel.preflight.parameter_checks import (
    check_modes,
    check_results,
    check_uses,
)
from weft.patterns.model_parallel.preflight.split_trial import SplitTrial
from weft.patterns.model_parallel.sharding.blocks import is_gathered_at_once
from weft.patterns.model_parallel.sharding.random_skips import skippable_lists


def learn(trial: SplitTrial, facts: Facts) -> Facts:
    pattern = trial.pattern
    tried = trial.tried
    is_small = is_gathered_at_once(tried.task, tried.model, tried.config.grain_bytes)
    check_modes(tried.task, tried.model)
    skippable = [] if is_small else trial.probe_loss(partial(skippable_lists, tried.model, trial.blocks), trial.few)
    # More examples reach more branches of the loss.
    trial.probe_loss(partial(check_sharded_loss, pattern, tried, facts), tried.first_examples)
    sharding = ShardingFacts(
        block_bytes={} if is_small else ShardingFacts.of(facts).block_bytes,
        is_small=is_small,
        skippable_lists=skippable,
        evaluates_outside_blocks=evaluates_outside_blocks(tried) and not is_small,
    )
    facts = facts.with_family(sharding)

    options = pattern.step_options
    if not (options.uses_autocast and tried.config.gathers_bf16):
        return facts
    reshards = pattern.reshard_after_forward and not is_small
    loss = trial.loss_of(tried.microbatch)
    return with_half_gathers(options.autocast_dtype, tried, facts, loss, reshards)


def check_sharded_loss(pattern: SplitPattern, tried: TriedTask, facts: Facts, loss: Callable[[], Tensor]) -> None:
    """Check that FSDP would have each parameter gathered whenever ``loss`` or its backward pass needs it."""
    check = partial(check_uses, tried.task, tried.model, loss, freezes=bool(facts.side_effects.freezes_parameter))
    if pattern.reshard_after_forward:  # one forward pass serves both checks
        check_results(tried.task, tried.model, partial(check, stays=False))
    else:
        check(stays=True)


def evaluates_outside_blocks(tried: TriedTask) -> bool:
    """Return True if the evaluation uses a block's parameters without calling the block."""
    try:
        for batch in tried.evaluation.batches:
            evaluate = partial(first_evaluation, tried.task, tried.model, batch)
            check_uses(tried.task, tried.model, evaluate, stays=False, has_root=True)
    except TaskError:
        return True
    return False
