"""The machines of a run and their links, as far as the plan depends on them. This module does not import torch."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from weft.codecs.selection import format_rate
from weft.cost import GIGABIT, SOCKET_BYTES_PER_S, UNMEASURED, LinkSpeed
from weft.machine.resource_limits import MemoryLimits


class WorkerResources(msgspec.Struct, frozen=True, array_like=True):
    """The GPU, speed and memory of one worker."""

    gpu: int = 0  # the index of its GPU on its host, in a run on GPUs
    speed: float = 1.0  # relative to the process that the preflight has timed
    memory_bytes: int | None = None  # the free memory of its GPU, or its share of its host's; None if unknown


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

    def placed(self, hosts: Sequence[Sequence[int]], between_hosts: bool, gpus: Sequence[int] = ()) -> Machines:
        """Return the machines with the ranks ``hosts``. Each worker is assumed to be like the first.

        Args:
            gpus: The GPU of each worker on its host, if it differs from the rank.
        """
        first = self.workers[0]
        if self.device == "cpu":
            first = replace(first, memory_bytes=self.memory_left // max(map(len, hosts)) or None)
        workers = [replace(first, gpu=gpu) for gpu in gpus or range(sum(map(len, hosts)))]
        return replace(self, workers=workers, hosts=hosts, between_hosts=between_hosts)

    def for_fewer(self, workers: int) -> Machines:
        """Return the machines of a run with only ``workers`` workers, on one host if it has that many."""
        if self.between_hosts and len(self.hosts) > 1 and workers <= self.per_host:
            return self.on_one_host(workers)
        hosts = [[rank for rank in ranks if rank < workers] for ranks in self.hosts]
        return replace(self, hosts=[ranks for ranks in hosts if ranks])

    def on_one_host(self, workers: int) -> Machines:
        return replace(self, hosts=[list(range(workers))], between_hosts=False, link=None, named_links={})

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

    @property
    def worker_bytes(self) -> int | None:
        """The memory of the worker that has the least, or None if it is unknown."""
        return min((each.memory_bytes for each in self.workers if each.memory_bytes), default=None)

    @property
    def gpu_memory_left(self) -> int:
        """The free bytes of the fullest GPU, or 0 if they are unknown or the run is on CPUs."""
        return 0 if self.device == "cpu" else self.worker_bytes or 0

    def room_for(self, workers: int) -> int:
        """Return the bytes that ``workers`` workers on one host have for their tensors in total, or 0 if unknown."""
        return self.memory_left if self.device == "cpu" else workers * self.gpu_memory_left

    # Speed

    @property
    def assumed_link(self) -> LinkSpeed:
        """The speed to assume for a link that was not measured."""
        return GIGABIT if self.between_hosts else UNMEASURED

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

    @property
    def slowest_speed(self) -> float:
        return min(each.speed for each in self.workers)

    def slowdown(self, workers: int) -> float:
        """Return the factor by which the slowest of ``workers`` computes more slowly than the preflight."""
        crowding = max(1.0, self.on_host(workers) / self.cores) if self.device == "cpu" else 1.0
        return crowding / self.slowest_speed

    @property
    def has_spare_cores(self) -> bool:
        return self.cores > max(1, self.per_host)

    def socket_s(self, nbytes: float) -> float:
        """Return the computing time that a worker loses to sending ``nbytes``, because no core is free for that."""
        return nbytes / SOCKET_BYTES_PER_S if self.device == "cpu" and not self.has_spare_cores else 0.0
