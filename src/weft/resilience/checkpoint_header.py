"""The header of a checkpoint's safetensors file. Since format 3, it holds all that grows with the number of tensors.

Its metadata has these entries:

- ``crc32``: eight hexadecimal digits for each piece of each tensor, in file order. A snapshot has dashes instead.
- ``state``: in the file of a process, the JSON tree of its state.
- ``offsets``: in a file of slices, a JSON list with the position of each in its whole tensor, in file order.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

CRC32 = "crc32"
STATE = "state"
OFFSETS = "offsets"
BLANK = "-" * 8  # in place of a checksum

_BEFORE_CHECKSUMS = b'{"__metadata__":{"format":"pt","crc32":"'


def encode_header(tensors: Iterable[tuple[str, str, Sequence[int], int]], metadata: Mapping[str, str]) -> bytes:
    """Return the header for ``tensors``, which are tuples of a name, a dtype, a shape and a size in bytes.

    The header is its own length (8 bytes, little-endian), then JSON padded with spaces to a multiple of 8. If
    ``metadata`` has checksums, they must come first.
    """
    table: dict[str, Any] = {"__metadata__": {"format": "pt", **metadata}}
    end = 0
    for name, dtype, shape, nbytes in tensors:
        table[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [end, end + nbytes]}
        end += nbytes
    text = msgspec.json.encode(table)
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def lacks_checksums(header: bytes) -> bool:
    return header.startswith(_BEFORE_CHECKSUMS + BLANK.encode(), 8)


def with_checksums(header: bytes, checksums: Iterable[int]) -> bytes:
    """Return ``header`` with its blanks filled in. Its length stays the same."""
    digits = b"".join(b"%08x" % each for each in checksums)
    start = 8 + len(_BEFORE_CHECKSUMS)
    return header[:start] + digits + header[start + len(digits) :]


def without_checksums(header: bytes) -> bytes:
    """Return ``header`` as it was in the snapshot. This undoes ``with_checksums``."""
    start = 8 + len(_BEFORE_CHECKSUMS)
    end = header.index(b'"', start)
    return header[:start] + b"-" * (end - start) + header[end:]
