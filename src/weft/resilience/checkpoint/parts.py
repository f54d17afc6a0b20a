"""Reading and writing of one checkpoint part in the safetensors format: header length, JSON header, tensor data.

The safetensors package is not used, so that tensors move between memory and the file without a copy, and are
checksummed on the way.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Mapping
from pathlib import Path

import msgspec
import numpy as np
import torch
from torch import Tensor

from weft.comm.collectives import byte_view
from weft.resilience.checkpoint.state import DTYPE_OF, NAME_OF, Json
from weft.resilience.checkpoint_folder import Part, file_of
from weft.resilience.disk import writing
from weft.storage.bounded_json import decode_json


def write_tensors(directory: Path, name: str, tree: Json, tensors: Mapping[str, Tensor]) -> Part:
    """Write and fsync one part. Raise CheckpointError if the write fails."""
    (header, tensors), crc32 = in_file_order(tensors), {}
    nbytes = len(header) + sum(tensor.nbytes for tensor in tensors.values())
    path = directory / file_of(name)
    with writing(path, nbytes), path.open("wb") as file:
        file.write(header)
        for key, tensor in tensors.items():
            data = bytes_of(tensor)
            crc32[key] = zlib.crc32(data)
            file.write(data)
        file.flush()
        os.fsync(file.fileno())
    return Part(
        name=name, bytes=nbytes, header_bytes=len(header), header_crc32=zlib.crc32(header), crc32=crc32, state=tree
    )


def read_tensors(path: Path, part: Part) -> tuple[dict[str, Tensor], list[str]]:
    """Return the file's tensors in newly allocated memory, and a list of the problems found."""
    tensors: dict[str, Tensor] = {}
    problems = []
    try:
        with path.open("rb") as file:
            header = file.read(part.header_bytes)
            if zlib.crc32(header) != part.header_crc32:
                return {}, [f"the header of {part.file} does not match its checksum"]
            table = decode_json(header[8:])
            for name, crc32 in part.crc32.items():
                tensors[name] = torch.empty(table[name]["shape"], dtype=DTYPE_OF[table[name]["dtype"]])
                data = bytes_of(tensors[name])
                if file.readinto(data) != len(data) or zlib.crc32(data) != crc32:
                    problems.append(f"tensor {name!r} of {part.file} does not match its checksum")
    except OSError as error:
        problems.append(f"{part.file} cannot be read ({error.strerror})")
    except msgspec.DecodeError as error:
        problems.append(f"the header of {part.file} cannot be read ({error})")
    return tensors, problems


def in_file_order(tensors: Mapping[str, Tensor]) -> tuple[bytes, dict[str, Tensor]]:
    """Return the header and the tensors, with wide dtypes first so that each is aligned to its item size."""
    ordered = dict(sorted(tensors.items(), key=lambda item: -item[1].element_size()))
    return _header(ordered), ordered


def _header(tensors: Mapping[str, Tensor]) -> bytes:
    """Build the header: its length (8 bytes, little-endian), then JSON padded with spaces to a multiple of 8."""
    table: dict[str, Json] = {"__metadata__": {"format": "pt"}}
    end = 0
    for name, tensor in tensors.items():
        begin, end = end, end + tensor.nbytes
        table[name] = {"dtype": NAME_OF[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [begin, end]}
    text = msgspec.json.encode(table)
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def bytes_of(tensor: Tensor) -> memoryview:
    """Return the tensor's data as bytes, without a copy if possible.

    A copy is made if the tensor is on a GPU, is not contiguous, or is a lazily conjugated or negated view.
    """
    plain = tensor.detach().resolve_conj().resolve_neg().cpu().contiguous()
    # Avoid .numpy(), which permanently makes the storage, and thus the user's parameter, non-resizable.
    return np.from_dlpack(byte_view(plain)).data
