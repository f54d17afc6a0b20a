"""Tensors that stay in their files until a process reads the region that it needs."""

from __future__ import annotations

import ctypes
import math
import mmap
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from weft.comm.collectives import byte_view
from weft.comm.complex_values import double_of
from weft.errors import DamagedCheckpoint
from weft.resilience.checkpoint_folder import Region
from weft.resilience.slice_index import StoredSlice

BLOCK_BYTES = 16 << 20  # the most to read at once, unless a single row is larger


def block_rows(shape: Sequence[int]) -> int:
    """Return the rows that fill a block in single precision."""
    return max(1, BLOCK_BYTES // 4 // max(1, math.prod(shape[1:])))


def bytes_of(tensor: Tensor) -> memoryview:
    """Return the tensor's data as bytes, without a copy if possible.

    A copy is made if the tensor is on a GPU, is not contiguous, or is a lazily conjugated or negated view.
    """
    plain = tensor.detach().resolve_conj().resolve_neg().cpu().contiguous()
    # Avoid .numpy(), which permanently makes the storage, and thus the user's parameter, non-resizable.
    array = np.from_dlpack(byte_view(plain))
    if array.flags.writeable:
        return array.data
    # Older versions of NumPy make every such array read-only.
    memory = (ctypes.c_ubyte * array.nbytes).from_address(array.ctypes.data)
    vars(memory)["owner"] = array
    return memoryview(memory).cast("B")


@dataclass(eq=False)
class StoredTensor:
    """A tensor in a checkpoint. One that was saved whole has a single slice."""

    name: str
    shape: torch.Size
    dtype: torch.dtype
    find_slices: Callable[[Region], list[StoredSlice]] = field(repr=False)
    stride: list[int] | None = None  # if it was saved in another memory format, such as channels_last

    @property
    def nbytes(self) -> int:
        return self.shape.numel() * self.dtype.itemsize

    def read(self) -> Tensor:
        """Return the whole tensor, on the CPU."""
        if self.stride is not None:
            return self.read_into(torch.empty_strided(self.shape, self.stride, dtype=self.dtype, device="cpu"))
        return self.read_into(torch.empty(self.shape, dtype=self.dtype, device="cpu"))

    def to(self, dtype: torch.dtype) -> StoredTensor:
        return StoredCast(self, dtype)

    def blocks(self) -> Iterator[Tensor]:
        """Yield the tensor in contiguous blocks of ``block_rows`` rows. Each overwrites the previous one."""
        if not (self.shape and self.nbytes):
            yield self.read()
            return
        rows, *rest = self.shape
        step = min(rows, block_rows(self.shape))
        # A mapping returns to the kernel when it is freed. Heap blocks would leave holes that add up over many tensors.
        memory = mmap.mmap(-1, self.nbytes // rows * step, flags=mmap.MAP_PRIVATE)
        block = torch.frombuffer(memory, dtype=self.dtype).view(step, *rest)
        for start in range(0, rows, step):
            yield self.read_into(block[: rows - start], (start, *[0] * len(rest)))

    def read_into(self, out: Tensor, offsets: Sequence[int] = ()) -> Tensor:
        """Fill ``out``, of any dtype and device, with the region that begins at ``offsets``, and return it."""
        target = out.detach() if out.dim() else out.detach().view(1)
        offsets = offsets or [0] * target.dim()
        dims = len(self.shape)
        slices = self.find_slices(Region(self.name, tuple(offsets[:dims]), tuple(target.shape[:dims])))
        filled = sum(self._read_overlap(each, target, offsets) for each in slices)
        if filled != out.numel():
            raise DamagedCheckpoint(
                f"The checkpoint holds {filled} of the {out.numel()} elements that are needed of {self.name}. "
                "Resume from an older checkpoint."
            )
        return out

    def _read_overlap(self, stored: StoredSlice, out: Tensor, offsets: Sequence[int]) -> int:
        """Copy the intersection of ``stored`` and ``out``, and return its number of elements."""
        sizes = stored.sizes or [1]
        in_stored = []
        in_out = []
        for start, size, out_start, out_size in zip(stored.offsets or [0], sizes, offsets, out.shape, strict=True):
            low = max(start, out_start)
            high = min(start + size, out_start + out_size)
            if low >= high:
                return 0
            in_stored.append(slice(low - start, high - start))
            in_out.append(slice(low - out_start, high - out_start))
        target = out[tuple(in_out)]

        # Whole rows are contiguous in the file, so read those, and keep the columns that are needed.
        row_bytes = math.prod(sizes[1:]) * self.dtype.itemsize
        position = in_stored[0].start * row_bytes
        for block in target.split(max(1, BLOCK_BYTES // row_bytes)):
            shape = (len(block), *sizes[1:])
            is_direct = block.shape == shape and block.dtype == self.dtype and block.is_cpu and block.is_contiguous()
            rows = block if is_direct else torch.empty(shape, dtype=self.dtype, device="cpu")
            stored.reader.read_into(stored.name, position, bytes_of(rows))
            if not is_direct:
                block.copy_(rows[:, *in_stored[1:]])
            position += rows.nbytes
        return target.numel()


class StoredCast(StoredTensor):
    """A stored tensor that is read in another dtype."""

    def __init__(self, source: StoredTensor, dtype: torch.dtype) -> None:
        super().__init__(source.name, source.shape, dtype, source.find_slices, source.stride)
        self.source = source

    def read_into(self, out: Tensor, offsets: Sequence[int] = ()) -> Tensor:
        return self.source.read_into(out, offsets)


class StoredMean(StoredTensor):
    """The mean of stored tensors, which is computed only for the region that is read."""

    def __init__(self, terms: Sequence[StoredTensor]) -> None:
        super().__init__(**vars(terms[0]))
        self.terms = terms

    def read_into(self, out: Tensor, offsets: Sequence[int] = ()) -> Tensor:
        total = torch.zeros_like(out, dtype=double_of(out.dtype))
        for term in self.terms:
            total += term.read_into(out, offsets)
        return out.copy_(total / len(self.terms))
