"""Formulas that predict the traffic and duration of collectives, used to choose algorithms and bucket sizes.

All functions are pure. Tests compare the predicted byte counts with those that links report.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import NamedTuple

from weft.utils.formatting import format_seconds

SLOT_BYTES = 4096  # on torch.distributed, each call first gathers a slot with its signature and any small data
SLOT_HEAD_BYTES = 24
LATENCY_FRACTION = 0.05  # the target ratio of a bucket's latency to its transfer time
MIN_BUCKET_BYTES = 1 << 20
GPU_ALIGNMENT = 16  # in bytes. NCCL and CUDA's kernels use their vectorized loads only at such addresses.

#: Returns the bytes that one rank sends in an all-reduce, given its size in bytes and the number of ranks.
BytesFor = Callable[[int, int], int]

AUTO = "auto"
#: The all-reduce algorithms of message transports. Ties go to the first one.
COLLECTIVES = ("direct", "tree", "ring", "halving")
MESSAGE_TRANSPORTS = ("tcp", "inproc")  # these send messages, so they can use any of the algorithms
SAME_MEMORY = ("shm", "inproc")  # these do not use a network
HIERARCHICAL = "hierarchical"  # shared memory within each host, and TCP between hosts
BETWEEN_HOSTS = "between hosts"  # in place of HIERARCHICAL, this counts only the bytes that cross the network
MESSAGE_S = 50e-6  # A rank's overhead for each additional concurrent message (LogP's o; Culler et al. 1993).
ADD_BYTES_PER_S = 8e9
SOCKET_BYTES_PER_S = 1e8  # that one core sends over Gloo while it receives as much, as measured between namespaces
# "direct" and "tree" buffer incoming data before adding it, so "auto" picks them only up to this size.
MAX_COPIED_BYTES = 4 << 20


class LinkSpeed(NamedTuple):
    """The speed of the link from one process to another.

    A message of n bytes takes latency_s + n / bytes_per_s (Hockney's alpha and 1/beta).
    """

    latency_s: float
    bytes_per_s: float

    def seconds(self, nbytes: float, messages: float) -> float:
        """Return the time to send a total of ``nbytes`` in consecutive messages."""
        return messages * self.latency_s + nbytes / self.bytes_per_s


#: The assumed speed of an unmeasured link: two busy cores that communicate over loopback or within one process.
UNMEASURED = LinkSpeed(latency_s=100e-6, bytes_per_s=2e9)
GIGABIT = LinkSpeed(latency_s=200e-6, bytes_per_s=125e6)  # the assumed speed between hosts
#: The duration of a small collective of NCCL. Unlike the latencies of other transports, it includes all hops.
NCCL_HOST_LATENCY_S = 20e-6
NCCL_NETWORK_LATENCY_S = 80e-6
NCCL_EFFICIENCY = 0.8  # the fraction of a link's rate that its large collectives reach
BACKWARD_SHARE = 2 / 3  # the backward pass takes about twice as long as the forward pass


def nccl_link(bytes_per_s: float, between_hosts: bool = False) -> LinkSpeed:
    """Return the speed to assume for NCCL on a link with this nominal rate."""
    latency_s = NCCL_NETWORK_LATENCY_S if between_hosts else NCCL_HOST_LATENCY_S
    return LinkSpeed(latency_s, NCCL_EFFICIENCY * bytes_per_s)


class StepCost(NamedTuple):
    """The duration of a training step in a single process, in seconds."""

    fixed_s: float  # the part of forward and backward that does not shrink with the batch
    example_s: float  # the cost of each example, from loading to backward
    optimizer_s: float


class AlgorithmChoice(NamedTuple):
    algorithm: str
    reason: str


# Choice of algorithm


def all_reduce_seconds(algorithm: str, nbytes: int, world: int, speed: LinkSpeed) -> float:
    """Predict the duration of an all-reduce, assuming that all ranks send and receive at full speed at once.

    The algorithms are in comm/all_reduce_algorithms.py.
    """
    if world == 1:
        return 0.0
    alpha = speed.latency_s
    beta = nbytes / speed.bytes_per_s
    gamma = nbytes / ADD_BYTES_PER_S
    doublings = world.bit_length() - 1
    size = 1 << doublings  # the largest power of two; extra ranks are folded into partners
    fold = 2 * (alpha + beta) + gamma if world > size else 0.0
    match algorithm:
        case "direct":
            return alpha + (world - 2) * MESSAGE_S + (world - 1) * (beta + gamma)
        case "tree":
            # The inner parentheses give two ranks exactly the time of "direct", so that rounding cannot decide the tie.
            return doublings * (alpha + (beta + gamma)) + fold
        case "ring":
            return 2 * (world - 1) * alpha + (world - 1) / world * (2 * beta + gamma)
        case "halving":
            return 2 * doublings * alpha + (size - 1) / size * (2 * beta + gamma) + fold
    raise ValueError(f"Unknown algorithm {algorithm!r}. Use one of: {', '.join(COLLECTIVES)}.")


@lru_cache(maxsize=4096)
def choose(nbytes: int, world: int, speed: LinkSpeed | None = None) -> AlgorithmChoice:
    """Return the all-reduce algorithm with the shortest predicted time on a message transport.

    The result depends only on the arguments, so all ranks agree and a resumed run makes the same choice.
    """
    of = UNMEASURED if speed is None else speed
    eligible = [a for a in COLLECTIVES if nbytes <= MAX_COPIED_BYTES or a in ("ring", "halving")]
    seconds = {a: all_reduce_seconds(a, nbytes, world, of) for a in eligible}
    first, *others = sorted(eligible, key=lambda a: seconds[a])
    alternatives = ", ".join(f"{a} {format_seconds(seconds[a])}" for a in others)
    return AlgorithmChoice(first, f"{format_seconds(seconds[first])} predicted; {alternatives}")


def choose_broadcast(nbytes: int, world: int, speed: LinkSpeed | None = None) -> str:
    """Return the faster broadcast: "direct" (the root sends to every rank) or "tree" (receivers forward the data)."""
    alpha = (speed or UNMEASURED).latency_s
    beta = nbytes / (speed or UNMEASURED).bytes_per_s
    direct = alpha + (world - 2) * MESSAGE_S + (world - 1) * beta
    return "tree" if (world - 1).bit_length() * (alpha + beta) < direct else "direct"


def algorithms_by_size(world: int, speed: LinkSpeed | None = None) -> list[tuple[int, str]]:
    """Return the algorithm that ``choose`` picks for each range of message sizes.

    Each item is a pair of (the size in bytes at which the range starts, the algorithm).
    """
    result = [(0, choose(0, world, speed).algorithm)]
    below = 0
    for nbytes in (1 << k for k in range(1, 41)):
        while choose(nbytes, world, speed).algorithm != result[-1][1]:
            start = _bisect(lambda n: choose(n, world, speed).algorithm != result[-1][1], below, nbytes)
            result.append((start, choose(start, world, speed).algorithm))
            below = start
        below = nbytes
    return result


def describe_algorithms(world: int, collective: str = AUTO, speed: LinkSpeed | None = None) -> str:
    """Describe the all-reduce algorithms for the plan.

    An example is "auto: direct, ring from 24,577 bytes (100 us, 2,000 MB/s, measured)".
    """
    if collective != AUTO:
        return f"{collective} (requested)"
    (_, smallest), *larger = algorithms_by_size(world, speed)
    by_size = "".join(f", {algorithm} from {start:,} bytes" for start, algorithm in larger)
    of, how = (UNMEASURED, "assumed, not measured") if speed is None else (speed, "measured")
    numbers = f"{1e6 * of.latency_s:.4g} us, {of.bytes_per_s / 1e6:,.4g} MB/s"
    return f"auto: {smallest}{by_size} ({numbers}, {how})"


def _bisect(holds: Callable[[int], bool], below: int, above: int) -> int:
    """Return the smallest integer for which the predicate ``holds`` is true, by binary search.

    The predicate must be false at ``below`` and true at ``above``.
    """
    while above - below > 1:
        middle = (below + above) // 2
        below, above = (below, middle) if holds(middle) else (middle, above)
    return above


# Bytes


def ring_all_reduce_bytes(nbytes: int, world: int) -> int:
    """Return the mean bytes that a rank sends in a ring all-reduce of ``nbytes`` (Patarasuk & Yuan 2009)."""
    return round(2 * (world - 1) / world * nbytes)


def message_all_reduce_bytes(algorithm: str, nbytes: int, world: int) -> int:
    """Return the bytes sent to all-reduce ``nbytes`` with ``algorithm``, averaged over the ranks.

    If ``world`` is not a power of two, "tree" and "halving" have the extra ranks hand their data to a partner, so some
    ranks send more than others.
    """
    if algorithm == "direct":
        return (world - 1) * nbytes
    if algorithm == "tree":
        doublings = world.bit_length() - 1
        size = 1 << doublings
        return round((size * doublings + 2 * (world - size)) / world * nbytes)
    return ring_all_reduce_bytes(nbytes, world)  # halving sends as much as a ring, with or without folding


def background_transport(transport: str, asked: str) -> str:
    """Return the transport to use for messages that arrive while the receiver is computing.

    ``transport`` is the run's main transport, and ``asked`` is the one that the user requested. If the user left the
    choice to Weft ("auto"), TCP replaces shared memory and Gloo. A shared-memory receiver polls, which competes with
    the computation for the CPU and the GIL. Gloo cannot receive a message whose size is not known in advance.
    TCP always replaces NCCL, which can deadlock if two threads use it at once.
    """
    is_replaced = transport == "nccl" or (transport in ("shm", "gloo", HIERARCHICAL) and asked == AUTO)
    return "tcp" if is_replaced else transport


def stage_transport(transport: str, asked: str) -> str:
    """Return the transport of a pipeline's tensors. NCCL carries them itself, and leaves only their shapes to TCP."""
    return transport if transport == "nccl" else background_transport(transport, asked)


def pipelined_transport(transport: str, asked: str) -> str:
    """Return the transport to use for several collectives that are in flight at once.

    If the user left the choice to Weft, TCP replaces Gloo, where each collective takes several round trips.
    """
    return "tcp" if transport == "gloo" and asked == AUTO else transport


def endpoint_transport(transport: str) -> str:
    """Return the transport to use between processes that may leave during a run.

    Such processes communicate through an ``Endpoint``. If ``transport`` does not provide one, "tcp" is used instead.
    """
    return transport if transport in ("shm", *MESSAGE_TRANSPORTS) else "tcp"


def all_gather_bytes(transport: str, nbytes: int, world: int, hosts: Sequence[int] = ()) -> int:
    """Return the bytes that a rank sends in an all-gather where every rank contributes ``nbytes``."""
    if transport == HIERARCHICAL and hosts:
        return _hierarchical_gather_bytes(nbytes, world, hosts)
    if transport == BETWEEN_HOSTS and hosts:
        return (len(hosts) - 1) * (nbytes + LENGTH_BYTES)
    nbytes_sent = (world - 1) * nbytes
    return _after_slots(nbytes, nbytes_sent, world) if transport in ("gloo", "nccl") else nbytes_sent


def all_to_all_bytes(transport: str, nbytes: int, world: int, hosts: Sequence[int] = ()) -> int:
    """Return the mean bytes that a rank sends in an all-to-all whose rows have ``nbytes``."""
    if transport in ("gloo", "nccl"):
        return (world - 1) * (slot_bytes(world) + nbytes)
    if transport == BETWEEN_HOSTS:
        return round(sum(local * (world - local) for local in hosts) * nbytes / world)
    rows = world * (world - 1)
    if transport == HIERARCHICAL:  # rows between hosts also pass to and from the leaders
        rows += sum(2 * (local - 1) * (world - local) for local in hosts)
    return round(rows * nbytes / world)


def reduce_scatter_bytes(transport: str, nbytes: int, world: int, all_reduce: BytesFor) -> int:
    """Return the bytes that a rank sends in a reduce-scatter of ``nbytes``.

    Transports without a native reduce-scatter use an all-reduce, whose cost is ``all_reduce(nbytes, world)``.
    """
    if transport == "shm" or transport in MESSAGE_TRANSPORTS:
        return round((world - 1) / world * nbytes)
    if transport == "gloo":
        return _after_slots(nbytes, round((world - 1) / world * nbytes), world)
    return all_reduce(nbytes, world)


def slot_bytes(world: int) -> int:
    """Return the size of one rank's slot. From 16 to 1,024 ranks, it shrinks so that all slots take at most 64 KiB."""
    return max(64, min(SLOT_BYTES, 16 * SLOT_BYTES // world // 8 * 8))


def _after_slots(nbytes: int, then: int, world: int) -> int:
    """Return the bytes that a rank sends in one torch.distributed collective.

    Each call first all-gathers a fixed-size header slot. A payload of ``nbytes`` is sent inside that slot if it fits,
    and otherwise costs another ``then`` bytes.
    """
    slot = slot_bytes(world)
    return (world - 1) * slot + (0 if nbytes <= slot - SLOT_HEAD_BYTES else then)


def all_reduce_bytes(
    transport: str,
    nbytes: int,
    world: int,
    collective: str = AUTO,
    speed: LinkSpeed | None = None,
    hosts: Sequence[int] = (),
) -> int:
    """Return the mean bytes that a rank sends to all-reduce ``nbytes``. ``hosts`` is the number of ranks per host."""
    if world == 1:
        return 0
    if transport in ("gloo", "nccl"):
        return _after_slots(nbytes, ring_all_reduce_bytes(nbytes, world), world)
    if transport in MESSAGE_TRANSPORTS:
        algorithm = choose(nbytes, world, speed).algorithm if collective == AUTO else collective
        return message_all_reduce_bytes(algorithm, nbytes, world)
    if transport == BETWEEN_HOSTS and hosts:
        return round(len(hosts) * all_reduce_bytes("tcp", nbytes, len(hosts), collective, speed) / world)
    if transport == HIERARCHICAL and len(hosts) > 1:
        inside = sum(3 * (local - 1) * nbytes for local in hosts)  # a reduce and a broadcast within each host
        return round((inside + len(hosts) * all_reduce_bytes("tcp", nbytes, len(hosts), collective, speed)) / world)
    return ring_all_reduce_bytes(nbytes, world)


LENGTH_BYTES = 8  # the length prefix of each rank's part in a ragged gather


def _hierarchical_gather_bytes(nbytes: int, world: int, hosts: Sequence[int]) -> int:
    inside = sum(local * (local - 1) * nbytes for local in hosts)
    if len(hosts) > 1:
        inside += sum((local - 1) * world * (nbytes + LENGTH_BYTES) for local in hosts)
    between = (len(hosts) - 1) * world * (nbytes + LENGTH_BYTES)
    return round((inside + between) / world)


# Overlap


def bucket_bytes(world: int, speed: LinkSpeed) -> int:
    """Return the size in bytes of a bucket of gradients that are sent together during the backward pass.

    The result is the smallest size at which latency adds at most 5% to the transfer time of a ring all-reduce over
    ``world`` ranks. Small buckets overlap better with the backward pass, but the result is at least 1 MiB, because
    per-call overhead dominates below that.
    """
    return max(MIN_BUCKET_BYTES, math.ceil(world * speed.latency_s * speed.bytes_per_s / LATENCY_FRACTION))


def split_buckets(sizes: Sequence[int], least: int) -> list[range]:
    """Group consecutive tensors into buckets of at least ``least`` bytes, and return each bucket's index range.

    Buckets are filled from the end of ``sizes``, in the order of the backward pass. The last bucket returned may be
    smaller.
    """
    parts: list[range] = []
    end = len(sizes)
    held = 0
    for k in reversed(range(len(sizes))):
        held += sizes[k]
        if held >= least or k == 0:
            parts.append(range(k, end))
            end = k
            held = 0
    return parts
