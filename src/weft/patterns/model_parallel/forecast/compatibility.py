"""Checks that the task, options and cluster support model parallelism. This module does not import torch."""

from __future__ import annotations

from weft.config import Config
from weft.errors import Incompatible
from weft.patterns.model_parallel.forecast.model_split import ModelSplit
from weft.patterns.option_checks import OTHER_WRITES, SET_BY_STEPS, WRITE_IN_PLACE, check_accumulate, check_autocast


def check(split: ModelSplit, config: Config, pattern: str, autocast: str) -> None:
    """Raise ConfigError for an unsupported setup, before any worker starts. ``pattern`` is the pattern's name."""
    facts, layout = split.facts, split.layout
    check_autocast(autocast, config.dtype)
    if config.cluster == "inprocess" and config.workers > 1:
        raise Incompatible(
            f"{pattern} needs a process for each worker (torch keeps process groups in globals): use --cluster local."
        )
    if facts.device != "cpu":
        raise Incompatible(
            f"{pattern} runs on CPUs so far, and the device is a GPU: use --device cpu, or --pattern allreduce."
        )
    if sparse := [p.name for p in facts.params if p.sparse]:
        raise Incompatible(
            f"{pattern} cannot take the sparse gradients of {', '.join(sparse)}: make them dense (sparse=False), or use --pattern allreduce."
        )
    if not split.gathers_twice and layout.sharded == 1 < config.workers:
        raise Incompatible(
            f"reshard=false is of parameters that are spread over workers, and {layout} spreads none: leave it out, or add workers on that axis."
        )
    if facts.side_effects.writes_parameter and layout.sharded * layout.pipeline > 1:
        raise Incompatible(
            f"{facts.side_effects.writes_parameter}, of which a worker has a part here, or one copy of several: let the optimizer do it (a step of your own). {OTHER_WRITES}"
        )
    if facts.side_effects.sets_optimizer_option and layout.pipeline > 1:
        raise Incompatible(
            f"{facts.side_effects.sets_optimizer_option}, and in a pipeline each stage runs loss several times in a step: {SET_BY_STEPS}"
        )
    if facts.side_effects.freezes_parameter and layout.pipeline > 1:
        raise Incompatible(
            f"{facts.side_effects.freezes_parameter}, and in a pipeline each stage runs loss several times in a step: freeze it in model(), for the whole run, or use --pattern allreduce."
        )
    if facts.optimizer.is_random and layout.sharded < config.workers:
        raise Incompatible(
            f"each step of {facts.optimizer.name} draws random numbers, and {layout} has several workers step copies of one parameter: use --pattern sharded, or --pattern allreduce."
        )
    if reassigns := facts.side_effects.moves_parameter or facts.side_effects.reassigns_parameter:
        raise Incompatible(f"{reassigns}, and {pattern} keeps it where it is: {WRITE_IN_PLACE}")
    check_accumulate(split.accumulate, config.batch, layout.shares)
