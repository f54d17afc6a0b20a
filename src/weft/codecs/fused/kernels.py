"""Numba kernels for the codecs in quantize.py and sparsify.py, which define what the kernels compute.

A kernel finishes all work on a block while that block is in the L1 cache. Inner loops run over slices from index 0,
which lets LLVM vectorize them. Arrays are flat and contiguous. Kernels check no bounds, so callers must.

For error feedback, ``x`` is the residual and ``plus`` the new input. Otherwise, ``plus`` is None.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from weft.codecs.fused.compiler import fma, from_bits, inline, kernel, magnitude_bits, trailing_zeros

Array = np.ndarray[Any, Any]

SCAN = 512  # elements that are compared at a time
#: Multiplying eight bytes of 0 or 1 by these constants gathers them as the bits of the highest byte.
FIRST_LOW, FIRST_HIGH = np.uint64(0x0102040810204080), np.uint64(0x8040201008040201)
#: For each byte of sign bits, eight int8 values of +1 or -1.
SIGNS = (1 - 2 * np.unpackbits(np.arange(256, dtype=np.uint8)).astype(np.int8)).view(np.uint64)


@inline
def add(x: Array, plus: Array) -> None:
    for i in range(len(x)):
        x[i] += plus[i]


@inline
def pack_flags(words: Array, order: np.uint64, out: Array) -> None:
    for i in range(len(out)):
        out[i] = (words[i] * order) >> np.uint64(56)


# int8 and QSGD


@kernel()
def encode_int8(x: Array, plus: Array | None, block: int, scales: Array, codes: Array) -> None:
    real = x.dtype.type
    for b in range(len(scales)):
        start, stop = b * block, (b + 1) * block
        values, levels = x[start:stop], codes[start:stop]
        if plus is not None:
            add(values, plus[start:stop])
        bits = magnitude_bits(real(0))
        for i in range(len(values)):
            bits = max(bits, magnitude_bits(values[i]))
        scales[b] = from_bits(bits) / real(127)
        scale, inverse = real(scales[b]), real(1) / from_bits(bits) * real(127)
        is_usable = 0 < inverse < np.inf
        for i in range(len(values)):
            level = np.int32(np.rint(values[i] * inverse)) if is_usable else np.int32(0)
            levels[i] = level
            if plus is not None:
                values[i] -= real(level) * scale


@inline
def fill_random(state: Array, out: Array) -> None:
    """Continue the stream of ``numpy.random.SFC64``, whose four state words are in ``state``."""
    a, b, c, counter = state[0], state[1], state[2], state[3]
    for i in range(len(out)):
        out[i] = word = a + b + counter
        rotated = (c << np.uint64(24)) | (c >> np.uint64(40))
        a, b, c = b ^ (b >> np.uint64(11)), c + (c << np.uint64(3)), rotated + word
        counter += np.uint64(1)
    state[0], state[1], state[2], state[3] = a, b, c, counter


@kernel(reorders_sums=True)
def encode_qsgd(x: Array, block: int, num_levels: int, bias: int, state: Array, scales: Array, codes: Array) -> None:
    """Encode ``x``. If ``bias`` is nonzero, it is added to the levels, and two of them are packed into each byte."""
    real = x.dtype.type
    top, words, unpacked = real(num_levels), np.empty(block // 4, np.uint64), np.empty(block + 1, np.int8)
    noise = words.view(np.int16)
    for b in range(len(scales)):
        start, stop = b * block, (b + 1) * block
        values, levels = x[start:stop], unpacked if bias else codes[start:stop]
        squares = real(0)
        for i in range(len(values)):
            squares += values[i] * values[i]
        scales[b], inverse = np.sqrt(squares) / top, top / np.sqrt(squares)
        inverse = inverse if inverse < np.inf else real(0)
        fill_random(state, words)
        for i in range(len(values)):
            level = np.rint(values[i] * inverse + real(noise[i]) * real(2.0**-16))
            level = level if level > -top else -top  # also replaces NaN, which the scale still carries
            levels[i] = np.int32((level if level < top else top) + real(bias))
        if bias:
            unpacked[len(values)] = 0
            pairs = codes[start // 2 : stop // 2]
            for i in range(len(pairs)):
                pairs[i] = unpacked[2 * i] | (unpacked[2 * i + 1] << 4)


@kernel()
def decode_blocks(out: Array, block: int, bias: int, scales: Array, codes: Array, alpha: float, clear: bool) -> None:
    """Add ``alpha`` times the decoded values to ``out``, or overwrite ``out`` with them if ``clear`` is True."""
    real = out.dtype.type
    unpacked = np.empty(block, np.int8)
    for b in range(len(scales)):
        start, stop = b * block, (b + 1) * block
        values, levels, scale = out[start:stop], unpacked if bias else codes[start:stop], real(scales[b])
        if bias:
            pairs = codes[start // 2 : stop // 2]
            for i in range(len(pairs)):
                unpacked[2 * i], unpacked[2 * i + 1] = (pairs[i] & 15) - bias, ((pairs[i] >> 4) & 15) - bias
        if clear:
            for i in range(len(values)):
                values[i] = real(levels[i]) * scale
        else:
            for i in range(len(values)):
                values[i] = fma(real(levels[i]) * scale, alpha, values[i])


# Sign. ``x`` is one flattened matrix of the given ``width``, and the scales hold the bits of bfloat16 values.


@inline
def to_bfloat16(magnitude: Any) -> Any:
    bits = min(magnitude_bits(np.float32(magnitude)), 0x7FC00000)  # rounding must not turn a NaN into zero
    return (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16


@inline
def from_bfloat16(bits: Any) -> Any:
    return from_bits(np.int32(bits << 16))


@kernel(reorders_sums=True)
def fit_sign_scales(x: Array, plus: Array | None, width: int, row_scales: Array, column_scales: Array) -> None:
    """Add ``plus`` to ``x`` and compute the scales.

    The least-squares fit needs ``rows @ abs(x) @ columns``. Multiplying from the left saves a pass, because a row's sum
    is known while the row is still in the cache.
    """
    rows = np.empty(len(x) // width, np.float64)
    columns, weighted = np.zeros(len(column_scales), x.dtype), np.zeros(len(column_scales), x.dtype)
    total = row_squares = column_squares = product = 0.0
    for r in range(len(rows)):
        values, row_sum = x[r * width : (r + 1) * width], x.dtype.type(0)
        if plus is not None:
            add(values, plus[r * width : (r + 1) * width])
        for i in range(width):
            row_sum += abs(values[i])
        for i in range(len(columns)):
            magnitude = abs(values[i])
            columns[i] += magnitude
            weighted[i] += magnitude * row_sum
        rows[r] = row_sum
        total += rows[r]
        row_squares += rows[r] ** 2
    for i in range(len(columns)):
        column = columns[i] / total * width if total else 0.0
        column_scales[i] = to_bfloat16(column)
        column_squares += column**2
        product += weighted[i] * column
    norm = row_squares * column_squares
    factor = product / norm if len(columns) and norm else 1 / width
    for r in range(len(row_scales)):
        row_scales[r] = to_bfloat16(rows[r] * factor if len(row_scales) == len(rows) else total / len(x))


@kernel()
def pack_signs(x: Array, codes: Array) -> None:
    flags = np.empty(SCAN, np.uint8)
    words = flags.view(np.uint64)
    for start in range(0, len(x), SCAN):
        values = x[start : start + SCAN]
        for i in range(len(values)):
            flags[i] = np.signbit(values[i])
        flags[len(values) :] = 0
        pack_flags(words, FIRST_HIGH, codes[start // 8 : (start + SCAN) // 8])


@kernel()
def decode_signs(
    out: Array, width: int, row_scales: Array, column_scales: Array, codes: Array, alpha: float, clear: bool
) -> None:
    """Add ``alpha`` times the decoded values to ``out``, which is first zeroed if ``clear`` is True."""
    real = out.dtype.type
    columns, words = np.empty(width, out.dtype), np.empty(len(codes), np.uint64)
    for i in range(width):
        columns[i] = real(alpha) * (real(from_bfloat16(column_scales[i])) if len(column_scales) else real(1))
    for i in range(len(codes)):
        words[i] = SIGNS[codes[i]]
    unpacked = words.view(np.int8)
    for r in range(len(out) // width):
        values, signs = out[r * width : (r + 1) * width], unpacked[r * width : (r + 1) * width]
        scale = real(from_bfloat16(row_scales[min(r, len(row_scales) - 1)]))
        if clear:
            for i in range(width):
                values[i] = fma(real(signs[i]) * columns[i], scale, real(0))
        else:
            for i in range(width):
                values[i] = fma(real(signs[i]) * columns[i], scale, values[i])


# Top-k


@kernel()
def find_above(x: Array, plus: Array | None, threshold: float, indices: Array, found: Array) -> int:
    """Add ``plus`` to ``x``, and count the elements that are NaN or exceed ``threshold`` in magnitude.

    As many of them as fit are written to ``indices`` and ``found``.
    """
    flags, packed = np.empty(SCAN, np.uint8), np.empty(SCAN // 8, np.uint8)
    words, masks, limit, count = flags.view(np.uint64), packed.view(np.int64), x.dtype.type(threshold), 0
    for start in range(0, len(x), SCAN):
        values = x[start : start + SCAN]
        if plus is not None:
            add(values, plus[start : start + SCAN])
        for i in range(len(values)):
            flags[i] = not abs(values[i]) <= limit
        flags[len(values) :] = 0
        pack_flags(words, FIRST_LOW, packed)
        for m in range(len(masks)):
            mask = masks[m]
            while mask:
                i = trailing_zeros(mask)
                mask ^= 1 << i
                if count < len(indices):
                    indices[count], found[count] = start + 64 * m + i, values[64 * m + i]
                count += 1
    return count


@kernel()
def add_momentum(
    x: Array, velocity: Array, residual: Array, was_delayed: Array, decay: float, weight: float, correction: float
) -> None:
    real = x.dtype.type
    for i in range(len(x)):
        velocity[i] = updated = fma(x[i], weight, velocity[i] * real(decay))
        before = residual[i]
        was_delayed[i], residual[i] = before != 0, before + updated * real(correction)


@kernel()
def decode_sparse(
    out: Array, block: int, counts: Array, offsets: Array, values: Array, alpha: float, clear: bool
) -> None:
    """Add ``alpha`` times several payloads to ``out``, which is first zeroed if ``clear`` is True.

    ``counts``, ``offsets`` and ``values`` have one row per payload.
    """
    done = np.zeros(len(counts), np.int64)
    for b in range(counts.shape[1]):
        part = out[b * block : (b + 1) * block]
        if clear:
            for i in range(len(part)):
                part[i] = 0
        for p in range(len(counts)):
            for i in range(done[p], done[p] + counts[p, b]):
                part[offsets[p, i]] = fma(values[p, i], alpha, part[offsets[p, i]])
            done[p] += counts[p, b]
