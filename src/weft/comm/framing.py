"""The wire format: a 36-byte header, msgpack metadata with a fixed schema, and a raw payload. Pickle is never used.

Lengths are checked before memory is allocated, so a hostile or broken peer causes an error instead of exhausting
memory.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import NamedTuple

import msgspec

from weft.errors import CommError

MAGIC = b"WEFT"
VERSION = 1
MAX_META = 1 << 20
MAX_PAYLOAD = 1 << 36

# magic, version, kind, (2 bytes pad), sender, incarnation, meta length, sequence number, payload length
_HEADER = struct.Struct("!4sBBxxIIIQQ")
HEADER_BYTES = _HEADER.size


class FrameKind(IntEnum):
    HELLO = 1  # first frame on every connection; identifies the sender
    DATA = 2
    PING = 3  # requests a PONG
    PONG = 4  # a heartbeat, requested or not
    GOODBYE = 5  # last frame on every connection; may carry the error that made the sender leave
    LENT = 6  # DATA whose payload starts in shared memory; the metadata starts with its location
    RETURN = 7  # the receiver has finished reading a LENT payload


class Meta(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A frame's metadata. ``shapes`` and ``dtypes`` describe the payload, and ``tag`` is free text from the caller."""

    op: str = ""
    shapes: tuple[tuple[int, ...], ...] = ()
    dtypes: tuple[str, ...] = ()
    tag: str = ""

    def encode(self) -> bytes:
        data = _meta_encoder.encode(self)
        if len(data) > MAX_META:
            raise CommError(
                f"The tensor metadata (shapes and dtypes) for {self.op!r} takes {len(data)} bytes, but at most "
                f"{MAX_META} can be sent. Pass fewer tensors in one call, or one flat tensor."
            )
        return data

    def __str__(self) -> str:
        tensors = ", ".join(f"{d}{list(s)}" for s, d in zip(self.shapes[:4], self.dtypes, strict=False))
        more = f", ... {len(self.shapes)} tensors" if len(self.shapes) > 4 else ""
        return f"{self.op}({tensors}{more})"


_meta_encoder = msgspec.msgpack.Encoder()
_meta_decoder = msgspec.msgpack.Decoder(Meta)


def decode_meta(data: bytes) -> Meta:
    try:
        return _meta_decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise CommError(f"The frame's metadata does not match the schema: {error}.") from error


class Head(NamedTuple):
    """The header and metadata of a frame. ``meta`` stays encoded, so that calls can be compared as bytes.

    If the sender passed the first part of the payload through shared memory, ``lent`` is a view of that part. The
    receiver can use this view as its first destination to avoid a copy. The sender may reuse the memory once all
    references to the view are dropped.
    """

    kind: FrameKind
    sender: int
    incarnation: int
    seq: int
    meta: bytes
    payload_bytes: int
    lent: memoryview | None = None


def encode_head(head: Head) -> bytes:
    return (
        _HEADER.pack(
            MAGIC, VERSION, head.kind, head.sender, head.incarnation, len(head.meta), head.seq, head.payload_bytes
        )
        + head.meta
    )


def decode_header(data: bytes | bytearray | memoryview) -> tuple[Head, int]:
    """Parse a frame's fixed-size header. Return a ``Head`` with empty metadata, and the metadata's length in bytes."""
    magic, version, kind, sender, incarnation, meta_bytes, seq, payload_bytes = _HEADER.unpack(data)
    if magic != MAGIC:
        raise CommError(
            f"The received data is not a Weft message. It begins with {bytes(magic)!r} instead of {MAGIC!r}."
        )
    if version != VERSION:
        raise CommError(
            f"The peer uses protocol version {version}, but this process uses {VERSION}. Install the same version of "
            "Weft on all hosts."
        )
    if kind not in FrameKind._value2member_map_:
        raise CommError(f"Unknown frame kind {kind}. Expected one of: {', '.join(k.name for k in FrameKind)}.")
    if meta_bytes > MAX_META:
        raise CommError(f"A frame declares {meta_bytes} bytes of metadata, which exceeds the limit of {MAX_META}.")
    if payload_bytes > MAX_PAYLOAD:
        raise CommError(f"A frame declares {payload_bytes} bytes of payload, which exceeds the limit of {MAX_PAYLOAD}.")
    return Head(FrameKind(kind), sender, incarnation, seq, b"", payload_bytes), meta_bytes


class FrameReader:
    """An incremental frame parser that lets the caller read payloads directly into their destination.

    Repeatedly read into ``space()`` and pass the number of bytes read to ``advance``. When ``space()`` returns None,
    the header is available as ``head``, and the caller must call ``place`` with the payload's destination. Continue
    reading until ``complete`` is True, and then call ``reset``.
    """

    def __init__(self) -> None:
        self._header = bytearray(HEADER_BYTES)
        self.reset()

    def reset(self) -> None:
        """Prepare for the next frame."""
        self.head: Head | None = None
        self.placed = False
        self.complete = False
        self._partial: Head | None = None
        self._meta = bytearray()
        self._space: memoryview | None = memoryview(self._header)
        self._views: Sequence[memoryview] = ()
        self._filled: Callable[[int], None] | None = None
        self._index = 0

    @property
    def within_frame(self) -> bool:
        return self._partial is not None or self._space is None or len(self._space) < HEADER_BYTES

    def space(self) -> memoryview | None:
        return self._space

    def advance(self, num_bytes: int) -> None:
        assert self._space is not None
        self._space = self._space[num_bytes:]
        if not len(self._space):
            self._region_full()

    def _region_full(self) -> None:
        if self.placed:
            if self._filled is not None:
                self._filled(self._index)
            self._next_view(self._index + 1)
            return
        if self._partial is None:
            self._partial, meta_bytes = decode_header(self._header)
            self._meta = bytearray(meta_bytes)
            self._space = memoryview(self._meta)
            if meta_bytes:
                return
        self.head = self._partial._replace(meta=bytes(self._meta))
        self._space = None

    def place(self, views: Sequence[memoryview], filled: Callable[[int], None] | None = None) -> None:
        """Set ``views`` as the destination of the payload.

        The callback ``filled(i)`` runs when ``views[i]`` is full and before the next view is written, so the views may
        share memory.
        """
        assert self.head is not None
        assert sum(len(v) for v in views) == self.head.payload_bytes
        self._views = views
        self._filled = filled
        self.placed = True
        self._next_view(0)

    def _next_view(self, index: int) -> None:
        while index < len(self._views) and not len(self._views[index]):
            if self._filled is not None:
                self._filled(index)
            index += 1
        self._index = index
        self.complete = index == len(self._views)
        self._space = None if self.complete else self._views[index]
