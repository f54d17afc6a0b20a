"""Chooses how a run saves its state: at fixed steps, or adaptively and if possible in memory."""

from __future__ import annotations

import math
from dataclasses import dataclass

from weft.config import KEEP_ALL, Config
from weft.engine.facts import Facts, ModelFacts
from weft.engine.pattern import Pattern
from weft.resilience.intervals import (
    CPU_HASH_SPEED,
    FIRST_SAVE_S,
    GPU_HASH_SPEED,
    background_interval_s,
    blocking_interval_s,
    estimated_cost_s,
    single_interval_s,
)
from weft.utils.formatting import format_bytes, format_seconds

MIN_SAVE_EVERY = 25
SECOND_SHARE = 0.1  # the most that a second snapshot may take of the memory that training leaves free


@dataclass(frozen=True)
class Saving:
    """When and where a run saves.

    Attributes:
        every: The steps between the checkpoints that the workers write to disk, or 0 for none before the end.
        is_adaptive: Whether the run also saves at times that depend on the measured cost.
        in_memory: Whether there is room for snapshots. Without it, adaptive saves go directly to disk.
        nbytes: The estimated size of a checkpoint.
        host_bytes: The most memory that snapshots take on one host.
        worker_bytes: The most that one worker writes in every save. Frozen parameters are written only once.
        hash_s: The estimated time in which a worker verifies that its frozen parameters are unchanged.
        is_single: Whether the host keeps one snapshot instead of two. Each is then written to disk, before the next one
            overwrites it.
        writes_snapshots: Whether snapshots also become checkpoints while the run trains.
    """

    every: int = 0
    is_adaptive: bool = False
    in_memory: bool = False
    nbytes: int = 0
    host_bytes: int = 0
    worker_bytes: int = 0
    hash_s: float = 0.0
    is_single: bool = False
    writes_snapshots: bool = True

    def describe(self, total_steps: int, keep: int) -> str:
        """Describe where and how often the run saves, for the plan."""
        fixed = ""
        if 0 < self.every < total_steps:
            fixed = f"every {self.every} steps and " if self.every > 1 else "every step and "
        text = f"{fixed}at the end, {'all' if keep == KEEP_ALL else f'the last {keep}'} are kept"
        if not self.is_adaptive:
            return text
        cost_s = estimated_cost_s(self.worker_bytes, self.in_memory) + self.hash_s
        often_s = blocking_interval_s(cost_s, self.in_memory)
        if self.is_single:
            often_s = round(max(often_s, single_interval_s(self.worker_bytes)))
        often = format_seconds(often_s)
        if often_s > FIRST_SAVE_S:
            often += f" (first after {format_seconds(FIRST_SAVE_S)})"
        if not self.in_memory:
            why = f"{format_bytes(self.host_bytes)} of snapshots do not fit in memory"
            return f"on disk about every {often} ({why}); also {text}"
        size = format_bytes(self.host_bytes)
        if self.is_single:
            return f"in memory ({size}) and from there to disk about every {often}; also {text}"
        if not self.writes_snapshots:
            return f"in memory ({size}) about every {often}, in case a worker fails; on disk {text}"
        rarely_s = background_interval_s(estimated_cost_s(self.worker_bytes, in_memory=False))
        rarely = format_seconds(round(max(rarely_s, often_s)))  # only a snapshot can be written
        return (
            f"in memory ({size}) about every {often}, in case a worker fails; on disk about "
            f"every {rarely}, in case the machine fails (both adapt to the measured cost); also {text}"
        )


def host_share(config: Config, facts: Facts, pattern: Pattern) -> float:
    """Return the largest share of the model that one host holds."""
    if len(facts.machines.hosts) < 2 or not pattern.capabilities.splits_model:
        return 1.0
    costs = pattern.costs
    memory = costs.offloaded_memory(facts, config.workers) or costs.worker_memory(facts, config.workers, config.link)
    held: float = memory["parameters"]
    return min(1.0, max(map(len, facts.machines.hosts)) * held / facts.model.param_bytes)


