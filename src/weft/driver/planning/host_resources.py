"""Gives each worker the speed and the memory that the check of its host has found."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from weft.clusters.agents.session import AgentSession, Node
from weft.clusters.base import Message, Session
from weft.config import Config
from weft.engine.facts import Facts, StepProfile
from weft.engine.machines import HostMemory, Machines, WorkerResources, equalized
from weft.machine.gpu_memory import GpuMemory
from weft.patterns.registry import pattern_of

MIN_DIFFERENCE_S = 0.005  # between two hosts' passes. Scheduling and caches can explain less.


def follows_speeds(config: Config) -> bool:
    """Return True if the layout of a run depends on how fast its workers are."""
    has_stages = pattern_of(config).workload.num_stages(config.workers) > 1
    return config.auto is not None or config.balance == "auto" or has_stages


def record_memory(node: Node) -> Facts | None:
    """Note the memory that a host's check has reported, even if it has failed. Return its facts, if it has any."""
    facts = None
    for event in node.check_events:
        match event:
            case Message(_, {"host_memory": memory}):
                host = msgspec.convert(memory, HostMemory)
                node.machines = Machines(memory_left=host.free_bytes, limits=host.limits)
            case Message(_, {"gpu_memory": memory}) if node.machines:
                worker = WorkerResources(gpu_bytes=GpuMemory(*memory).room)
                node.machines = replace(node.machines, workers=[worker])
            case Message(_, {"facts": found}):
                facts = msgspec.convert(found, Facts, strict=False)
                node.machines = facts.machines
    return facts


def relative_speed(first: StepProfile, other: StepProfile) -> float:
    """Return the speed of another host relative to the first, or 1 if their passes show no difference."""
    is_comparable = first.first_pass_s and other.first_pass_s and first.loss_examples == other.loss_examples
    if not is_comparable or abs(first.first_pass_s - other.first_pass_s) < MIN_DIFFERENCE_S:
        return 1.0
    return first.first_pass_s / other.first_pass_s


def with_host_resources(facts: Facts, config: Config, session: Session) -> Facts:
    """Return the facts of a preflight with each worker's own resources. Speeds are relative to the first worker's."""
    machines = facts.machines
    if isinstance(session, AgentSession) and not session.is_local:
        machines = replace(machines, workers=checked_workers(machines, session))
    if follows_speeds(config):
        speeds = config.auto.speeds if config.auto and config.auto.speeds else checked_speeds(session, config.workers)
        machines = machines.with_speeds([speed / speeds[0] for speed in speeds])
    return replace(facts, machines=machines)


def with_recorded_speeds(config: Config, facts: Facts) -> Config:
    """Return ``config`` with the speeds for which ``--pattern auto`` plans its layout."""
    if config.auto is None or config.auto.speeds:
        return config
    return replace(config, auto=replace(config.auto, speeds=facts.machines.speeds(config.workers)))


def checked_workers(machines: Machines, session: AgentSession) -> list[WorkerResources]:
    """Return the workers of ``machines`` with the memory of their own hosts and GPUs, where that is known."""
    workers = list(machines.workers)
    for ranks in session.hosts[1:]:
        found = session.node_of(ranks[0]).machines
        if found is None:
            continue
        host = HostMemory(found.memory_left, found.limits)
        for rank, own in zip(ranks, found.workers_on(workers[rank].gpu for rank in ranks), strict=True):
            gpu_bytes = own.gpu_bytes if machines.device == "cuda" else 0
            workers[rank] = replace(own, gpu_bytes=gpu_bytes or workers[rank].gpu_bytes, host=host)
    return workers


def checked_speeds(session: Session, workers: int) -> Sequence[float]:
    if not isinstance(session, AgentSession):
        return [1.0] * workers
    return equalized([session.node_of(ranks[0]).speed for ranks in session.hosts for _ in ranks])
