"""Predicts the memory that a run needs on a GPU, in a process and on a host, and checks that it is available."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from weft.clusters.base import Session
from weft.config import Config
from weft.engine.facts import Facts, ModelFacts
from weft.engine.machines import LIBRARY_BYTES, PROCESS_BYTES, Machines
from weft.engine.pattern import Pattern, enumerate_processes
from weft.utils.formatting import format_bytes
from weft.utils.manual_pages import with_page

STEP = "optimizer step"
VALIDATION = "validation"
LARGE_LOGITS_BYTES = 32 << 20  # smaller ones are not worth another loss
OFFLOADED_STATE = "offloaded state"


@dataclass(frozen=True)
class Shortage:
    text: str
    certain: bool  # the training state alone does not fit
    is_of_servers: bool = False  # no setting of the workers can help


class WorkerNeeds(NamedTuple):
    memory: dict[str, int]  # like ``memory_of``, for this worker
    main_memory: dict[str, int]  # its part of its host's
    staged_bytes: int

    @property
    def state_bytes(self) -> int:
        return sum(self.memory.get(purpose, 0) for purpose in ("parameters", "gradients", "optimizer"))


class Budget(NamedTuple):
    """A limit of ``left`` bytes for a ``consumer`` that needs ``peak``, and certainly ``least``."""

    consumer: str
    least: int
    peak: int
    left: int
    limit: str
    remedy: str
    step_bytes: int = 0  # of the peak, if it is that of a GPU


def memory_of(pattern: Pattern, facts: Facts, config: Config, transport: str) -> dict[str, int]:
    """Return the predicted bytes that one worker needs, by category (parameters, gradients and so on)."""
    return _with_step_and_data(pattern.costs.worker_memory(facts, config.workers, transport), facts)


def _with_step_and_data(memory: dict[str, int], facts: Facts) -> dict[str, int]:
    # The optimizer's step and the validation reuse the memory of the passes, so only their excess counts.
    freed = memory.get("activations", 0)
    gathered = 0
    if facts.profile.is_traced:
        freed += memory.get("temporaries", 0)
        gathered = memory.get("gathered", 0)
    needs = {STEP: step_bytes(memory, facts) - gathered, VALIDATION: facts.profile.validation_bytes}
    for purpose, nbytes in needs.items():
        if nbytes > freed:
            memory = memory | {purpose: nbytes - freed}
            freed = nbytes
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


def describe_logits(nbytes: float, memory: Mapping[str, int]) -> str:
    """Recommend a chunked loss if ``nbytes`` of logits and their gradients dominate a worker's ``memory``."""
    if nbytes < max(LARGE_LOGITS_BYTES, memory.get("activations", 0) / 2, sum(memory.values()) / 4):
        return ""
    text = f"The logits and their gradients take about {format_bytes(round(nbytes))}, which a chunked loss would avoid."
    return with_page(text, "chunked_loss")


def host_memory_of(
    pattern: Pattern, facts: Facts, config: Config, transport: str, session: Session | None
) -> dict[str, int]:
    """Return the predicted bytes of main memory on the first host, by category and without snapshots."""
    needs = _worker_needs(pattern, facts, config, transport)[: _local_workers(facts.machines, config)]
    return _host_memory(needs, _local_servers(pattern, facts, config, transport, session))


def _host_memory(workers: Sequence[WorkerNeeds], servers: Sequence[Mapping[str, int]]) -> dict[str, int]:
    memory = {purpose: sum(each.main_memory[purpose] for each in workers) for purpose in workers[0].main_memory}
    memory["servers"] = sum(sum(each.values()) for each in servers)
    memory["Python"] = LIBRARY_BYTES + (len(workers) + len(servers)) * PROCESS_BYTES
    return memory


def _worker_needs(pattern: Pattern, facts: Facts, config: Config, transport: str) -> list[WorkerNeeds]:
    staged = _staged_bytes(pattern, facts.model)
    offloaded = sum(pattern.costs.offloaded_memory(facts, config.workers).values())

    @functools.cache  # most workers of a large run need the same
    def needs_of(*predicted: tuple[str, int]) -> WorkerNeeds:
        memory = _with_step_and_data(dict(predicted), facts)
        main_memory = _main_memory(memory, staged, pattern, facts, transport)
        return WorkerNeeds(memory, ({OFFLOADED_STATE: offloaded} if offloaded else {}) | main_memory, staged)

    return [needs_of(*each.items()) for each in pattern.costs.memory_by_rank(facts, config, transport)]