def worker_share(config: Config, facts: Facts, pattern: Pattern) -> float:
    """Return the largest share of the model that one worker saves."""
    if not pattern.capabilities.splits_model:
        return 1 / pattern.recovery.num_writers(facts)
    return host_share(config, facts, pattern) / max(map(len, facts.machines.hosts), default=config.workers)


def frozen_bytes(model: ModelFacts) -> int:
    return sum(p.nbytes for p in model.params if not p.trainable)


def bytes_per_worker(config: Config, facts: Facts, pattern: Pattern, nbytes: int, copies: int) -> int:
    """Return the most that one worker writes each time of ``nbytes``, which include ``copies`` optimizer states."""
    if not pattern.capabilities.splits_model:
        nbytes = facts.model.param_bytes + (nbytes - facts.model.param_bytes) // copies
    return round((nbytes - frozen_bytes(facts.model)) * worker_share(config, facts, pattern))


def snapshot_bytes(config: Config, facts: Facts, pattern: Pattern, nbytes: int) -> int:
    """Return the memory for the snapshots on one host, if a whole checkpoint has ``nbytes``."""
    frozen = frozen_bytes(facts.model)  # all snapshots share one copy
    if len(facts.machines.hosts) < 2:
        return frozen + 2 * (nbytes - frozen)
    share = host_share(config, facts, pattern)
    mirrored = min(share, 1 - share)  # a host has up to three snapshots, and another host's part of two
    return int(frozen * (share + mirrored) + (nbytes - frozen) * (3 * share + 2 * mirrored))


def choose_saving(config: Config, facts: Facts, pattern: Pattern, total_steps: int, used_bytes: int) -> Saving:
    """Choose the way to save. ``used_bytes`` is the memory that the run's processes are predicted to need."""
    recovery = pattern.recovery
    copies = recovery.saved_copies(config.workers)
    nbytes = facts.model.param_bytes + facts.model.buffer_bytes
    nbytes += copies * facts.optimizer.state_bytes
    if copies > 1:
        nbytes += copies * recovery.local_tensors * sum(facts.model.gradient_bytes.values())
    host_bytes = snapshot_bytes(config, facts, pattern, nbytes)
    has_launcher = config.cluster != "inprocess"  # which outlives the workers
    room = min((facts.machines.memory_left or math.inf) - used_bytes, facts.machines.limits.snapshot_bytes or math.inf)
    in_memory = has_launcher and host_bytes <= room
    worker_bytes = bytes_per_worker(config, facts, pattern, nbytes, copies)
    hash_speed = GPU_HASH_SPEED if facts.machines.device == "cuda" else CPU_HASH_SPEED
    hash_s = frozen_bytes(facts.model) * worker_share(config, facts, pattern) / hash_speed
    sizes = (nbytes, host_bytes, worker_bytes, hash_s)
    period = recovery.sync_period(facts, config)
    longest = recovery.longest_save_interval(total_steps)
    # Injected faults strike at fixed steps, so their runs should restart from fixed steps too.
    may_adapt = has_launcher and recovery.takes_snapshots and longest >= total_steps and not config.faults
    # A second snapshot must fit even if the host keeps only one, because it is needed while the disk fails.
    is_single = in_memory and len(facts.machines.hosts) < 2 and host_bytes - nbytes > SECOND_SHARE * room

    if config.save_every is not None and config.is_from_task("save_every"):
        # A trainer's arguments say which checkpoints to keep, and are no reason to recover more slowly.
        every = math.ceil(config.save_every / period) * period
        return Saving(every, may_adapt and in_memory and not is_single, in_memory, *sizes, writes_snapshots=False)
    if config.save_every is not None:
        return Saving(config.save_every, False, in_memory, *sizes)
    every = max(MIN_SAVE_EVERY, total_steps // 10)
    every = math.ceil((longest if longest < min(every, total_steps) else every) / period) * period
    if not may_adapt:
        return Saving(every, False, in_memory, *sizes)
    # If saves between the pattern's own synchronizations change the result, they must stay at the same steps.
    if recovery.pause_period(facts, config):
        every = 0
    if is_single:
        return Saving(every, True, in_memory, nbytes, nbytes, worker_bytes, hash_s, is_single=True)
    return Saving(every, True, in_memory, *sizes)
