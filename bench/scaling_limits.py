"""The bytes that each pattern must send for the paced task, and the shortest step that the link then allows.

These formulas share no code with Weft's own predictions. Bytes are per step, as the mean over the hosts.
"""

from __future__ import annotations

from typing import NamedTuple

from peers.paced_task import ACTIVATION_BYTES, BLOCKS, BRANCHES, FORWARD_SHARE, PARAMETER_BYTES, STEP_S

MTU = 9000  # jumbo frames, since the work on ordinary packets would fill two cores
#: TCP and IP take 52 bytes of a packet, and Ethernet adds 14. Every second packet is acknowledged with an empty one.
PAYLOAD_SHARE = (MTU - 52) / (MTU + 14 + 66 / 2)


class Need(NamedTuple):
    """What one step needs of a host."""

    nbytes: float
    compute_s: float
    hides_s: float  # the part of the computing during which the host can send

    def limit_s(self, bits_per_s: float) -> float:
        send_s = self.nbytes / (PAYLOAD_SHARE * bits_per_s / 8)
        return self.compute_s + max(0.0, send_s - self.hides_s)


def ring_bytes(nbytes: float, hosts: int) -> float:
    return 2 * (hosts - 1) / hosts * nbytes


def allreduce(hosts: int, per_host: int = 1, compression: int = 1) -> Need:
    """Gradients exist only during the backward pass."""
    compute_s = STEP_S / hosts / per_host
    return Need(ring_bytes(PARAMETER_BYTES / compression, hosts), compute_s, (1 - FORWARD_SHARE) * compute_s)


def sharded(hosts: int) -> Need:
    """Each pass gathers the parameters, and the backward pass also reduces and scatters the gradients."""
    return Need(3 * (hosts - 1) / hosts * PARAMETER_BYTES, STEP_S / hosts, STEP_S / hosts)


def pipeline(hosts: int, per_host: int = 1, boundaries: int | None = None) -> Need:
    """Activations and their gradients cross each boundary between hosts. The limit allows no idle stages."""
    compute_s = STEP_S / hosts / per_host
    return Need(2 * ACTIVATION_BYTES * (boundaries or hosts - 1) / hosts, compute_s, compute_s)


def tensor(hosts: int) -> Need:
    """Each branch all-reduces its activations in both passes, and the next branch needs the result."""
    return Need(2 * BLOCKS * BRANCHES * ring_bytes(ACTIVATION_BYTES, hosts), STEP_S / hosts, 0.0)


def parameter_server(hosts: int) -> Need:
    """Each host has a worker and a server. It pushes gradients to the other servers, and answers the other workers."""
    return Need(ring_bytes(PARAMETER_BYTES, hosts), STEP_S / hosts, 0.0)


def gossip(hosts: int) -> Need:
    """Each peer sends its model to one neighbor after the step."""
    return Need(PARAMETER_BYTES, STEP_S / hosts, 0.0)


def local_sgd(hosts: int, every: int) -> Need:
    return Need(ring_bytes(PARAMETER_BYTES, hosts) / every, STEP_S / hosts, 0.0)
