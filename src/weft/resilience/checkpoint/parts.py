"""The content of one checkpoint file in the safetensors format: header length, JSON header, tensor data.

The safetensors package is not used, so that tensors move between memory and the file without a copy, and are
checksummed on the way.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

import msgspec
from torch import Tensor

from weft.errors import CheckpointError
from weft.resilience.checkpoint.state import NAME_OF, Json, Slice
from weft.resilience.checkpoint.stored_tensor import StoredTensor
from weft.resilience.checkpoint.stored_tensor import bytes_of as bytes_of
from weft.resilience.checkpoint_files import PIECE_BYTES, count_pieces
from weft.resilience.checkpoint_folder import Part
from weft.resilience.checkpoint_header import BLANK, CRC32, OFFSETS, STATE, encode_header, with_checksums
from weft.storage.bounded_json import TOO_DEEP, is_too_deep
from weft.storage.stores import Buffer

T = TypeVar("T", bound=Tensor | StoredTensor)
STATE_PADDING = 256  # so that a snapshot's file is not mapped again whenever a number gains a digit


class FileContent:
    """The header and the tensors of a new file, in file order. Iterating over it yields ``Pieces``."""

    def __init__(self, tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> None:
        blanks = BLANK * sum(count_pieces(tensor.nbytes) for tensor in tensors.values())
        self.header, self.tensors = in_file_order(tensors, {CRC32: blanks, **metadata})
        self.nbytes = len(self.header) + sum(tensor.nbytes for tensor in tensors.values())
        self.gpus = {tensor.device for tensor in tensors.values() if tensor.is_cuda}

    def __iter__(self) -> Iterator[tuple[str | None, Buffer]]:
        yield None, self.header
        for key, tensor in self.tensors.items():
            for piece in pieces_of(tensor):
                yield key, piece

    def entry(self, name: str, **fields: Any) -> Part:
        """Return the file's entry for the manifest."""
        header = self.header
        return Part(name=name, bytes=self.nbytes, header_bytes=len(header), header_crc32=zlib.crc32(header), **fields)


def state_file(name: str, tree: Json, tensors: Mapping[str, Tensor]) -> tuple[Part, FileContent]:
    """Return the entry and the content of the file for a process's state."""
    text = msgspec.json.encode(tree)
    if is_too_deep(text):
        raise CheckpointError(f"Cannot save the state of {name}: its {TOO_DEEP}. Flatten the state.")
    text += b" " * (-len(text) % STATE_PADDING)
    content = FileContent(tensors, {STATE: text.decode()})
    return content.entry(name), content


def slices_file(
    name: str, slices: Sequence[Slice], crc32: Mapping[str, list[int]] | None = None
) -> tuple[Part, FileContent]:
    """Return the entry and the content of a file of slices. ``crc32`` has their checksums, if those are known."""
    offsets = {each.key: each.offsets for each in slices}
    tensors = _aligned({each.key: each.local for each in slices})
    content = FileContent(tensors, {OFFSETS: msgspec.json.encode([offsets[key] for key in tensors]).decode()})
    if crc32 is not None:
        content.header = with_checksums(content.header, (each for key in tensors for each in crc32[key]))
    cuts = sorted({each.cuts for each in slices})
    return content.entry(name, keys=(min(tensors), max(tensors)), cuts=cuts), content


def pieces_of(tensor: Tensor) -> Iterator[memoryview]:
    data = bytes_of(tensor)
    for start in range(0, len(data), PIECE_BYTES):
        yield data[start : start + PIECE_BYTES]


def in_file_order(tensors: Mapping[str, T], metadata: Mapping[str, str] | None = None) -> tuple[bytes, dict[str, T]]:
    """Return a file's header, and its tensors in the order in which they follow."""
    ordered = _aligned(tensors)
    entries = ((name, NAME_OF[each.dtype], each.shape, each.nbytes) for name, each in ordered.items())
    return encode_header(entries, metadata or {}), ordered


def _aligned(tensors: Mapping[str, T]) -> dict[str, T]:
    """Put wide dtypes first, so that each tensor is aligned to its item size."""
    return dict(sorted(tensors.items(), key=lambda item: -item[1].dtype.itemsize))
