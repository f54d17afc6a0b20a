"""Chooses a run's transport, and specifies a link for each process group that the pattern uses."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from weft import cost
from weft.clusters import pick_cluster
from weft.clusters.base import LinkSpec, Session, hosts_of
from weft.comm.link import WORLD
from weft.config import Config
from weft.engine.facts import Facts
from weft.engine.pattern import Pattern, enumerate_processes
from weft.errors import Incompatible
from weft.job import validation

HEAP_SLACK = 1 << 20


@dataclass(frozen=True)
class TransportChoice:
    """The chosen transport, with the reason for the choice in ``why``."""

    name: str
    why: str
    config: Config
    hosts: Sequence[Sequence[int]]

    def links(self, pattern: Pattern, facts: Facts) -> list[LinkSpec]:
        """Return a ``LinkSpec`` for each of the pattern's process groups.

        The first link connects all workers, and gets the measured speed. A pipelined link among all workers gets
        it too, so that both sum in the same order.
        """
        config = self.config
        speed = facts.machines.link
        aside = cost.background_transport(self.name, config.link)
        pipelined = cost.pipelined_transport(self.name, config.link)
        return [
            LinkSpec(
                aside if group.is_background else pipelined if group.is_pipelined else self.name,
                len(group.members),
                config.deadline_s,
                nbytes=group.nbytes + HEAP_SLACK,
                aside=group.is_background,
                pipelined=group.is_pipelined,
                frames=group.uses_endpoint,
                host=validation.join_address(config.join_at)[0],
                insecure=config.insecure,
                key=config.key,
                open_from=max(group.members) + 1 if config.max_workers and group.uses_endpoint else None,
                port=config.port if group.name == WORLD else 0,
                device=facts.machines.device,
                group=group.name,
                members=group.members,
                collective=config.collective,
                hosts=hosts_of(group.members, self.hosts) if self.name == cost.HIERARCHICAL else (),
                speed=speed if k == 0 or (group.is_pipelined and len(group.members) == config.workers) else None,
            )
            for k, group in enumerate(pattern.groups(facts, config.workers))
        ]


def pick_transport(
    config: Config, session: Session, world: int, device: str, by_frames: bool = False
) -> tuple[str, str]:
    """Return the transport that connects ``world`` processes, and the reason for choosing it.

    ``by_frames`` is True if they need an ``Endpoint``. Raises Incompatible if the requested transport cannot work.
    """
    place = pick_cluster(config.cluster)
    transport, why = (config.link, "requested") if config.link != cost.AUTO else place.default_transport(world, device)
    place.check(transport)
    if session.is_virtual_network and config.link == cost.AUTO and world > 1:
        return "gloo", "workers communicate over a network"
    if session.is_local:
        return transport, why
    if config.link == cost.AUTO and transport == "tcp" and not by_frames:
        from weft.comm.shm import supported

        is_torchrun = config.cluster == "torchrun"
        if len(session.hosts) < world and (session.spans_hosts or not is_torchrun) and supported() is None:
            transport = cost.HIERARCHICAL
            why = "shared memory within a host, tcp between hosts"
        elif is_torchrun and not config.key:
            transport = "gloo"
            why = "processes started by an external launcher"
    if transport in ("shm", "inproc"):
        raise Incompatible(
            f"--link {transport} is not supported for processes that may be on several hosts. Omit the option, or use "
            "--link tcp, --link hierarchical, --link gloo or --link nccl (on GPUs)."
        )
    if transport in ("gloo", "nccl") and session.spans_hosts and not config.insecure:
        raise Incompatible(
            f"The link {transport} ({why}) does not encrypt or authenticate its traffic between hosts. If you trust "
            "the network, add --insecure. Weft's own transports support only CPUs."
        )
    return transport, why


def choose_transport(config: Config, facts: Facts, pattern: Pattern, session: Session) -> TransportChoice:
    processes = len(enumerate_processes(pattern.roles(config.workers)))
    comes_and_goes = any(group.uses_endpoint for group in pattern.groups(facts, config.workers))
    device = "cpu" if pattern.capabilities.sends_from_host else facts.machines.device
    transport, why = pick_transport(config, session, processes, device, comes_and_goes)
    if comes_and_goes and config.link == cost.AUTO:
        transport = cost.endpoint_transport(transport)
        why = "workers may leave during the run"
        if transport == "shm":
            why += "; all are on one host, so large payloads are read in place"
    elif comes_and_goes and transport != cost.endpoint_transport(transport):
        raise Incompatible(
            f"--link {transport} needs a fixed group, but the workers of pattern {pattern.name!r} may leave during the "
            "run. Omit the option, or use --link tcp."
        )
    validation.check_collective(config.collective, transport)
    return TransportChoice(transport, why, config, session.hosts)
