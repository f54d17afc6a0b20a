"""The machines of a run and their links, as far as the plan depends on them. This module does not import torch."""

from __future__ import annotations

import statistics
from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from weft.cost import GIGABIT, SOCKET_BYTES_PER_S, UNMEASURED, LinkSpeed, nccl_link
from weft.machine.gpu_table import PCIE_3, find_gpu
from weft.machine.resource_limits import MemoryLimits
from weft.utils.formatting import format_rate

LIBRARY_BYTES = 300_000_000  # the launcher, and the Python and torch that forked processes share
PROCESS_BYTES = 150_000_000  # what each forked process adds, if its task imports a library such as transformers
EQUAL_SPEEDS = 1.25  # speeds that differ by less than this factor count as equal


class HostMemory(msgspec.Struct, frozen=True, array_like=True):
    free_bytes: int = 0  # before any worker starts; 0 if unknown
    limits: MemoryLimits = MemoryLimits()


class WorkerResources(msgspec.Struct, frozen=True, array_like=True):
    """The GPU, speed and memory of one worker."""

    gpu: int = 0  # the index of its GPU on its host, in a run on GPUs
    speed: float = 1.0  # relative to the process that the preflight has timed
    gpu_bytes: int = 0  # the free memory of its GPU; 0 if unknown, or if the run is on CPUs
    host: HostMemory | None = None  # None if its host is like the first


def host_by_rank(hosts: Sequence[Sequence[int]]) -> dict[int, int]:
    """Return the index of each rank's host. ``hosts`` lists the ranks on each host."""
    return {rank: host for host, ranks in enumerate(hosts) for rank in ranks}


def equalized(speeds: Sequence[float]) -> list[float]:
    """Give the speeds that count as equal one value, which is their median."""
    groups: list[list[float]] = []
    for speed in sorted(speeds, reverse=True):
        if not groups or groups[-1][0] > EQUAL_SPEEDS * speed:
            groups.append([])
        groups[-1].append(speed)
    medians = map(statistics.median, groups)
    median_of = {speed: median for group, median in zip(groups, medians, strict=True) for speed in group}
    return [median_of[speed] for speed in speeds]


