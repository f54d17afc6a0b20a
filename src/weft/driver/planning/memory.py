"""Predicts the memory that a run needs on a GPU, in a process and on a host, and checks that it is available."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from weft.clusters.base import Session
from weft.config import Config
from weft.engine.facts import Facts, ModelFacts
from weft.engine.machines import LIBRARY_BYTES, PROCESS_BYTES, Machines
from weft.engine.pattern import Pattern, enumerate_processes
from weft.report.formatting import format_bytes

STEP = "optimizer step"


@dataclass(frozen=True)
class Shortage:
    text: str
    certain: bool  # the training state alone does not fit
    is_of_servers: bool = False  # no setting of the workers can help


def memory_of(pattern: Pattern, facts: Facts, config: Config, transport: str) -> dict[str, int]:
    """Return the predicted bytes that one worker needs, by category (parameters, gradients and so on)."""
    memory = pattern.costs.worker_memory(facts, config.workers, transport)
    beyond_activations = step_bytes(memory, facts) - memory.get("activations", 0)  # which are freed before the step
    if beyond_activations > 0:
        memory = memory | {STEP: beyond_activations}
    if training := facts.data.indexes.get("training"):
        memory = memory | {"data": min(training.buffer_bytes, sum(file.size for file in training.files))}
    return memory


def step_bytes(memory: Mapping[str, int], facts: Facts) -> int:
    """Return the temporaries of the optimizer's step, in a worker that holds ``memory`` for other purposes."""
    optimizer = facts.optimizer
    stepped = memory.get("optimizer", 0) / optimizer.state_bytes if optimizer.state_bytes else 0.0
    return round(optimizer.temporaries.copies * stepped * facts.model.trainable_bytes)


def lean_step_advice(nbytes: int, option: str) -> str:
    return f"Pass {option} to the optimizer, whose step otherwise takes {format_bytes(nbytes)} of temporary tensors."


def host_memory_of(pattern: Pattern, facts: Facts, config: Config, transport: str, session: Session) -> dict[str, int]:
    """Return the predicted bytes of main memory on the first host, by category and without snapshots."""
    workers = _local_workers(facts.machines, config)
    servers = [sum(each.values()) for each in _local_servers(pattern, facts, config, transport, session)]
    memory = {purpose: workers * nbytes for purpose, nbytes in _main_memory(pattern, facts, config, transport).items()}
    return memory | {"servers": sum(servers), "Python": LIBRARY_BYTES + (workers + len(servers)) * PROCESS_BYTES}


def _local_servers(
    pattern: Pattern, facts: Facts, config: Config, transport: str, session: Session
) -> list[dict[str, int]]:
    return [
        pattern.costs.process_memory(role.name, member, facts, config.workers, transport)
        for member, role in enumerate_processes(pattern.roles(config.workers))
        if member >= config.workers and session.is_on_first_host(member)
    ]


def _local_workers(machines: Machines, config: Config) -> int:
    return len(machines.hosts[0]) if machines.hosts else config.workers


def _staged_bytes(pattern: Pattern, model: ModelFacts) -> int:
    """Return the most bytes of full parameters that a worker has in main memory while it builds or saves the model."""
    if model.build.why_not_deferred:
        return model.param_bytes
    if not pattern.capabilities.splits_model:
        return model.param_bytes - model.sliced_bytes
    return max(p.nbytes for p in model.params)


def _main_memory(pattern: Pattern, facts: Facts, config: Config, transport: str) -> dict[str, int]:
    """Return one worker's part of ``host_memory_of``."""
    each = memory_of(pattern, facts, config, transport)
    staged = _staged_bytes(pattern, facts.model)
    if facts.machines.device != "cpu":
        transfers = 0 if transport == "nccl" else 2 * each.get("gradients", 0)  # a send and a receive buffer
        return {"data": each.get("data", 0), "staging for GPUs": max(staged, transfers)}
    # Saving writes straight from the tensors. Building is over before the gradients and the optimizer state exist.
    training = sum(each.values())
    if pattern.capabilities.splits_model:
        staged += each["parameters"]
    return {"workers": training, "building the model": max(0, staged - training)}


def worker_room(facts: Facts, config: Config) -> tuple[int, str]:
    """Return the bytes that a worker has for its tensors, or 0 if that is unknown, and words that name the limit."""
    if facts.machines.device != "cpu":
        return facts.machines.gpu_memory_left, "free on its GPU"
    rooms = facts.machines.cpu_rooms(0, _local_workers(facts.machines, config))
    return min(((nbytes, limit) for limit, nbytes in rooms.items() if nbytes > 0), default=(0, ""))


