"""Checks that the task, options and cluster support model parallelism."""

from __future__ import annotations

from weft.config import Config
from weft.engine.option_checks import OTHER_WRITES, WRITE_IN_PLACE, check_accumulate, check_autocast
from weft.errors import Incompatible
from weft.patterns.model_parallel.layout import EXPERT_COPIES, PIPELINE, SHARDED
from weft.patterns.model_parallel.planning import offloading
from weft.patterns.model_parallel.planning.forecast import axes_of
from weft.patterns.model_parallel.planning.model_split import ModelSplit, trainable


def check(split: ModelSplit, config: Config, pattern: str, autocast: str) -> None:
    """Raise ConfigError for an unsupported setup, before any worker starts. ``pattern`` is the pattern's name."""
    facts = split.facts
    layout = split.layout
    check_autocast(autocast, config.dtype)
    if config.cluster == "inprocess" and config.workers > 1:
        raise Incompatible(
            f"--pattern {pattern} needs one process per worker, but --cluster inprocess runs all workers in a single "
            "process. Use --cluster local."
        )
    if layout.offloads:
        offloading.check(split, config)
    is_only_sharded = layout.sharded > 1 and layout.tensor == layout.pipeline == 1
    sparse = [p.name for p in facts.model.params if p.sparse]
    if sparse and not is_only_sharded and config.workers > 1:
        raise Incompatible(
            f"{pattern} does not support the sparse gradients of {', '.join(sparse)}. Make them dense (sparse=False), "
            "or use --pattern sharded, allreduce or ps."
        )
    if not split.reshard_after_forward and not layout.uses(SHARDED) and config.workers > 1:
        raise Incompatible(
            f"reshard=false only applies to sharded parameters, but the layout {layout} does not shard any. "
            "Remove the option, or use fewer replicas under sharded, or -o sharded=2 or more under mesh."
        )
    if facts.side_effects.writes_parameter and (layout.uses(SHARDED) or layout.uses(PIPELINE)):
        raise Incompatible(
            f"{facts.side_effects.writes_parameter}, but here each worker holds only a shard or one of several copies "
            "of it. Move the write to the task's after_update(model), or turn it off if the model has a setting for "
            f"it. {OTHER_WRITES}"
        )
    for axis in axes_of(split):
        axis.check()
    if facts.optimizer.is_random and (layout.sharded < config.workers or layout.uses(EXPERT_COPIES)):
        raise Incompatible(
            f"{facts.optimizer.name} samples random numbers in each step. The layout {layout} keeps copies of some "
            "parameters on several workers, and those copies would diverge. Use --pattern sharded, or --pattern "
            "allreduce."
        )
    if facts.optimizer.is_random and (
        copied := [p for p in trainable(facts.model.params) if p.name in split.duplicated_params]
    ):
        raise Incompatible(
            f"{facts.optimizer.name} samples random numbers in each step, so the workers' copies of {copied[0].name!r} "
            "would diverge. Give a scalar the shape (1,) and a table sparse=False, or use --pattern allreduce."
        )
    if reassigns := facts.side_effects.moves_parameter or facts.side_effects.reassigns_parameter:
        raise Incompatible(f"{reassigns}, but {pattern} keeps using the original storage: {WRITE_IN_PLACE}")
    check_accumulate(split.accumulate, config.batch, layout.shares)
