"""Predicts how much memory the workers on a host need, and suggests remedies if they may not fit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from weft.config import Config
from weft.patterns.base import Pattern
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


def shortage_of(
    pattern: Pattern, facts: Facts, config: Config, transport: str, hosts: Sequence[Sequence[int]]
) -> Shortage | None:
    """Return a ``Shortage`` if the workers on one host are predicted not to fit in its free memory, or else None.

    Only CPU runs are checked.
    """
    if facts.device != "cpu":
        return None
    here = len(hosts[0]) if hosts else config.workers  # the free memory is that of the first host
    return memory_shortage(
        memory_of(pattern, facts, config, transport), here, facts.memory_left, pattern.capabilities.splits_model
    )


def memory_shortage(each: Mapping[str, int], workers: int, left: int, split: bool) -> Shortage | None:
    """Describe the memory shortage on a host. Return None if the workers fit, or if the free memory is unknown.

    Args:
        each: The bytes that one worker needs, by category.
        workers: The number of workers on the host.
        left: The free memory in bytes, or 0 if it is unknown.
        split: Whether the model is already sharded across workers.
    """
    state = workers * sum(each.get(purpose, 0) for purpose in ("parameters", "gradients", "optimizer"))
    whole = workers * sum(each.values())
    if not left or whole <= left:
        return None
    who = f"{workers} workers on this machine" if workers > 1 else "the worker"
    has = f"only {format_bytes(left)} of memory is free"
    sharded = "" if split else "--pattern sharded (each worker holds one shard), "
    if state > left:
        return Shortage(
            f"The parameters, gradients and optimizer state of {who} take {format_bytes(state)}, but {has}. Use "
            f"{sharded}more machines, or a smaller model.",
            True,
        )
    return Shortage(
        f"Memory may run out: {who} may take {format_bytes(whole)} at the peak of a step, but {has}. Use a smaller "
        f"--batch, -o accumulate=, {sharded}or more machines.",
        False,
    )
