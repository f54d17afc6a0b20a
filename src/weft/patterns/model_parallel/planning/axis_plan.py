"""The interface through which a mesh axis states its costs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import ClassVar, NamedTuple

from weft.comm.link import WORLD
from weft.config import Config
from weft.cost import HIERARCHICAL, BytesFor, LinkSpeed, ring_all_reduce_bytes
from weft.engine.aspects import tail_numel
from weft.engine.facts import ParamFact
from weft.engine.machines import host_by_rank
from weft.engine.pattern import CommGroup
from weft.patterns.model_parallel.planning.model_split import ModelSplit
from weft.plan import LinkPlan


class Traffic(NamedTuple):
    """The bytes that one worker sends per step, and the number of collectives."""

    nbytes: int = 0
    exchanges: int = 0


class AxisPlan(ABC):
    """The memory, traffic and notes of one mesh axis that is in use.

    A method with the argument ``params`` describes one worker, which holds the stages with these parameters.
    """

    name: ClassVar[str]

    def __init__(self, split: ModelSplit) -> None:
        self.split = split
        self.facts = split.facts
        self.size = split.layout.size_of(self.name)

    def check(self) -> None:
        """Raise Incompatible if the axis does not support the task."""

    def notes(self) -> Iterable[str]:
        return ()

    def memory(self, params: Sequence[ParamFact], transport: str) -> dict[str, int]:
        """Return the bytes that the axis adds to a worker's part of the training state, by purpose."""
        return {}

    @abstractmethod
    def traffic(self, params: Sequence[ParamFact], bytes_for: BytesFor, transport: str) -> Traffic:
        """Return what a worker sends in the collectives along this axis."""

    @abstractmethod
    def links(self, config: Config, bytes_for: BytesFor, transport: str) -> Iterable[LinkPlan]:
        """Describe that traffic for the plan."""

    def most_traffic(self, bytes_for: BytesFor, transport: str) -> Traffic:
        return max(self.traffic(params, bytes_for, transport) for params in self.split.params_by_pipeline_rank)

    def payload_bytes(self) -> int:
        """Return all that the busiest worker sends along this axis, without a transport's overhead."""
        return self.most_traffic(ring_all_reduce_bytes, "shm").nbytes

    def exposed_s(self, sent: Traffic, computing_s: float) -> float:
        """Return the time by which ``sent`` delays a step whose passes take ``computing_s``."""
        return self.speed.seconds(*sent)

    @property
    def speed(self) -> LinkSpeed:
        """The speed at which one worker sends along this axis, while all others do too."""
        machines = self.facts.machines
        if not machines.between_hosts:
            return machines.expected_link
        if not self.split.spans_hosts(self.name):
            return machines.local_link
        latency_s, bytes_per_s = machines.expected_link
        return LinkSpeed(latency_s, bytes_per_s / max(1.0, self.interface_users()))

    def interface_users(self) -> float:
        """Return how many workers' traffic leaves the busiest host. The ring of each group leaves a host once."""
        hosts = self.facts.machines.local_groups
        host_of = host_by_rank(hosts)
        groups = self.split.layout.crossing(self.name, hosts)
        return max(Counter(host for ranks in groups for host in set(map(host_of.get, ranks))).values())

    @property
    def buffer_bytes(self) -> int:
        """The bytes for which the transport reserves buffers along this axis."""
        return bookkeeping_bytes(self.split)

    def groups(self) -> Iterator[CommGroup]:
        """Yield the communication groups, apart from that of all workers."""
        if self.size < self.split.layout.world and self.split.layout.carrier_of(self.name) == self.name:
            for ranks in self.split.layout.groups(self.name):
                yield CommGroup(self.name, ranks, self.buffer_bytes)

    def background_groups(self) -> Iterable[CommGroup]:
        """Return the groups that communicate while the workers compute."""
        return ()

    def link_plan(self, members: str, what: str, nbytes: int, transport: str) -> LinkPlan:
        group = WORLD if self.size == self.split.layout.world else self.split.layout.carrier_of(self.name)
        if transport == HIERARCHICAL and group != WORLD and not self.split.spans_hosts(self.name):
            transport = "shm"
        return LinkPlan(members=members, transport=transport, bytes_per_step=nbytes, what=what, group=group)


def bookkeeping_bytes(split: ModelSplit) -> int:
    return 8 * tail_numel(split.layout.world, len(split.facts.model.params))


def bypassing_link(bytes_for: BytesFor, transport: str) -> tuple[BytesFor, str]:
    """Return what FSDP and DTensor send over. On NCCL, they bypass the link and its headers, like shared memory."""
    return (ring_all_reduce_bytes, "shm") if transport == "nccl" else (bytes_for, transport)
