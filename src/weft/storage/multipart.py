"""Multipart uploads of S3, within the limits that all its providers share."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from weft.storage.stores import Buffer

PART_BYTES = 16 << 20
MAX_PART_BYTES = 5 << 30
MAX_PARTS = 9_000  # S3 allows 10,000 per object, and a log may grow while it is read
PART_TAGS = ("ETag", "ChecksumSHA256")  # what the commit repeats from the answer to each part

S3Call = Callable[..., Any]  # takes the name of an S3 operation and its arguments


def part_size(size: int) -> int:
    """Return the bytes per part for an object of about ``size`` bytes."""
    return min(max(PART_BYTES, size // MAX_PARTS), MAX_PART_BYTES)


def equal_parts(chunks: Iterable[Buffer], part_bytes: int) -> Iterator[bytes]:
    """Regroup ``chunks`` into parts of exactly ``part_bytes``, as Cloudflare R2 requires. The last may be shorter."""
    part = io.BytesIO()
    for chunk in chunks:
        rest = memoryview(chunk)
        while rest:
            count = part.write(rest[: part_bytes - part.tell()])
            rest = rest[count:]
            if part.tell() == part_bytes:
                yield part.getvalue()
                part = io.BytesIO()
    if part.tell():
        yield part.getvalue()


def unfinished_uploads(call: S3Call, prefix: str) -> Iterator[dict[str, str]]:
    """Yield the "Key" and "UploadId" of each upload under ``prefix``. A page of the listing has at most 1,000."""
    markers: dict[str, str] = {}
    while True:
        page = call("list_multipart_uploads", Prefix=prefix, **markers)
        for upload in page.get("Uploads", []):
            yield {"Key": upload["Key"], "UploadId": upload["UploadId"]}
        previous = markers
        markers = {name: page[f"Next{name}"] for name in ("KeyMarker", "UploadIdMarker") if page.get(f"Next{name}")}
        if not page.get("IsTruncated") or markers in ({}, previous):  # a server may ignore the markers
            return
