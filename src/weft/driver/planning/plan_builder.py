"""Construction of a run's ``Plan`` from its config, facts and pattern."""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec

from weft import cost
from weft.clusters.base import LinkSpec, all_reduce_bytes_fn
from weft.comm.link import WORLD
from weft.config import TASK_SAMPLER, Config
from weft.driver.planning.advice import advise
from weft.driver.planning.alternatives import alternatives
from weft.driver.planning.memory import describe_logits, memory_of
from weft.engine.facts import DataFacts, Facts, LoadingFacts
from weft.engine.local_batches import plan_local_batches
from weft.engine.pattern import Pattern, enumerate_processes
from weft.job.fitted_settings import ISLAND, step_options_in
from weft.job.saving import Saving
from weft.patterns.registry import options_with_defaults, unapplied_step_options
from weft.plan import MemberPlan, Plan
from weft.report.formatting import format_members
from weft.utils.shell_commands import format_arguments

BALANCE_AUTO = "local batches follow each worker's measured speed, as far as its memory allows"


def make_plan(
    config: Config,
    facts: Facts,
    pattern: Pattern,
    specs: Sequence[LinkSpec],
    total_steps: int,
    saving: Saving,
    why: str,
    more_notes: Sequence[str] = (),
    tried_s: float = 0.0,
) -> Plan:
    """Build the plan of a run.

    Args:
        specs: The run's links. The first one connects all workers.
        why: The reason for the choice of transport.
        tried_s: The step time measured in a trial, or 0 if there was none.
    """
    transport = specs[0].transport
    bytes_for = all_reduce_bytes_fn(specs)
    step = None
    if pattern.costs.shows_step_time(facts):
        step = pattern.costs.step_time(facts, config, bytes_for, transport, tried_s)
    if step is not None and pattern.capabilities.splits_model:
        step = msgspec.structs.replace(step, alternatives=alternatives(pattern, facts, config, transport))
    choices = {"link": f"{transport} ({why})", "device": f"{facts.machines.device} ({facts.machines.why_device})"}
    if config.auto:
        choices["pattern"] = f"{config.auto.name} (auto, chosen for these machines)"
    choices |= describe_collectives(specs)
    if config.balance == "auto":
        choices["balance"] = BALANCE_AUTO
    if speeds := describe_speeds(facts.machines.speeds(config.workers)):
        choices["speeds"] = speeds
    if config.loaders or facts.loading.why_in_worker:
        choices["loaders"] = describe_loaders(config, facts.loading)
    if hooks := [name for name in facts.features if name != TASK_SAMPLER or config.sampling]:
        choices["hooks"] = ", ".join(hooks)
    if config.max_workers:
        choices["workers"] = describe_worker_limits(config)
    checkpoints = saving.describe(total_steps, config.keep)
    if config.checkpoint_copy:
        checkpoints += f", with a copy in {config.checkpoint_copy}"
    members = plan_members(config, facts, pattern, transport)
    memory = members[0].memory
    about_logits = describe_logits(facts.profile.logits_share * memory.get("activations", 0), memory)
    return Plan(
        task=config.task.name,
        pattern=config.pattern_name,
        tier=pattern.tier,
        answers=pattern.answers,
        cluster=config.cluster,
        steps=total_steps,
        epochs=pattern.workload.epochs_in(total_steps, facts.data.train_examples, facts, config)
        if facts.data.train_examples
        else None,
        batch=round(pattern.workload.examples_per_update(facts, config)),
        num_parameters=facts.model.num_parameters,
        num_trainable=sum(math.prod(p.shape) for p in facts.model.params if p.trainable),
        train_examples=facts.data.train_examples,
        test_examples=facts.data.test_examples,
        dtype=facts.model.casting.dtype,
        period=pattern.recovery.sync_period(facts, config),
        fitting=pattern.resolver.suggested_options(facts, config),
        metric_goals=dict(facts.task.metric_goals),
        members=members,
        links=pattern.costs.traffic(facts, config, bytes_for, transport),
        step=step,
        advice=advise(pattern, facts, config, transport, total_steps, step),
        checkpoints=checkpoints,
        learning_rate=facts.task.learning_rate,
        choices=choices | pattern.resolver.choices(facts, config, transport),
        notes=[
            *([describe_task_settings(config)] if config.task_settings else []),
            *pattern.notes(facts, config),
            *([facts.findings.unsaved] if facts.findings.unsaved else []),
            *([about_logits] if about_logits else []),
            *facts.findings.about_data,
            *([f"data: partition {config.partition}"] if config.partition != "shuffle" else []),
            *more_notes,
        ],
        config={k: v for k, v in msgspec.to_builtins(config).items() if k != "task"},
    )


