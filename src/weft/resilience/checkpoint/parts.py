"""The content of one checkpoint file in the safetensors format: header length, JSON header, tensor data.

The safetensors package is not used, so that tensors move between memory and the file without a copy, and are
checksummed on the way.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping
from typing import Any, TypeVar

import msgspec
from torch import Tensor

from weft.resilience.checkpoint.state import NAME_OF, Json
from weft.resilience.checkpoint.stored_tensor import StoredTensor
from weft.resilience.checkpoint.stored_tensor import bytes_of as bytes_of
from weft.resilience.checkpoint_files import PIECE_BYTES
from weft.resilience.checkpoint_folder import Part
from weft.storage.stores import Buffer

T = TypeVar("T", bound=Tensor | StoredTensor)


class FileContent:
    """The header and the tensors of a new file, in file order. Iterating over it yields ``Pieces``."""

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self.header, self.tensors = in_file_order(tensors)
        self.nbytes = len(self.header) + sum(tensor.nbytes for tensor in tensors.values())
        self.gpus = {tensor.device for tensor in tensors.values() if tensor.is_cuda}

    def __iter__(self) -> Iterator[tuple[str | None, Buffer]]:
        yield None, self.header
        for key, tensor in self.tensors.items():
            for piece in pieces_of(tensor):
                yield key, piece


def describe_file(name: str, tree: Json, tensors: Mapping[str, Tensor], **fields: Any) -> tuple[Part, FileContent]:
    """Return the manifest's entry for a new file, with any further ``fields``, and its content."""
    content = FileContent(tensors)
    header = content.header
    part = Part(
        name=name, bytes=content.nbytes, header_bytes=len(header), header_crc32=zlib.crc32(header), state=tree, **fields
    )
    return part, content


def pieces_of(tensor: Tensor) -> Iterator[memoryview]:
    data = bytes_of(tensor)
    for start in range(0, len(data), PIECE_BYTES):
        yield data[start : start + PIECE_BYTES]


def in_file_order(tensors: Mapping[str, T], metadata: Mapping[str, str] | None = None) -> tuple[bytes, dict[str, T]]:
    """Return the header and the tensors, with wide dtypes first so that each is aligned to its item size.

    The header is its own length (8 bytes, little-endian), then JSON padded with spaces to a multiple of 8.
    """
    ordered = dict(sorted(tensors.items(), key=lambda item: -item[1].dtype.itemsize))
    table: dict[str, Json] = {"__metadata__": {"format": "pt", **(metadata or {})}}
    end = 0
    for name, tensor in ordered.items():
        offsets = [end, end + tensor.nbytes]
        table[name] = {"dtype": NAME_OF[tensor.dtype], "shape": list(tensor.shape), "data_offsets": offsets}
        end += tensor.nbytes
    text = msgspec.json.encode(table)
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text, ordered
