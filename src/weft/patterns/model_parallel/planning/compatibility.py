"""Checks that the task, options and cluster support model parallelism. This module does not import torch."""

from __future__ import annotations

from weft.config import Config
from weft.engine.option_checks import OTHER_WRITES, USE_SCHEDULE, WRITE_IN_PLACE, check_accumulate, check_autocast
from weft.errors import Incompatible
from weft.patterns.model_parallel.planning.model_split import ModelSplit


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
    if sparse := [p.name for p in facts.params if p.sparse]:
        raise Incompatible(
            f"{pattern} does not support the sparse gradients of {', '.join(sparse)}. Make them dense (sparse=False), "
            "or use --pattern allreduce."
        )
    if not split.reshard_after_forward and layout.sharded == 1 and config.workers > 1:
        raise Incompatible(
            f"reshard=false only applies to sharded parameters, but the layout {layout} does not shard any. Remove "
            "the option, or use --pattern mesh with -o sharded=2 or more."
        )
    if facts.side_effects.writes_parameter and layout.sharded * layout.pipeline > 1:
        raise Incompatible(
            f"{facts.side_effects.writes_parameter}, but here each worker holds only a shard or one of several copies "
            f"of it. Do the write in a custom optimizer step. {OTHER_WRITES}"
        )
    if facts.side_effects.sets_optimizer_option and layout.pipeline > 1:
        raise Incompatible(
            f"{facts.side_effects.sets_optimizer_option}, but each pipeline stage calls loss several times per step: "
            f"{USE_SCHEDULE}"
        )
    if facts.side_effects.freezes_parameter and layout.pipeline > 1:
        raise Incompatible(
            f"{facts.side_effects.freezes_parameter}, but each pipeline stage calls loss several times per step. "
            "Freeze it in model() for the whole run, or use --pattern allreduce."
        )
    if facts.optimizer.is_random and layout.sharded < config.workers:
        raise Incompatible(
            f"{facts.optimizer.name} samples random numbers in each step. The layout {layout} keeps copies of some "
            "parameters on several workers, and those copies would diverge. Use --pattern sharded, or --pattern "
            "allreduce."
        )
    if reassigns := facts.side_effects.moves_parameter or facts.side_effects.reassigns_parameter:
        raise Incompatible(f"{reassigns}, but {pattern} keeps using the original storage: {WRITE_IN_PLACE}")
    check_accumulate(split.accumulate, config.batch, layout.shares)