def _local_servers(
    pattern: Pattern, facts: Facts, config: Config, transport: str, session: Session | None
) -> list[dict[str, int]]:
    return [
        pattern.costs.process_memory(role.name, member, facts, config.workers, transport)
        for member, role in enumerate_processes(pattern.roles(config.workers))
        if member >= config.workers and session and session.is_on_first_host(member)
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


def _main_memory(each: dict[str, int], staged: int, pattern: Pattern, facts: Facts, transport: str) -> dict[str, int]:
    """Return the part of ``host_memory_of`` for a worker that needs ``each`` for training."""
    if facts.machines.device != "cpu":
        transfers = 0 if transport == "nccl" else 2 * each.get("gradients", 0)  # a send and a receive buffer
        return {"data": each.get("data", 0), "staging for GPUs": max(staged, transfers)}
    # Saving writes straight from the tensors. Building is over before the gradients and the optimizer state exist.
    training = sum(each.values())
    if pattern.capabilities.splits_model:
        staged += each["parameters"]
    return {"workers": training, "building the model": max(0, staged - training)}


def worker_room(facts: Facts, config: Config) -> tuple[int, str]:
    """Return the least bytes that a worker has for its tensors, or 0 if unknown, and words that name the limit."""
    machines = facts.machines
    if machines.device != "cpu":
        return machines.gpu_memory_left, "free on its GPU"
    hosts = machines.for_fewer(config.workers).hosts or [range(config.workers)]
    rooms = (room for ranks in hosts for room in machines.cpu_rooms(ranks[0], len(ranks)).items())
    return min(((nbytes, limit) for limit, nbytes in rooms if nbytes > 0), default=(0, ""))


def _table_shortage(
    pattern: Pattern, facts: Facts, config: Config, transport: str, session: Session | None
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


def _budgets(
    pattern: Pattern, facts: Facts, config: Config, transport: str, session: Session | None
) -> Iterator[Budget]:
    """Yield the limits of each GPU, process and host."""
    machines = facts.machines
    needs = _worker_needs(pattern, facts, config, transport)
    servers = _local_servers(pattern, facts, config, transport, session)
    is_cpu = machines.device == "cpu"
    for ranks in machines.hosts or [range(config.workers)]:
        ranks = [rank for rank in ranks if rank < config.workers]
        if not ranks:
            continue
        host = machines.host_memory(ranks[0])
        name = session.host_names[ranks[0]] if ranks[0] and session and session.host_names else ""

        for rank in ranks:
            own = needs[rank]
            worker = f"worker {rank}{name and f' on {name}'}" if rank else "a worker"
            peak = sum(own.memory.values()) - own.memory.get("data", 0)
            limit = "of its GPU's memory is free"
            step = own.memory.get(STEP, 0)
            yield Budget(worker, own.state_bytes, peak, machines.gpu_bytes(rank), limit, "more GPUs", step)

            shared = own.memory.get("gradients", 0) // 2 if transport == "shm" else 0  # RLIMIT_DATA ignores it
            least = max(own.state_bytes - shared, own.staged_bytes) if is_cpu else 0
            peak = LIBRARY_BYTES + PROCESS_BYTES + sum(own.main_memory.values())
            yield Budget(worker, least, peak, host.limits.process_bytes, "is allowed by ulimit -d", "a higher limit")

        workers = [needs[rank] for rank in ranks]
        least = sum(each.state_bytes if is_cpu else each.main_memory.get(OFFLOADED_STATE, 0) for each in workers)
        peak = sum(_host_memory(workers, [] if ranks[0] else servers).values())
        processes = f"the processes on {name}" if name else "this machine's processes"
        yield Budget(processes, least, peak, host.free_bytes, "of memory is free", "more machines")


def shortage_of(
    pattern: Pattern, facts: Facts, config: Config, transport: str, session: Session | None
) -> Shortage | None:
    """Return the worst shortage on any GPU, in any process or on any host, or None if the run fits."""
    if shortage := _table_shortage(pattern, facts, config, transport, session):
        return shortage

    sharded = "" if pattern.capabilities.splits_model else "--pattern sharded (each worker holds one shard), "
    why = ""
    if facts.model.build.why_not_deferred:
        why = f" Each worker first builds the full model ({facts.model.build.why_not_deferred})."
    warning = None
    for consumer, least, peak, left, limit, remedy, step in _budgets(pattern, facts, config, transport, session):
        problem = f"but only {format_bytes(left)} {limit}.{why}"
        if 0 < left < least:  # only a lower bound may reject a run
            return Shortage(
                f"The parameters, gradients and optimizer state of {consumer} take at least {format_bytes(least)}, "
                f"{problem} Use {sharded}{remedy}, or a smaller model.",
                certain=True,
            )
        if 0 < left < peak:
            advice = f"Use a smaller --batch, -o accumulate=, {sharded}or {remedy}."
            if peak - step <= left and facts.optimizer.temporaries.lean_option:
                nbytes = step_bytes(memory_of(pattern, facts, config, transport), facts)
                advice = lean_step_advice(nbytes, facts.optimizer.temporaries.lean_option)
            text = f"Memory may run out: {consumer} may take {format_bytes(peak)}, {problem} {advice}"
            warning = warning or Shortage(text, certain=False)
    return warning
