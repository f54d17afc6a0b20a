"""The preflight of the ``sharded`` axis, which decides when FSDP gathers each parameter."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from torch import Tensor

from weft.engine.facts import Facts
from weft.engine.preflight.abridgement import Abridgement
from weft.patterns.model_parallel.planning.facts import ShardingFacts, expert_parameters
from weft.patterns.model_parallel.preflight.block_usage import trace_usage
from weft.patterns.model_parallel.preflight.gather_precision import with_half_gathers
from weft.patterns.model_parallel.preflight.parameter_checks import check_modes
from weft.patterns.model_parallel.preflight.split_trial import SplitTrial
from weft.patterns.model_parallel.sharding.blocks import is_gathered_at_once


def learn(trial: SplitTrial, facts: Facts) -> Facts:
    pattern = trial.pattern
    tried = trial.tried
    check_modes(tried.task, tried.model)
    if is_gathered_at_once(tried.task, tried.model, tried.config.grain_bytes):
        sharding = ShardingFacts(is_small=True)
    else:
        # More examples reach more branches of the loss.
        sharding = trial.probe_loss(partial(plan_gathers, trial, facts), tried.first_examples)
    facts = facts.with_family(sharding)

    options = pattern.step_options
    if not options.uses_autocast:
        return facts
    loss = trial.loss_of(tried.microbatch)
    return with_half_gathers(options.autocast_dtype, tried, facts, loss)


def plan_gathers(trial: SplitTrial, facts: Facts, loss: Callable[[], Tensor]) -> ShardingFacts:
    """Decide which parameters each block gathers. All others stay gathered while ``loss`` and its backward pass run."""
    model = trial.tried.model
    abridgement = Abridgement.of(model)
    usage = trace_usage(model, trial.blocks, loss, trial.pattern.reshard_after_forward)
    needed = usage.used_outside.union(abridgement.extend(usage.exposed))
    sharded = {p.name for p in facts.model.params if p.shape and not p.sparse}
    if trial.layout.experts > 1:
        sharded -= expert_parameters(facts)
    names = {p: name for name, p in model.named_parameters() if name in sharded}
    outside = {p for p, name in names.items() if name in needed}

    full_size = abridgement.full_size(model.named_parameters())
    block_bytes = {}
    for block_name, block in trial.blocks.items():
        if own := [names[p] for p in block.parameters() if p in names and p not in outside]:
            block_bytes[block_name] = sum(full_size[name].nbytes for name in own)
    return ShardingFacts(
        block_bytes=block_bytes,
        calls=[name for name in usage.calls if name in block_bytes],
        used_outside=[name for p, name in names.items() if p in outside],
        changed_in_place=[name for name in block_bytes if abridgement.source(name) in usage.changing_inputs],
    )
