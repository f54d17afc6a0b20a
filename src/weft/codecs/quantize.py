"""Quantization codecs, which send each element with fewer bits: int8, QSGD and sign.

Int8 and QSGD use one scale per small block, so that an outlier affects few other elements. Sign uses scales per row and
column. On CPUs, tensors are processed in chunks that fit in the cache.
"""

from __future__ import annotations

import functools
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from weft.codecs.base import Codec, CodecKeys, GatheredCodec, Segments, piece_numel, suits_numpy
from weft.utils.arithmetic import ceil_div

MIN_ELEMENTS_PER_SCALE = 32  # minimum number of elements per 16-bit scale, which then costs half a bit per element
BITS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


class Blocks(GatheredCodec):
    """The base class of block quantizers. Subclasses implement ``_quantize`` for one chunk.

    A payload holds one float32 scale per ``block`` elements, followed by ``bits`` bits per element. Chunks end on block
    boundaries.
    """

    def __init__(self, block: int, bits: int) -> None:
        super().__init__()
        self.block = block
        self.bits = bits

    def nbytes(self, numel: int, itemsize: int = 4) -> int:
        return 4 * self.num_blocks(numel) + ceil_div(numel * self.bits, 8)

    def num_blocks(self, numel: int) -> int:
        return ceil_div(numel, self.block)

    def parts(self, payload: Tensor, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return views of the payload's float32 scales (num_blocks,) and uint8 codes."""
        self.check_size(payload, x)
        at = 4 * self.num_blocks(len(x))
        return payload[:at].view(torch.float32), payload[at:]

    def pieces(self, x: Tensor) -> Iterator[tuple[slice, slice, int]]:
        """Split a tensor into chunks, and yield ``(element slice, block slice, block size)`` for each.

        If the last block is incomplete, it forms a chunk of its own.
        """
        numel = len(x)
        tail_start = numel - numel % self.block
        step = max(1, piece_numel(x) // self.block) * self.block
        for start in range(0, tail_start, step):
            stop = min(start + step, tail_start)
            yield slice(start, stop), slice(start // self.block, stop // self.block), self.block
        if tail_start < numel:
            last_block = tail_start // self.block
            yield slice(tail_start, numel), slice(last_block, last_block + 1), numel - tail_start

    def work(self, x: Tensor) -> Tensor:
        return self._scratch.temporary("work", min(len(x), max(piece_numel(x), self.block)), x)

    def codes_of(self, codes: Tensor, values: slice) -> Tensor:
        return codes[values.start * self.bits // 8 : ceil_div(values.stop * self.bits, 8)]

    def _encode(self, x: Tensor, plus: Tensor | None, keys: CodecKeys) -> Tensor:
        payload = self.payload(x)
        work = self.work(x)
        scales, codes = self.parts(payload, x)
        noise = self._noise(keys, x.device)
        for values, blocks, width in self.pieces(x):
            chunk = x[values].view(-1, width)
            buffer = work[: values.stop - values.start].view(-1, width)
            if plus is not None:
                chunk.add_(plus[values].view(-1, width))
            self._quantize(chunk, buffer, scales[blocks], self.codes_of(codes, values), noise)
            if plus is not None:
                self._levels(self.codes_of(codes, values), buffer)
                chunk.sub_(buffer.mul_(scales[blocks, None]))
        return payload

    def _decode(self, out: Tensor, payloads: Sequence[Tensor], alpha: float, clear: bool) -> None:
        work = self.work(out)
        parts = [self.parts(payload, out) for payload in payloads]
        for values, blocks, width in self.pieces(out):
            total = out[values].view(-1, width)
            buffer = work[: values.stop - values.start].view(-1, width)
            for k, (scales, codes) in enumerate(parts):
                into = total if clear and k == 0 else buffer
                self._levels(self.codes_of(codes, values), into)
                into.mul_(scales[blocks, None])
                if into is buffer:
                    total.add_(buffer, alpha=alpha)

    def _noise(self, keys: CodecKeys, device: torch.device) -> RoundingNoise | None:
        return None

    @abstractmethod
    def _quantize(
        self, chunk: Tensor, buffer: Tensor, scales: Tensor, codes: Tensor, noise: RoundingNoise | None
    ) -> None:
        """Quantize one chunk.

        Args:
            chunk: Input of shape (blocks, width).
            buffer: Scratch buffer of the same shape.
            scales: Output for the scale of each block.
            codes: Output for the quantized elements.
        """

    def _levels(self, codes: Tensor, buffer: Tensor) -> None:
        """Unpack ``codes`` into ``buffer`` of shape (blocks, width), without applying the scales."""
        buffer.copy_(codes.view(torch.int8).view(buffer.shape))


class Int8(Blocks):
    """A codec that scales each block to the range -127 to 127 and rounds to 8-bit integers (Dettmers 2016).

    An element's error is at most 1/254 of the largest magnitude in its block.
    """

    name = "int8"

    def __init__(self, block: int = 1024) -> None:
        super().__init__(block, 8)

    def _quantize(
        self, chunk: Tensor, buffer: Tensor, scales: Tensor, codes: Tensor, noise: RoundingNoise | None
    ) -> None:
        largest = largest_magnitudes(chunk, buffer)
        torch.div(largest, 127, out=scales)
        torch.mul(chunk, (127 / largest).nan_to_num_(posinf=0.0)[:, None], out=buffer)
        if buffer.element_size() == 2:  # the product can round up to 128, which would wrap around
            buffer.clamp_(-127, 127)
        codes.view(torch.int8).view(buffer.shape).copy_(buffer.round_())


def largest_magnitudes(rows: Tensor, work: Tensor) -> Tensor:
    """Return the largest magnitude in each row, equal to ``rows.abs().amax(1)``.

    Magnitudes are compared by their bits as integers, which is faster and gives the same order, with NaN highest.
    """
    return torch.abs(rows, out=work).view(BITS[rows.element_size()]).amax(1).view(rows.dtype)


class RoundingNoise:
    """A source of uniform noise in [-1/2, 1/2) for stochastic rounding.

    On the CPU, the noise has only 16 bits of resolution, which is faster to generate and enough for 127 levels.
    """

    def __init__(self, seed: int, device: torch.device) -> None:
        self.bits = np.random.SFC64(seed)
        self.generator = torch.Generator(device).manual_seed(seed >> 1)

    def add_to(self, buffer: Tensor, work: Tensor) -> None:
        if buffer.is_cpu:
            samples = self.bits.random_raw(ceil_div(buffer.numel(), 4)).view(np.int16)[: buffer.numel()]
            buffer.add_(work.copy_(torch.from_numpy(samples).view(buffer.shape)), alpha=2.0**-16)
        else:
            buffer.add_(work.uniform_(-0.5, 0.5, generator=self.generator))


class Qsgd(Blocks):
    """The QSGD codec, which rounds each element stochastically to a multiple of its block's L2 norm / ``levels``.

    The rounding is unbiased (Alistarh et al. 2017, eq. 3). Error feedback is not used, because with few levels the
    error can exceed the input and the residual would diverge.
    """

    name = "qsgd"
    biased = False

    def __init__(self, levels: int = 127, block: int = 1024) -> None:
        super().__init__(block, 8 if levels > 7 else 4)
        self.levels = levels

    def _noise(self, keys: CodecKeys, device: torch.device) -> RoundingNoise:
        return RoundingNoise(keys.own(), device)

    def _quantize(
        self, chunk: Tensor, buffer: Tensor, scales: Tensor, codes: Tensor, noise: RoundingNoise | None
    ) -> None:
        assert noise is not None
        norm = torch.linalg.vector_norm(chunk, dim=1)
        torch.div(norm, self.levels, out=scales)
        torch.mul(chunk, (self.levels / norm).nan_to_num_(posinf=0.0)[:, None], out=buffer)
        noise.add_to(buffer, self._scratch.temporary("noise", buffer.numel(), buffer).view(buffer.shape))
        buffer.round_().clamp_(-self.levels, self.levels)
        if self.bits == 8:
            codes.view(torch.int8).view(buffer.shape).copy_(buffer)
        else:
            unsigned = (buffer.view(-1) + self.levels).to(torch.uint8)
            pairs = torch.nn.functional.pad(unsigned, (0, len(unsigned) % 2)).view(-1, 2)
            torch.bitwise_or(pairs[:, 0], pairs[:, 1] << 4, out=codes)

    def _levels(self, codes: Tensor, buffer: Tensor) -> None:
        if self.bits == 8:
            super()._levels(codes, buffer)
        else:
            buffer.view(-1).copy_(torch.stack([codes & 15, codes >> 4], 1).view(-1)[: buffer.numel()]).sub_(self.levels)


class MatrixLayout(NamedTuple):
    """The matrix shape that the sign codec uses for one tensor, and the number of row and column scales.

    Rows and columns get their own scales only if each scale covers at least ``MIN_ELEMENTS_PER_SCALE`` elements.
    """

    start: int  # offset in the flat tensor
    rows: int
    columns: int
    row_factors: int
    column_factors: int

    @classmethod
    def of(cls, shape: torch.Size, start: int) -> MatrixLayout:
        rows = shape[0] if len(shape) > 1 else 1
        columns = shape.numel() // rows
        return cls(
            start,
            rows,
            columns,
            rows if columns >= MIN_ELEMENTS_PER_SCALE else 1,
            columns if rows >= MIN_ELEMENTS_PER_SCALE else 0,
        )

    @property
    def numel(self) -> int:
        return self.rows * self.columns


class SignedMatrix(NamedTuple):
    """Views of one matrix and of the scales and sign bits that encode it in the payload."""

    values: Tensor  # (rows, columns)
    rows: Tensor  # (row_factors,) bfloat16
    columns: Tensor  # (column_factors,) bfloat16
    codes: Tensor  # uint8

    def pieces(self) -> Iterator[tuple[slice, Tensor, Tensor]]:
        """Yield the row slice, values and codes of each chunk. Chunks end on byte boundaries."""
        rows, columns = self.values.shape
        step = max(8, piece_numel(self.values) // columns // 8 * 8)
        for start in range(0, rows, step):
            stop = min(start + step, rows)
            yield (
                slice(start, stop),
                self.values[start:stop],
                self.codes[start * columns // 8 : ceil_div(stop * columns, 8)],
            )


class Sign(GatheredCodec):
    """A codec that sends each element's sign (Seide et al. 2014), and a scale for each row and column.

    Magnitudes are approximated as in Adafactor (Shazeer & Stern 2018), by ``row_sum * column_sum / total_sum`` of the
    absolute values. The approximation is rescaled by least squares, so the norm of the error does not exceed that of
    the input.

    A single scale per block would inflate small elements that lie next to large ones. Adam normalizes each element, so
    it would treat that noise like a real gradient.
    """

    name = "sign"

    def __init__(self, segments: Segments) -> None:
        super().__init__()
        self.tables: list[MatrixLayout] = []
        self.numel = 0
        for _, shape in segments:
            if shape.numel():
                self.tables.append(MatrixLayout.of(shape, self.numel))
            self.numel += shape.numel()

    def nbytes(self, numel: int, itemsize: int = 4) -> int:
        if numel != self.numel:
            raise ValueError(f"The sign codec was built for {self.numel} elements, but got {numel}.")
        return sum(2 * (t.row_factors + t.column_factors) + ceil_div(t.numel, 8) for t in self.tables)

    def _split(self, payload: Tensor, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return views of the payload's bfloat16 scales and sign bits."""
        self.check_size(payload, x)
        end = 2 * sum(t.row_factors + t.column_factors for t in self.tables)
        return payload[:end].view(torch.bfloat16), payload[end:]

    def _sections(self) -> Iterator[tuple[slice, slice, slice]]:
        """Yield the slices of each matrix's row scales, column scales and sign bits in the views from ``_split``."""
        at = begin = 0
        for t in self.tables:
            middle = at + t.row_factors
            stop = at + t.row_factors + t.column_factors
            end = begin - (-t.numel // 8)
            yield slice(at, middle), slice(middle, stop), slice(begin, end)
            at = stop
            begin = end

    def _parts(self, x: Tensor, payload: Tensor) -> Iterator[SignedMatrix]:
        factors, codes = self._split(payload, x)
        for t, (rows, columns, signs) in zip(self.tables, self._sections(), strict=True):
            values = x[t.start : t.start + t.numel].view(t.rows, t.columns)
            yield SignedMatrix(values, factors[rows], factors[columns], codes[signs])

    def _encode(self, x: Tensor, plus: Tensor | None, keys: CodecKeys) -> Tensor:
        if plus is not None:
            return Codec.encode_with_feedback(self, plus, x, keys)
        payload = self.payload(x)
        for part in self._parts(x, payload):
            rows = part.values.new_zeros(len(part.values))
            columns = part.values.new_zeros(part.values.shape[1])
            for place, values, codes in part.pieces():
                size = torch.abs(values, out=self._work(values))
                rows[place] = size.sum(1)
                if len(part.columns):
                    columns += size.sum(0)
                pack_signs(values.reshape(-1), codes)
            total = rows.sum()
            if len(part.columns):
                part.columns.copy_(columns.mul_(len(columns) / torch.where(total == 0, 1.0, total)))
            if len(part.rows) < len(rows):
                rows = total[None] / len(rows)
            elif len(part.columns):
                rows.mul_(self._best(part, rows, columns))
            part.rows.copy_(rows.div_(len(columns)))
        return payload

    def _best(self, part: SignedMatrix, rows: Tensor, columns: Tensor) -> Tensor:
        """Return the least-squares factor that best fits the estimated magnitudes to the actual ones."""
        products = torch.zeros_like(rows)
        for place, values, _ in part.pieces():
            torch.mv(torch.abs(values, out=self._work(values)), columns, out=products[place])
        norm = rows.dot(rows) * columns.dot(columns) / len(columns)
        return rows.dot(products) / torch.where(norm == 0, 1.0, norm)

    def _work(self, values: Tensor) -> Tensor:
        return self._scratch.temporary("work", values.numel(), values).view(values.shape)

    def _decode(self, out: Tensor, payloads: Sequence[Tensor], alpha: float, clear: bool) -> None:
        if clear:
            out.zero_()
        for part in (part for payload in payloads for part in self._parts(out, payload)):
            rows = part.rows.to(out.dtype)[:, None]
            columns = part.columns.to(out.dtype)
            for place, values, codes in part.pieces():
                signs = self._work(values)
                unpack_signs(codes, signs.view(-1))
                if len(columns):
                    signs.mul_(columns)
                values.addcmul_(signs, rows[place] if len(rows) > 1 else rows, value=alpha)


@functools.cache
def _bit_weights(device: torch.device) -> Tensor:
    """Return the value of each bit of a byte. The result is cached, because a copy to a GPU makes the host wait."""
    return torch.tensor([128, 64, 32, 16, 8, 4, 2, 1], dtype=torch.uint8, device=device)


@functools.cache
def _signs_of_bytes(dtype: torch.dtype, device: torch.device) -> Tensor:
    bits = np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1)
    return torch.from_numpy(1.0 - 2.0 * bits).to(device, dtype)


def pack_signs(x: Tensor, out: Tensor) -> None:
    """Pack the sign bits of ``x`` into ``out`` (ceil(numel / 8),), most significant bit first. 1 means negative."""
    if suits_numpy(x):
        out.copy_(torch.from_numpy(np.packbits(np.signbit(x.numpy()))))
        return
    bits = torch.nn.functional.pad(torch.signbit(x), (0, -len(x) % 8)).view(-1, 8)
    torch.sum(bits * _bit_weights(x.device), 1, dtype=torch.uint8, out=out)


def unpack_signs(codes: Tensor, out: Tensor) -> None:
    """Fill ``out`` with +1 and -1 from the first ``len(out)`` bits of ``codes``."""
    table = _signs_of_bytes(out.dtype, out.device)
    full_bytes = len(out) // 8
    head = out[: 8 * full_bytes]
    tail = out[8 * full_bytes :]
    if suits_numpy(out):  # mode="clip" stops numpy from buffering ``out``; a byte is always a valid index
        np.take(table.numpy(), codes[:full_bytes].numpy(), axis=0, out=head.view(-1, 8).numpy(), mode="clip")
    else:
        torch.index_select(table, 0, codes[:full_bytes].int(), out=head.view(-1, 8))
    if len(tail):
        tail.copy_(table.index_select(0, codes[full_bytes : full_bytes + 1].int())[0, : len(tail)])
