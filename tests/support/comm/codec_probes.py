"""Synthetic link and codec measurements."""

from __future__ import annotations

from weft.codecs.selection import (
    CodecChoice,
    ExchangeOption,
    LinkRow,
    Probe,
)
from weft.cost import LinkSpeed

UNCOMPRESSED = ExchangeOption(compress="none", bytes_sent=25e6, rounds=2)
BF16 = ExchangeOption(compress="bf16", bytes_sent=12.5e6, rounds=2, encode_s=1e-3, decode_s=1e-3)
TOPK = ExchangeOption(compress="topk:0.01", bytes_sent=25e4, rounds=2, encode_s=20e-3, decode_s=5e-3)


def probe_of(speed: LinkSpeed, choice: CodecChoice, step_s: float = 0.0) -> Probe:
    return Probe(
        world=2,
        transport="gloo",
        links=[LinkRow(members=[0, 1], latency_s=speed.latency_s, bytes_per_s=speed.bytes_per_s)],
        what="25 MB",
        nbytes=25_000_000,
        compressible=25_000_000,
        step_s=step_s,
        ways=[UNCOMPRESSED, BF16, TOPK],
        choice=choice,
    )