def _table_shortage(
    pattern: Pattern, facts: Facts, config: Config, transport: str, session: Session
) -> Shortage | None:
    """Return the shortage of the first host's servers if they hold sliced tables, or None."""
    servers = _local_servers(pattern, facts, config, transport, session)
    if not (facts.model.sliced_bytes and servers):
        return None
    least = min(each["parameters"] + each["optimizer"] for each in servers)
    peak = max(sum(each.values()) for each in servers) + PROCESS_BYTES
    under_limit = facts.machines.limits.process_bytes - facts.machines.limits.used_bytes
    budgets = [
        (
            len(servers),
            facts.machines.memory_left,
            "this machine",
            "of memory is free",
            ", each on its own such machine (--hosts)",
        ),
        (1, under_limit, "a server", "is left under ulimit -d", ""),
    ]
    shortages = []
    for count, left, consumer, limit, where in budgets:
        if 0 < left < count * peak:
            needed = pattern.costs.servers_needed(facts, config.workers, transport, left - PROCESS_BYTES)
            remedy = f"Use -o servers={needed} or more{where}." if needed else "Give the servers more memory."
            text = (
                f"For its share of the tables and their optimizer state, {consumer} needs about "
                f"{format_bytes(count * peak)}, but only {format_bytes(left)} {limit}. {remedy}"
            )
            shortages.append(Shortage(text, certain=left < count * least, is_of_servers=True))
    return max(shortages, key=lambda each: each.certain, default=None)


def shortage_of(pattern: Pattern, facts: Facts, config: Config, transport: str, session: Session) -> Shortage | None:
    """Return the worst shortage on the first worker's GPU, in its process or on its host, or None if the run fits."""
    if shortage := _table_shortage(pattern, facts, config, transport, session):
        return shortage
    each = memory_of(pattern, facts, config, transport)
    workers = _local_workers(facts.machines, config)

    # Only lower bounds may reject a run.
    state = sum(each.get(purpose, 0) for purpose in ("parameters", "gradients", "optimizer"))
    in_process = on_host = 0
    if facts.machines.device == "cpu":
        shared = each.get("gradients", 0) // 2 if transport == "shm" else 0  # RLIMIT_DATA ignores shared buffers
        in_process = max(state - shared, _staged_bytes(pattern, facts.model))
        on_host = workers * state
        if pattern.workload.num_stages(config.workers) > 1:  # ``state`` is that of the largest stage
            on_host = facts.training_state_bytes * workers // config.workers

    gpu_peak = sum(each.values()) - each.get("data", 0)
    process_peak = LIBRARY_BYTES + PROCESS_BYTES + sum(_main_memory(pattern, facts, config, transport).values())
    host_peak = sum(host_memory_of(pattern, facts, config, transport, session).values())
    budgets = [
        ("a worker", state, gpu_peak, facts.machines.gpu_memory_left, "of its GPU's memory is free", "more GPUs"),
        (
            "a worker",
            in_process,
            process_peak,
            facts.machines.limits.process_bytes,
            "is allowed by ulimit -d",
            "a higher limit",
        ),
        (
            "this machine's processes",
            on_host,
            host_peak,
            facts.machines.memory_left,
            "of memory is free",
            "more machines",
        ),
    ]

    sharded = "" if pattern.capabilities.splits_model else "--pattern sharded (each worker holds one shard), "
    why = ""
    if facts.model.build.why_not_deferred:
        why = f" Each worker first builds the full model ({facts.model.build.why_not_deferred})."
    warning = None
    for consumer, least, peak, left, limit, remedy in budgets:
        problem = f"but only {format_bytes(left)} {limit}.{why}"
        if 0 < left < least:
            return Shortage(
                f"The parameters, gradients and optimizer state of {consumer} take at least {format_bytes(least)}, "
                f"{problem} Use {sharded}{remedy}, or a smaller model.",
                certain=True,
            )
        if 0 < left < peak:
            advice = f"Use a smaller --batch, -o accumulate=, {sharded}or {remedy}."
            if peak == gpu_peak and peak - each.get(STEP, 0) <= left:
                advice = lean_step_advice(step_bytes(each, facts), facts.optimizer.temporaries.lean_option)
            text = f"Memory may run out: {consumer} may take {format_bytes(peak)}, {problem} {advice}"
            warning = warning or Shortage(text, certain=False)
    return warning
