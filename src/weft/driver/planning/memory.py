"""Predicts how much memory a run needs on a host and on a GPU, and suggests remedies if it may not fit."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from weft.clusters.base import Session
from weft.config import Config
from weft.patterns.base import Pattern, enumerate_processes
from weft.patterns.facts import Facts
from weft.report.formatting import format_bytes


@dataclass(frozen=True)
class Shortage:
    text: str
    certain: bool  # parameters, gradients and optimizer state alone do not fit


def memory_of(pattern: Pattern, facts: Facts, config: Config, transport: str) -> dict[str, int]:
    """Return the predicted bytes that one worker needs, by category (parameters, gradients and so on)."""
    memory = pattern.costs.worker_memory(facts, config.workers, transport)
    if training := facts.indexes.get("training"):
        memory = memory | {"data": min(training.buffer_bytes, sum(file.size for file in training.files))}
    return memory


def host_memory_of(pattern: Pattern, facts: Facts, config: Config, transport: str, servers: Iterable[int] = ()) -> int:
    """Return the predicted bytes of main memory for the workers of one host and the processes ``servers``."""
    each, roles = memory_of(pattern, facts, config, transport), dict(enumerate_processes(pattern.roles(config.workers)))
    own = sum(each.values()) if facts.device == "cpu" else each.get("data", 0)
    return (facts.per_host or config.workers) * own + sum(
        sum(pattern.costs.process_memory(roles[member].name, member, facts, config.workers, transport).values())
        for member in servers
    )


def shortage_of(pattern: Pattern, facts: Facts, config: Config, transport: str, session: Session) -> Shortage | None:
    """Return a ``Shortage`` if the run is predicted not to fit in the free memory, or else None.

    The free memory is that of the first worker's host and GPU.
    """
    each, split = memory_of(pattern, facts, config, transport), pattern.capabilities.splits_model
    if facts.device == "cpu":
        return memory_shortage(each, len(facts.hosts[0]) if facts.hosts else config.workers, facts.memory_left, split)
    on_gpu = {purpose: nbytes for purpose, nbytes in each.items() if purpose != "data"}
    if short := memory_shortage(on_gpu, 1, facts.gpu_memory_left, split, on_gpu=True):
        return short
    processes = len(enumerate_processes(pattern.roles(config.workers)))
    servers = [member for member in range(config.workers, processes) if session.is_on_first_host(member)]
    if not 0 < facts.memory_left < (needed := host_memory_of(pattern, facts, config, transport, servers)):
        return None
    return Shortage(
        f"Main memory may run out: the {'servers and ' * bool(servers)}data buffers on this machine may take "
        f"{format_bytes(needed)}, but only {format_bytes(facts.memory_left)} is free. Use "
        + ("more hosts for the servers, or --pattern sharded." if servers else "fewer workers per host."),
        False,
    )


def memory_shortage(
    each: Mapping[str, int], workers: int, left: int, split: bool, on_gpu: bool = False
) -> Shortage | None:
    """Describe the memory shortage on a host or a GPU. Return None if the workers fit, or if the free memory is
    unknown.

    Args:
        each: The bytes that one worker needs, by category.
        workers: The number of workers that share the memory.
        left: The free memory in bytes, or 0 if it is unknown.
        split: Whether the model is already sharded across workers.
        on_gpu: Whether the memory is that of a GPU.
    """
    state = workers * sum(each.get(purpose, 0) for purpose in ("parameters", "gradients", "optimizer"))
    whole = workers * sum(each.values())
    if not left or whole <= left:
        return None
    who = f"{workers} workers on this machine" if workers > 1 else "the worker"
    who, memory, more = ("a worker", "its GPU's memory", "GPUs") if on_gpu else (who, "memory", "machines")
    has = f"only {format_bytes(left)} of {memory} is free"
    sharded = "" if split else "--pattern sharded (each worker holds one shard), "
    if state > left:
        return Shortage(
            f"The parameters, gradients and optimizer state of {who} take {format_bytes(state)}, but {has}. Use "
            f"{sharded}more {more}, or a smaller model.",
            True,
        )
    return Shortage(
        f"Memory may run out: {who} may take {format_bytes(whole)} at the peak of a step, but {has}. Use a smaller "
        f"--batch, -o accumulate=, {sharded}or more {more}.",
        False,
    )