def describe_task_settings(config: Config) -> str:
    """List the options and the settings that are in effect because a trainer's arguments ask for them."""
    own = step_options_in(config.pattern_options).items()
    options = dict(each for each in step_options_in(options_with_defaults(config)).items() if each not in own)
    options.pop(ISLAND, None)
    names = [name for name in ("seed", "eval_every", "eval_batch") if config.is_from_task(name)]
    text = f"The global batch has {config.batch:,} examples."
    if flags := format_arguments({**{name: getattr(config, name) for name in names}, "pattern_options": options}):
        text += f" The trainer's arguments set {flags}."
    if unapplied := unapplied_step_options(config):
        text += f" They also ask for {' and '.join(unapplied)}, which this pattern does not have."
    return text


def describe_speeds(speeds: Sequence[float]) -> str:
    """Name the workers that are slower than the fastest, or return "" if all count as equal."""
    fastest = max(speeds)
    slower: dict[str, list[int]] = {}
    for rank, speed in enumerate(speeds):
        if speed < fastest:
            slower.setdefault(f"{speed / fastest:.0%}", []).append(rank)
    parts = [f"{format_members('worker', ranks)} at {share}" for share, ranks in slower.items()]
    return f"{', '.join(parts)} of the fastest worker's speed" if parts else ""


def describe_loaders(config: Config, loading: LoadingFacts) -> str:
    if loading.why_in_worker:
        reason = loading.why_in_worker.partition(". ")[0]
        return f"0 ({reason}{', which is saved' if loading.saves_state and not loading.unsaved else ''})"
    return f"up to {config.loaders} per worker (as requested)"


def plan_members(config: Config, facts: Facts, pattern: Pattern, transport: str) -> list[MemberPlan]:
    """Return the role, local batch size and predicted memory of each process."""
    examples = examples_by_worker(config, facts.data, pattern)
    if config.balance == "auto":
        examples = list(plan_local_batches(pattern.costs, facts, config).sizes)
    memory = memory_of(pattern, facts, config, transport)
    return [
        MemberPlan(
            role=role.name,
            member=m,
            device=facts.machines.device if role.uses_gpu else "cpu",
            does=role.does,
            examples_per_step=examples[m] if m < len(examples) else 0,
            memory=memory
            if role.name == "worker"
            else pattern.costs.process_memory(role.name, m, facts, config.workers, transport),
        )
        for m, role in enumerate_processes(pattern.roles(config.workers))
    ]


def examples_by_worker(config: Config, data: DataFacts, pattern: Pattern) -> list[int]:
    """Return each worker's local batch size, or an empty list if the pattern forms its own batches."""
    if data.owned:
        return [round(config.batch * owned / sum(data.owned)) for owned in data.owned]
    if pattern.workload.forms_own_batches:
        return []
    num = pattern.workload.num_local_batches(config.workers)
    shares = (pattern.workload.local_batch_of(rank, config.workers) for rank in range(config.workers))
    return [config.batch * (share + 1) // num - config.batch * share // num for share in shares]


def describe_collectives(specs: Sequence[LinkSpec]) -> dict[str, str]:
    """Describe which all-reduce algorithm each process group uses for which message sizes.

    Transports that choose their own algorithm, such as NCCL, are omitted.
    """
    descriptions: dict[str, str] = {}
    for spec in specs:
        if spec.aside or spec.frames or spec.pipelined:  # these links carry no all-reduce of their own
            continue
        between = len(spec.hosts) if spec.transport == cost.HIERARCHICAL else spec.world
        if spec.transport in (cost.HIERARCHICAL, *cost.MESSAGE_TRANSPORTS) and between > 1:
            name = "collective" if spec.group == WORLD else f"collective of {spec.group}"
            descriptions.setdefault(name, cost.describe_algorithms(between, spec.collective, spec.speed))
    return descriptions


def describe_worker_limits(config: Config) -> str:
    waits = f"; training waits if there are fewer than {config.min_workers}" if config.min_workers > 1 else ""
    return f"{config.workers} at the start; others may join, up to {config.max_workers}{waits}"