class Machines(msgspec.Struct, frozen=True, kw_only=True):
    """The hosts, workers and links of a run. A preflight describes its host, and the launcher calls ``placed``."""

    device: str = "cpu"
    why_device: str = ""  # for the plan
    processor: str = ""  # the model of the CPU or GPU that ran the preflight
    gpus: int = 0  # the number of GPUs visible to the preflight
    cores: float = 1.0  # the usable cores of a host, divided by the threads per worker
    memory_left: int = 0  # free bytes of a host or container before any worker starts; 0 if unknown
    limits: MemoryLimits = MemoryLimits()

    workers: Sequence[WorkerResources] = (WorkerResources(),)  # by rank
    hosts: Sequence[Sequence[int]] = []  # the ranks on each host; empty if unknown
    between_hosts: bool = False  # workers communicate over a network
    link: LinkSpeed | None = None  # the slowest link between two workers, if measured
    named_links: Mapping[str, LinkSpeed] = {}  # those of ``Placement.links_to_measure``
    gpu_link: LinkSpeed | None = None  # between the GPUs of a host, if it does not follow from ``processor``

    def placed(self, hosts: Sequence[Sequence[int]], between_hosts: bool, gpus: Sequence[int] = ()) -> Machines:
        """Return the machines with the ranks ``hosts``. All hosts are assumed to be like this one.

        Args:
            gpus: The GPU of each worker on its host, if it differs from the rank.
        """
        workers = self.workers_on(gpus or range(sum(map(len, hosts))))
        return replace(self, workers=workers, hosts=hosts, between_hosts=between_hosts)

    def workers_on(self, gpus: Iterable[int]) -> list[WorkerResources]:
        """Return a worker for each of these GPUs of a preflight's host. An unknown GPU is like the preflight's."""
        known = {each.gpu: each for each in self.workers}
        return [known.get(gpu) or replace(self.workers[0], gpu=gpu) for gpu in gpus]

    def for_fewer(self, workers: int) -> Machines:
        """Return the machines of a run with only ``workers`` workers, on one host if it has that many."""
        if self.between_hosts and len(self.hosts) > 1 and workers <= self.per_host:
            return self.on_one_host(workers)
        hosts = [[rank for rank in ranks if rank < workers] for ranks in self.hosts]
        return replace(self, workers=self.workers[:workers], hosts=[ranks for ranks in hosts if ranks])

    def on_one_host(self, workers: int) -> Machines:
        alone = replace(self, workers=self.workers[:workers], hosts=[list(range(workers))])
        return replace(alone, between_hosts=False, link=None, named_links={})

    def only(self, ranks: Sequence[int]) -> Machines:
        """Return the machines of a run that has only the workers ``ranks``, which are numbered from 0 again."""
        new_rank = {rank: number for number, rank in enumerate(ranks)}
        hosts = [[new_rank[rank] for rank in each if rank in new_rank] for each in self.hosts]
        machines = replace(self, workers=list(map(self.worker, ranks)), hosts=[each for each in hosts if each])
        needs_network = sum(not new_rank.keys().isdisjoint(group) for group in self.local_groups) > 1
        return machines if needs_network else machines.on_one_host(len(ranks))

    def worker(self, rank: int) -> WorkerResources:
        """Return the resources of a worker. One that has not been placed is assumed to be like the first."""
        return self.workers[rank if rank < len(self.workers) else 0]

    @property
    def per_host(self) -> int:
        """The largest number of workers on one host, or 0 if it is unknown."""
        return max(map(len, self.hosts), default=0)

    def on_host(self, workers: int) -> int:
        """Return the largest number of workers on any one host, for a run with ``workers`` workers in total."""
        return min(workers, self.per_host or workers)

    @property
    def local_groups(self) -> Sequence[Sequence[int]]:
        """The groups of workers that can communicate without a network."""
        if self.between_hosts and len(self.hosts) == 1:  # one machine, but each worker has its own network
            return [[rank] for rank in self.hosts[0]]
        return self.hosts

    # Memory

    def host_memory(self, rank: int) -> HostMemory:
        return self.worker(rank).host or HostMemory(self.memory_left, self.limits)

    def gpu_bytes(self, rank: int) -> int:
        return self.worker(rank).gpu_bytes

    @property
    def gpu_memory_left(self) -> int:
        """The free bytes of the fullest GPU, or 0 if they are unknown or the run is on CPUs."""
        return min(map(self.gpu_bytes, range(len(self.workers))))

    def rooms(self, workers: int) -> list[int]:
        """Return the bytes that each of ``workers`` workers has for its tensors, with 0 where that is unknown."""
        sharing = {rank: len(ranks) for ranks in self.hosts for rank in ranks}
        rooms = []
        for rank in range(workers):
            limits = self.cpu_rooms(rank, sharing.get(rank, workers))
            rooms.append(self.gpu_bytes(rank) or min((max(1, nbytes) for nbytes in limits.values()), default=0))
        return rooms

    def cpu_rooms(self, rank: int, sharing: int) -> dict[str, int]:
        """Return what each limit leaves for the tensors of a CPU worker, whose host has ``sharing`` workers."""
        host = self.host_memory(rank)
        rooms = {}
        if self.device == "cpu" and host.free_bytes:
            rooms["of its machine's free memory"] = (host.free_bytes - LIBRARY_BYTES) // sharing - PROCESS_BYTES
        if self.device == "cpu" and host.limits.process_bytes:
            rooms["left under ulimit -d"] = host.limits.process_bytes - host.limits.used_bytes
        return rooms

    def room_for(self, workers: int) -> int:
        """Return the bytes that ``workers`` workers on one host have for their tensors in total, or 0 if unknown."""
        return self.memory_left if self.device == "cpu" else workers * self.gpu_memory_left

    # Speed

    @property
    def local_link(self) -> LinkSpeed:
        """The speed to assume within a host. It is at least that of the measured ring of all workers."""
        assumed = UNMEASURED
        if self.device == "cuda":
            gpu = find_gpu(self.processor)
            assumed = self.gpu_link or nccl_link(1e9 * (gpu.link_gb_s if gpu else PCIE_3))
        measured = self.link or assumed
        return LinkSpeed(min(assumed.latency_s, measured.latency_s), max(assumed.bytes_per_s, measured.bytes_per_s))

    @property
    def assumed_link(self) -> LinkSpeed:
        """The speed to assume for a link that was not measured."""
        return GIGABIT if self.between_hosts else self.local_link

    @property
    def expected_link(self) -> LinkSpeed:
        return self.link or self.assumed_link

    def describe_link(self) -> str:
        return self._describe_slowest([self.link] if self.link else self.named_links.values())

    def describe_named_links(self) -> str:
        return self._describe_slowest(self.named_links.values())

    def _describe_slowest(self, measured: Collection[LinkSpeed]) -> str:
        rate = min((speed.bytes_per_s for speed in measured), default=self.assumed_link.bytes_per_s)
        return f"link {format_rate(rate)} {'measured' if measured else 'assumed'}"

    def speeds(self, workers: int) -> list[float]:
        return [self.worker(rank).speed for rank in range(workers)]

    def with_speeds(self, speeds: Sequence[float]) -> Machines:
        return replace(self, workers=[replace(self.worker(rank), speed=speed) for rank, speed in enumerate(speeds)])

    def crowding(self, workers: int) -> float:
        """Return the factor by which each of ``workers`` is slower because it shares a core."""
        return max(1.0, self.on_host(workers) / self.cores) if self.device == "cpu" else 1.0

    def slowdown(self, workers: int) -> float:
        """Return the factor by which the slowest of ``workers`` computes more slowly than the preflight."""
        return self.crowding(workers) / min(self.speeds(workers))

    @property
    def has_spare_cores(self) -> bool:
        return self.cores > max(1, self.per_host)

    def socket_s(self, nbytes: float) -> float:
        """Return the computing time that a worker loses to sending ``nbytes``, because no core is free for that."""
        return nbytes / SOCKET_BYTES_PER_S if self.device == "cpu" and not self.has_spare_cores else 0.0
