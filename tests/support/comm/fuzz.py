"""Seeded mutations of frames, as a faulty, outdated or malicious peer might send them."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator

import msgspec

from weft.comm import framing
from weft.comm.framing import HEADER_BYTES, FrameKind, Head, Meta

SHAPES = (
    (),
    (0,),
    (3,),
    (7, 2),
    (1000,),
    (-1,),
    (-1, 0),
    (0, 3),
    (1, 3),
    (-1, 3),
    (2**62, 3),
    (2**40, 2**40),
    (2**63 - 1, 0),
    (2**70,),
    (5,) * 60,
)
DTYPES = ("float32", "float64", "bool", "complex128", "", "nonsense", "float32" * 100)
NUMBERS = (0, 1, 2, 255, 2**16, 2**31 - 1, 2**31, 2**32 - 1)
LENGTHS = (0, 1, 2**20, 2**20 + 1, 2**32, 2**36, 2**36 + 1, 2**63, 2**64 - 1)


def frame(
    rng: random.Random,
    kind: FrameKind = FrameKind.DATA,
    sender: int = 1,
    incarnation: int = 0,
    seq: int = 1,
    meta: Meta | None = None,
) -> bytes:
    """Return a well-formed frame. Without ``meta``, its metadata is random and may not match the payload."""
    if meta is None:
        shapes = tuple(rng.choice(SHAPES[:5]) for _ in range(rng.randrange(3)))
        meta = Meta(rng.choice(("all_reduce sum", "all_gather", "", "x" * 50)), shapes, ("float32",) * len(shapes))
    payload = rng.randbytes(rng.choice((0, 1, 12, 40, 4000)) if kind is FrameKind.DATA else 0)
    return framing.encode_head(Head(kind, sender, incarnation, seq, meta.encode(), len(payload))) + payload


def _flip(rng: random.Random, data: bytearray) -> None:
    for _ in range(rng.choice((1, 1, 2, 8, 64))):
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)


def _flip_in_header(rng: random.Random, data: bytearray) -> None:
    data[rng.randrange(min(HEADER_BYTES, len(data)))] ^= 1 << rng.randrange(8)


def _truncate(rng: random.Random, data: bytearray) -> None:
    del data[rng.randrange(len(data)) :]


def _splice(rng: random.Random, data: bytearray) -> None:
    other = frame(rng, sender=rng.randrange(3), seq=rng.randrange(5))
    at = rng.randrange(len(data))
    data[at:] = other[rng.randrange(len(other)) :]


def _lengths(rng: random.Random, data: bytearray) -> None:
    """Declare a wrong metadata or payload length."""
    if rng.randrange(2):
        data[16:20] = (rng.choice(LENGTHS) % 2**32).to_bytes(4, "big")
    else:
        data[28:36] = rng.choice(LENGTHS).to_bytes(8, "big")


def _version(rng: random.Random, data: bytearray) -> None:
    data[4] = rng.randrange(256)


def _kind(rng: random.Random, data: bytearray) -> None:
    data[5] = rng.randrange(256)


def _sender(rng: random.Random, data: bytearray) -> None:
    """Replace the sender or the incarnation."""
    at = rng.choice((8, 12))
    data[at : at + 4] = rng.choice(NUMBERS).to_bytes(4, "big")


def _call_number(rng: random.Random, data: bytearray) -> None:
    data[20:28] = rng.choice(LENGTHS).to_bytes(8, "big")


def _meta(rng: random.Random, data: bytearray) -> None:
    """Replace the metadata with inconsistent shapes and dtypes, or with data of another schema."""
    count = rng.choice((0, 1, 2, 30))
    fields = [
        rng.choice(("all_reduce sum", "all_gather", "broadcast from 0", "")),
        [rng.choice(SHAPES[:-2] if rng.randrange(8) else SHAPES[:5]) for _ in range(count)],
        [rng.choice(DTYPES) for _ in range(rng.choice((count, 0, 3)))],
        "",
    ]
    other = rng.choice(([fields], [1, 2], {"op": 1}, fields[:2], [*fields, 5], None, "x", [b"\xff", [], [], ""]))
    encoded = msgspec.msgpack.encode(other if rng.randrange(3) == 0 else fields)
    data[HEADER_BYTES:] = encoded
    data[16:20] = len(encoded).to_bytes(4, "big")
    payload = rng.choice((0, 0, 12, 4000))
    data[28:36] = payload.to_bytes(8, "big")
    data += bytes(payload)


def _garbage(rng: random.Random, data: bytearray) -> None:
    data[:] = rng.randbytes(rng.choice((1, 35, 36, 37, 400)))


def _duplicate(rng: random.Random, data: bytearray) -> None:
    data.extend(bytes(data))


MUTATIONS: tuple[Callable[[random.Random, bytearray], None], ...] = (
    _flip,
    _flip_in_header,
    _truncate,
    _splice,
    _lengths,
    _version,
    _kind,
    _sender,
    _call_number,
    _meta,
    _garbage,
    _duplicate,
)


def mutate(rng: random.Random, data: bytes) -> bytes:
    """Apply one or, less often, two random mutations."""
    changed = bytearray(data)
    for mutation in rng.sample(MUTATIONS, rng.choice((1, 1, 1, 2))):
        if len(changed) >= HEADER_BYTES or mutation is _garbage:
            mutation(rng, changed)
    return bytes(changed)


def streams(purpose: str, frames: int, most: int = 8) -> Iterator[tuple[random.Random, list[bytes]]]:
    """Yield ``frames`` mutated frames, in groups of up to ``most`` per connection."""
    left, number = frames, 0
    while left > 0:
        rng = random.Random(f"{purpose} {number}")
        count = min(left, rng.randint(1, most))
        yield rng, [mutate(rng, frame(rng, seq=k + 1)) for k in range(count)]
        left -= count
        number += 1
