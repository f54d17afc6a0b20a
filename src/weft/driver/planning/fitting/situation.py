"""Derives the policy's inputs from a run's config and facts, and applies its changes to the config."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from weft.config import Config
from weft.driver.planning.choices import Choices
from weft.driver.planning.fitting.policy import MemoryPlan, Remedy, Settings
from weft.driver.planning.memory import step_bytes, worker_room
from weft.driver.resume_request import changed
from weft.engine.facts import Facts, Findings
from weft.engine.step_options import validation_batch_size
from weft.errors import ConfigError
from weft.job import validation
from weft.job.fitted_settings import ISLAND, as_arguments, fitted_values, is_set_by_user
from weft.patterns import registry
from weft.patterns.registry import pattern_of
from weft.resilience.failure_policy import Failure
from weft.utils.formatting import format_bytes
from weft.verification import Check, short_reason


class Shortfall(NamedTuple):
    """Settings that do not fit. ``facts`` is None if not even the model could be measured."""

    config: Config
    facts: Facts | None
    failure: Failure


class Fit(NamedTuple):
    """The remedies with which a run repeats ``step``, the one that ``shortfall`` has prevented."""

    shortfall: Shortfall
    remedies: list[Remedy]
    step: int


def local_batch_of(config: Config) -> int:
    return config.batch // pattern_of(config).workload.num_local_batches(config.workers)


def settings_of(config: Config, facts: Facts | None) -> Settings:
    """Return the current settings. ``facts`` may come from a preflight with fewer micro-batches."""
    if facts is None:
        return Settings()
    pattern = pattern_of(config)
    workload = pattern.workload
    local_batch = local_batch_of(config)
    stages = workload.num_stages(config.workers)
    count = workload.planned_microbatches(facts.model.param_bytes, config)
    if staged := workload.stage_microbatches(facts):
        count = staged if workload.chooses_microbatches(config.workers) else max(count, staged)

    parts = config.workers if workload.forms_own_batches else workload.num_local_batches(config.workers)
    own_examples = (
        facts.data.test_examples if config.fixes_validation_batches else math.ceil(facts.data.test_examples / parts)
    )
    eval_batch = min(own_examples, validation_batch_size(config.fixed_eval_batch, math.ceil(local_batch / count)))

    divider = "microbatches" if stages > 1 else "accumulate"
    tokens = 0
    if facts.grouping:
        padded = local_batch * facts.grouping.longest
        tokens = pattern.step_options.micro_tokens or padded // facts.memory_parts(count)
        count = max(count, padded // max(1, tokens))
        if not is_set_by_user(config, "micro_tokens"):
            divider = "micro_tokens"
    return Settings(
        local_batch=local_batch,
        divider=divider,
        microbatches=count,
        micro_tokens=tokens,
        eval_batch=eval_batch,
        stages=stages,
    )


def offload_values(config: Config) -> dict[str, Any]:
    """Return the values that turn offloading on, if any. Several workers must first shard the model."""
    if config.pattern == "sharded":
        return {} if config.pattern_options.get("offload") else {"offload": True}
    return {"pattern": "sharded", "offload": True} if (config.pattern, config.workers) == ("allreduce", 1) else {}


def why_host_is_full(choices: Choices) -> str:
    """Return why the first host lacks the room for a run that offloads its state, or ""."""
    needed = sum(choices.host_memory.values())
    free = choices.resolved.facts.machines.memory_left
    if not 0 < free < needed:
        return ""
    return f"It needs {format_bytes(needed)} of host memory, but only {format_bytes(free)} is free."


def plan_of(shortfall: Shortfall, settings: Settings) -> MemoryPlan:
    config, facts, failure = shortfall
    if facts is None:
        return MemoryPlan()
    transport = "nccl" if facts.machines.device == "cuda" else "tcp"
    costs = pattern_of(config).costs
    state = costs.state_memory(facts, config.workers, transport)
    activations = costs.activation_bytes(facts)
    free, limit = worker_room(facts, config)
    if failure.gpu_memory:
        free, limit = failure.gpu_memory.room, f"on {failure.gpu_memory.name}"
    return MemoryPlan(
        state=state,
        activations=(activations + facts.profile.recomputed_bytes) // settings.microbatches,
        logits=min(activations, facts.profile.logits_bytes) // settings.microbatches,
        step=step_bytes(state, facts),
        lean_option=facts.optimizer.temporaries.lean_option,
        model_state=facts.training_state_bytes,
        largest_parameter=max(p.nbytes for p in facts.model.params),
        free=free,
        limit=limit,
        is_cpu=facts.machines.device == "cpu",
    )


def why_unavailable(config: Config, facts: Facts | None, divider: str) -> dict[Remedy, str]:
    """Return the remedies that Weft may not apply. A reason is empty if the user cannot apply the remedy either."""
    pattern = pattern_of(config)
    island = getattr(pattern, ISLAND) if ISLAND in pattern.nests else pattern
    names: dict[Remedy, str] = {
        "eval_batch": "eval_batch",
        "divide": divider,
        "recompute": "recompute",
        "shard": "pattern",
        "offload": "offload" if config.pattern == "sharded" else "pattern",
    }
    reasons = {remedy: f"You have set {name}." for remedy, name in names.items() if is_set_by_user(config, name)}
    if facts and why_coupled(facts):
        reasons["divide"] = why_coupled(facts)

    is_impossible: dict[Remedy, bool] = {
        "eval_batch": bool(facts and facts.global_batch.gathers),
        "divide": registry.built_in_parent(pattern) is None or bool(facts and facts.global_batch.is_used),
        "recompute": not hasattr(island, "recompute") or pattern.step_options.recompute == 1,
        "shard": config.workers == 1 or pattern.capabilities.splits_model or pattern.workload.trains_copies,
    }
    return reasons | {remedy: "" for remedy, holds in is_impossible.items() if holds}


def why_coupled(facts: Facts, parts: str = "each micro-batch") -> str:
    """Return why computing the loss on ``parts`` would change the result, or "" if nothing shows that."""
    if facts.global_batch.gathers:
        return "weft.gather needs the whole batch at once."
    if facts.task.compares_examples:
        return "The task declares that its loss compares examples."
    if facts.model.has_batch_norm or facts.findings.least_examples > 1:
        return f"BatchNorm would normalize {parts} separately."
    return facts.findings.about_loss or facts.findings.about_microbatches


def why_unverified(findings: Findings) -> str:
    why = findings.unchecked.get(Check.DIVIDED_BATCH, "The check did not run.")
    return (
        f"Weft could not verify the division, because {short_reason(why)}. Set the option yourself if the "
        "loss is a mean over examples."
    )


def with_values(config: Config, values: Mapping[str, Any]) -> Config:
    """Return ``config`` with ``values`` as Weft's choice. Raise ConfigError if they conflict with its settings."""
    arguments = as_arguments(config.pattern, values)
    arguments["pattern_options"] = changed(config.pattern_options, arguments.get("pattern_options", {}))
    if "pattern" in values:
        arguments["measured"] = None
    config = replace(config, fitted=list(dict.fromkeys([*config.fitted, *values])), **arguments)
    validation.check(config)
    return config


def with_1f1b_schedule(config: Config) -> Config:
    """Use 1F1B where the user's options allow it, because GPipe holds all micro-batches however small they are."""
    if is_set_by_user(config, "schedule"):
        return config
    try:
        return with_values(config, {"schedule": "1f1b"})
    except ConfigError:
        return config


def within_local_batch(config: Config) -> Config:
    """Cap a fitted number of micro-batches at the local batch size, which shrinks when workers are added."""
    for name, count in fitted_values(config).items():
        if name in ("accumulate", "microbatches") and count > local_batch_of(config) > 0:
            return with_values(config, {name: local_batch_of(config)})
    return config
