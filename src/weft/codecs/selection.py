"""Pure functions that decide from measurements whether compression is worthwhile on a link.

The time of an exchange is modeled as ``rounds * latency + bytes / bandwidth`` (the Hockney model), plus the codec's
compute time. A codec is worthwhile if it saves more transfer time than it takes to run.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec

from weft.cost import LinkSpeed
from weft.utils.formatting import format_bytes, format_rate, format_seconds

#: The step speedup that a codec must provide over no compression, and over the best earlier candidate.
MIN_GAIN = 1.2
MIN_FURTHER_GAIN = 1.1
#: The assumed factor by which delayed updates increase the number of steps. It is close to 1 in long runs
#: (bench/quality.py), and up to 2 in short ones (bench/time_to_accuracy.py).
DELAY_PENALTY = 1.5
#: The compute time that a transfer costs, over the CPU time that its process is charged. An estimate that allows for
#: the kernel's work on the packets and for the interruptions.
INTERFERENCE = 2.0


class ExchangeOption(msgspec.Struct, frozen=True, kw_only=True):
    """The cost of one exchange for one worker, with a given codec or without compression."""

    compress: str
    bytes_sent: float
    rounds: int  # number of sequential messages
    encode_s: float = 0.0  # includes error feedback
    decode_s: float = 0.0  # for all received payloads
    arrivals: int = 1  # payloads that each worker decodes: one sum, or one per worker
    overlap_share: float = 0.0  # fraction of the transfer time that the backward pass can hide
    overlap_s: float = 0.0  # the most time that it can hide
    delays_updates: bool = False

    def seconds(self, speed: LinkSpeed) -> float:
        return self.rounds * speed.latency_s + self.bytes_sent / speed.bytes_per_s + self.encode_s + self.decode_s

    def exposed_s(self, speed: LinkSpeed) -> float:
        """Return the time that the exchange adds to a step, which excludes transfers during the backward pass."""
        return self.seconds(speed) - min(self.overlap_s, self.overlap_share * self.bytes_sent / speed.bytes_per_s)

    def cost_s(self, speed: LinkSpeed, compute_s: float) -> float:
        """Return the step time, scaled by the extra steps that the codec is assumed to need."""
        steps = DELAY_PENALTY if self.delays_updates else 1.0
        return steps * (compute_s + self.exposed_s(speed))


class CodecChoice(msgspec.Struct, frozen=True):
    compress: str
    why: str


class LinkRow(msgspec.Struct, frozen=True, kw_only=True):
    """The measured latency and bandwidth among the workers in ``members``, which are one pair or all workers."""

    members: list[int]
    latency_s: float
    bytes_per_s: float

    @property
    def speed(self) -> LinkSpeed:
        return LinkSpeed(self.latency_s, self.bytes_per_s)


class Probe(msgspec.Struct, frozen=True, kw_only=True):
    """The results of measuring a link and the codecs.

    Attributes:
        links: Speeds of pairs of workers, followed by the speed of all workers at once.
        nbytes: Uncompressed size of one exchange.
        compressible: The part of ``nbytes`` to which a codec applies.
        ways: Cost without compression, followed by the cost of each codec from least to most aggressive.
    """

    world: int
    transport: str
    links: list[LinkRow]
    what: str
    nbytes: int
    compressible: int
    step_s: float  # compute time between two exchanges; 0 if unknown
    ways: list[ExchangeOption]
    choice: CodecChoice

    @property
    def speed(self) -> LinkSpeed:
        return self.links[-1].speed


def hidden_share(cores: float, threads: int) -> float:
    """Return the fraction of a transfer that compute on ``threads`` cores hides, if the transfer uses ``cores``."""
    return max(0.0, 1 - INTERFERENCE * cores / threads)


def choose(
    whole: ExchangeOption, ways: Sequence[ExchangeOption], speed: LinkSpeed, nbytes: int, between_s: float = 0.0
) -> CodecChoice:
    """Choose a codec, or no compression, for a link with the given ``speed``.

    The first codec must make training ``MIN_GAIN`` times faster, and a later one ``MIN_FURTHER_GAIN`` times again.

    Args:
        whole: Cost without compression.
        ways: Costs of the candidate codecs, in order of preference.
        nbytes: Uncompressed size of one exchange.
        between_s: Compute time between two exchanges.
    """
    best = whole
    for way in ways:
        required = MIN_GAIN if best is whole else MIN_FURTHER_GAIN
        if best.cost_s(speed, between_s) >= required * way.cost_s(speed, between_s):
            best = way
    begin = (
        f"at {format_rate(speed.bytes_per_s)}, exchanging {format_bytes(nbytes)} takes "
        f"{format_seconds(whole.seconds(speed))} uncompressed"
    )
    if best is whole:
        beside = f" next to {format_seconds(between_s)} of compute" if between_s else ""
        return CodecChoice(whole.compress, f"{begin}{beside}, and no codec makes that {MIN_GAIN:g}x faster")
    gain = whole.seconds(speed) / best.seconds(speed)
    return CodecChoice(
        best.compress, f"{begin} and {format_seconds(best.seconds(speed))} compressed, a {gain:.2g}x speedup"
    )


def break_even(whole: ExchangeOption, way: ExchangeOption, latency_s: float) -> float:
    """Return the bandwidth, in bytes per second, below which a codec is faster than no compression.

    The result is 0 if the codec saves no bytes, and infinity if it is faster at any bandwidth.

    Args:
        whole: Cost without compression.
        way: Cost with the codec.
    """
    saved = whole.bytes_sent - way.bytes_sent
    costs = way.encode_s + way.decode_s + (way.rounds - whole.rounds) * latency_s
    if saved <= 0:
        return 0.0
    return saved / costs if costs > 0 else math.inf


def advice(probe: Probe) -> str:
    """Return a recommendation for the user on whether to compress."""
    baseline = probe.ways[0]
    choice = probe.choice
    if choice.compress != baseline.compress:
        return f"Use --compress {choice.compress}: {choice.why}."
    best = min(probe.ways[1:], key=lambda way: way.seconds(probe.speed), default=baseline)
    rate = format_rate(probe.speed.bytes_per_s)
    if best.seconds(probe.speed) >= baseline.seconds(probe.speed):
        return f"No codec is faster at {rate}. Send gradients uncompressed."
    gain = baseline.seconds(probe.speed) / best.seconds(probe.speed)
    return (
        f"Send gradients uncompressed: {choice.why} (the exchange alone would be {gain:.2g}x faster with "
        f"{best.compress})."
    )
