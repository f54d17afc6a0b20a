"""Top-k with values of a few bits and compact indices, for parameter deltas (SparseLoCo; Sarfi et al. 2025)."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from weft.codecs.sparsify import Array, TopK, num_kept
from weft.utils.arithmetic import ceil_div

LLOYD_ITERATIONS = 4
LLOYD_SAMPLE = 1 << 16


class LowBitTopK(TopK):
    """Top-k whose values are a sign and one of ``2**(bits - 1)`` magnitudes, which are fitted to each payload.

    The indices are Elias-Fano coded, in at most ``2 + log2(1 / ratio)`` bits each. The low bits of an index are stored
    with its value. For the rest, the i-th index sets the bit ``high + i`` of a bitmap.
    """

    def __init__(self, ratio: float, bits: int) -> None:
        super().__init__(ratio)
        self.bits = bits

    def _shape(self, numel: int) -> tuple[int, int]:
        """Return the number of entries, and of low bits per index."""
        k = num_kept(self.ratio, numel)
        return k, (numel // k).bit_length() - 1 if k else 0

    def _lengths(self, numel: int, itemsize: int) -> list[int]:
        """Return the bytes of the magnitudes, of the entries' bit planes, and of the bitmap."""
        k, low_bits = self._shape(numel)
        return [
            (4 << self.bits - 1) if k else 0,
            (self.bits + low_bits) * ceil_div(k, 8),
            ceil_div(k + (numel >> low_bits), 8),
        ]

    def _pack(self, x: Tensor, chosen: Tensor, large: Tensor) -> tuple[Tensor, Tensor]:
        k, low_bits = self._shape(len(x))
        indices = chosen.cpu().numpy()
        values = large.float().cpu().numpy()
        levels = fit_levels(np.abs(values), 1 << self.bits - 1)
        codes = nearest(levels, np.abs(values)) << 1 | (values < 0)
        entries = indices << self.bits | codes
        planes = [np.packbits(entries & 1 << bit != 0) for bit in range(self.bits + low_bits)]
        bitmap = np.zeros(k + (len(x) >> low_bits), np.bool_)
        bitmap[(indices >> low_bits) + np.arange(k)] = True
        payload = np.concatenate([levels.view(np.uint8), *planes, np.packbits(bitmap)])
        return torch.from_numpy(payload).to(x.device), large - signed(levels, codes).to(large)

    def _decode(self, out: Tensor, payloads: Sequence[Tensor], alpha: float, clear: bool) -> None:
        if clear:
            out.zero_()
        k, low_bits = self._shape(len(out))
        if not k:
            return
        for payload in payloads:
            self.check_size(payload, out)
            levels, planes, bitmap = (part.numpy() for part in payload.cpu().split(self._lengths(len(out), 0)))
            entries = np.zeros(k, np.int64)
            for bit, plane in enumerate(planes.reshape(self.bits + low_bits, -1)):
                entries |= np.unpackbits(plane, count=k).astype(np.int64) << bit
            marks = np.flatnonzero(np.unpackbits(bitmap).view(np.bool_))
            if len(marks) != k:
                raise ValueError(f"The topk payload must have {k} indices, but it has {len(marks)}.")
            indices = (marks - np.arange(k)) << low_bits | entries >> self.bits
            if indices.max() >= len(out):
                raise ValueError(f"The topk payload has an index that is out of range for {len(out)} elements.")
            values = signed(levels.view(np.float32), entries % (1 << self.bits))
            out.index_add_(0, torch.from_numpy(indices).to(out.device), values.to(out), alpha=alpha)


def fit_levels(magnitudes: Array, count: int) -> Array:
    """Return ``count`` ascending levels with a small squared error (Lloyd 1982). Non-finite input gives NaN."""
    if not np.isfinite(magnitudes.max()):
        return np.full(count, np.nan, np.float32)
    sample = magnitudes[:: len(magnitudes) // LLOYD_SAMPLE | 1]
    levels = np.linspace(sample.min(), min(sample.max(), 3 * sample.mean(dtype=float)), count)
    for _ in range(LLOYD_ITERATIONS):
        cells = nearest(levels, sample)
        sizes = np.bincount(cells, minlength=count)
        levels = np.where(sizes, np.bincount(cells, sample, count) / sizes.clip(1), levels)
    return levels.astype(np.float32)


def nearest(levels: Array, magnitudes: Array) -> Array:
    return np.searchsorted(levels[:-1] / 2 + levels[1:] / 2, magnitudes)


def signed(levels: Array, codes: Array) -> Tensor:
    return torch.from_numpy(np.stack([levels, -levels], 1).ravel()[codes])
