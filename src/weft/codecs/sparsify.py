"""Sparsifying codecs: top-k, random-k and random blocks.

The random codecs use a seed that all ranks share. All ranks therefore pick the same indices and can all-reduce the
values alone.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch
from torch import Tensor

from weft.codecs.base import Codec, Keys, Scratch
from weft.codecs.spec import warmup_value

BLOCK = 1 << 16  # an offset within a block fits in 16 bits
PIECE = 1 << 17  # elements per chunk, sized so that a chunk and its masks stay in the cache
SAMPLE = 100_000  # magnitudes sampled to estimate the threshold
SLACK = 1.15  # aim for this many times k candidates above the threshold

Array = np.ndarray[Any, Any]
Indices = np.ndarray[Any, np.dtype[np.int64]]


def num_kept(ratio: float, numel: int) -> int:
    return min(numel, math.ceil(ratio * numel))


class Sparsifier(Codec):
    """The base class of codecs that send only the fraction ``ratio`` of the elements.

    During the warm-up, that fraction decreases from 1 to its configured value.
    """

    def __init__(self, ratio: float) -> None:
        self.ratio = self.final_ratio = ratio
        self._scratch = Scratch()

    def warm_up(self, done: float) -> None:
        self.ratio = warmup_value(1.0, self.final_ratio, done)


class TopK(Sparsifier):
    """A codec that sends the ceil(ratio * numel) elements of largest magnitude (Aji & Heafield 2017; Lin et al. 2018).

    Each element takes a 2-byte offset within its block of 65,536, plus its value as scaled fp16. If ``full`` is True,
    values keep their dtype. NaN counts as the largest magnitude, so that compression cannot hide it.
    """

    name = "topk"

    def __init__(self, ratio: float, full: bool = False) -> None:
        super().__init__(ratio)
        self.full = full

    def nbytes(self, numel: int, itemsize: int = 4) -> int:
        return sum(self._lengths(numel, itemsize))

    def _lengths(self, numel: int, itemsize: int) -> list[int]:
        """Return the size in bytes of each payload section: values (padded), per-block counts, scale and offsets."""
        k = num_kept(self.ratio, numel)
        return [
            -(-k * (itemsize if self.full else 2) // 4) * 4,
            4 * -(-numel // BLOCK),
            4 * (k > 0 and not self.full),
            2 * k,
        ]

    def _parts(self, payload: Tensor, out: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Split ``payload`` into views of its values, per-block counts, scale and offsets.

        The scale is an empty tensor if the values are sent in full precision.
        """
        lengths = self._lengths(len(out), out.element_size())
        if len(payload) != sum(lengths):
            raise ValueError(
                f"The topk payload for {len(out)} elements must have {sum(lengths)} bytes, but it has {len(payload)}."
            )
        values, counts, scale, offsets = payload.split(lengths)
        k = num_kept(self.ratio, len(out))
        dtype = out.dtype if self.full else torch.float16
        return values.view(dtype)[:k], counts.view(torch.int32), scale.view(torch.float32), offsets.view(torch.int16)

    def encode(self, x: Tensor, keys: Keys) -> Tensor:
        return self._encode(x, None)

    def encode_with_feedback(self, x: Tensor, residual: Tensor, keys: Keys) -> Tensor:
        return self._encode(residual, x)

    def _encode(self, x: Tensor, plus: Tensor | None) -> Tensor:
        """Encode ``x`` and return the payload.

        For error feedback, pass the residual as ``x`` and the new input as ``plus``. Their sum is then encoded, and
        ``x`` is overwritten with the compression error.
        """
        payload = self._scratch("payload", self.nbytes(len(x), x.element_size()), torch.uint8, x.device)
        values, counts, scale, offsets = self._parts(payload, x)
        if not len(values):
            return payload
        if x.is_cpu:
            where, found = largest(x.numpy(), len(values), None if plus is None else plus.numpy())
            chosen, large = torch.from_numpy(where), torch.from_numpy(found)
        else:
            chosen = _largest_on_device(x if plus is None else x.add_(plus), len(values))
            large = x[chosen]
        if self.full:
            values.copy_(large)
        else:
            large = large.to(wide(x.dtype))
            values.copy_(large.div_(scale.copy_(fitting_scale(large))))
        ends = torch.searchsorted(chosen, torch.arange(1, len(counts) + 1, device=x.device) * BLOCK)
        counts.copy_(torch.diff(ends, prepend=ends.new_zeros(1)))
        offsets.copy_(chosen & (BLOCK - 1))  # large offsets wrap to negative int16 with the same bits
        if plus is not None:
            x[chosen] -= scaled(values, scale, x.dtype)
        return payload

    def add_to(self, out: Tensor, payload: Tensor, keys: Keys, alpha: float = 1.0) -> None:
        values, counts, scale, offsets = self._parts(payload, out)
        if int(counts.sum()) != len(offsets):
            raise ValueError(f"The topk payload declares {int(counts.sum())} entries, but holds {len(offsets)}.")
        starts = torch.arange(len(counts), device=out.device) * BLOCK
        chosen = torch.repeat_interleave(starts, counts.long(), output_size=len(offsets)) + (
            offsets.long() & (BLOCK - 1)
        )
        if len(chosen) and int(chosen[-1]) >= len(out):
            raise ValueError(
                f"The topk payload contains the index {int(chosen[-1])}, which is out of range for {len(out)} elements."
            )
        out.index_add_(0, chosen, scaled(values, scale, out.dtype), alpha=alpha)


def wide(dtype: torch.dtype) -> torch.dtype:
    """Return ``dtype`` promoted to at least float32, which can represent any scale."""
    return torch.promote_types(dtype, torch.float32)


def fitting_scale(values: Tensor) -> Tensor:
    """Return a power of two by which to divide ``values`` so that they fit in fp16 with the most precision.

    The division brings the largest magnitude into [2**14, 2**15). The scale is limited to the range of normal float32
    numbers. It is not meaningful if ``values`` contains NaN or infinity.
    """
    low, high = values.aminmax()
    exponent = torch.frexp(torch.maximum(-low, high).nan_to_num_(posinf=1.0)).exponent - 15
    return torch.ldexp(torch.ones_like(low), exponent.clamp_(-126, 127))


def scaled(values: Tensor, scale: Tensor, dtype: torch.dtype) -> Tensor:
    """Cast ``values`` to ``dtype`` and multiply them by ``scale``. An empty ``scale`` means no scaling."""
    return values.to(wide(dtype)).mul_(scale).to(dtype) if len(scale) else values.to(dtype)


def largest(x: Array, k: int, plus: Array | None = None) -> tuple[Indices, Array]:
    """Return the indices, in ascending order, and the values of the ``k`` elements of ``x`` with the largest magnitude.

    If ``plus`` is given, it is first added to ``x`` in place. For speed, only the elements above a threshold estimated
    from a sample are ranked.
    """
    n = len(x)
    every = slice(None, None, max(1, n // SAMPLE))
    sample = np.abs(x[every] if plus is None else x[every] + plus[every])
    wanted = min(len(sample) - 1, int(SLACK * k / n * len(sample)) + 3)
    threshold = np.partition(sample, len(sample) - 1 - wanted)[len(sample) - 1 - wanted]
    chosen, values = above(x, threshold, plus)
    while len(chosen) < k:
        if not threshold > 0 or k == n:  # fewer than k elements are nonzero, or all are needed
            chosen, values = np.arange(n), x.copy()
            break
        threshold *= 0.5
        chosen, values = above(x, threshold)
    if len(chosen) > k:
        sizes = np.abs(values)
        sizes[np.isnan(sizes)] = np.inf
        least = np.partition(sizes, len(sizes) - k)[len(sizes) - k]
        keep = sizes >= least
        ties = np.flatnonzero(sizes == least)
        keep[ties[len(ties) - (np.count_nonzero(keep) - k) :]] = False
        kept = np.flatnonzero(keep)
        chosen, values = chosen[kept], values[kept]
    return chosen, values


def above(x: Array, threshold: float, plus: Array | None = None) -> tuple[Indices, Array]:
    """Return the indices and values of the elements of ``x`` that are NaN or exceed ``threshold`` in magnitude.

    If ``plus`` is given, it is first added to ``x`` in place.
    """
    at_most, below = np.empty(PIECE, np.bool_), np.empty(PIECE, np.bool_)
    chosen, values = [], []
    for start in range(0, len(x), PIECE):
        piece = x[start : start + PIECE]
        if plus is not None:
            np.add(piece, plus[start : start + PIECE], out=piece)
        size = len(piece)
        np.less_equal(piece, threshold, out=at_most[:size])  # both comparisons are False for NaN
        np.less(piece, -threshold, out=below[:size])
        found = where_true(np.equal(at_most[:size], below[:size], out=below[:size]))
        values.append(piece[found])
        found += start
        chosen.append(found)
    return np.concatenate(chosen), np.concatenate(values)


def where_true(mask: np.ndarray[Any, np.dtype[np.bool_]]) -> Indices:
    """Return ``np.flatnonzero(mask)``, computed faster for sparse masks.

    NumPy's search is slow unless more than a tenth of the elements are True. This function therefore makes two denser
    searches: one for the nonzero 8-byte words, padded with True, and one for the True bytes within those words.
    """
    num_words = len(mask) // 8
    if num_words * 8 != len(mask) or not num_words:
        return np.flatnonzero(mask)
    words, found = mask.view(np.uint64), np.ones(num_words + num_words // 9 + 1, np.bool_)
    np.not_equal(words, 0, out=found[:num_words])
    hot = np.flatnonzero(found)[: num_words - len(found)]
    inside = np.flatnonzero(words[hot].view(np.bool_))
    chosen: Indices = hot[inside >> 3]
    chosen <<= 3
    chosen |= inside & 7
    return chosen


def _largest_on_device(x: Tensor, k: int) -> Tensor:
    return x.abs().nan_to_num_(nan=math.inf).topk(k, sorted=False).indices.sort().values


class RandomK(Sparsifier):
    """A codec that splits the tensor into ceil(ratio * numel) segments and sends one element of each.

    This is a variant of random-k (Stich et al. 2018). The position in each segment starts at random and advances with
    every exchange, so all elements are sent in turn.
    """

    name = "randomk"
    linear = True

    def nbytes(self, numel: int, itemsize: int = 4) -> int:
        return num_kept(self.ratio, numel) * itemsize

    def _chosen(self, numel: int, keys: Keys, device: torch.device) -> Tensor:
        k = num_kept(self.ratio, numel)
        if not k:
            return torch.empty(0, dtype=torch.int64, device=device)
        bounds = np.arange(k + 1) * numel // k
        sizes = np.diff(bounds)
        turn = int(sizes.max())
        begin = keys.shared(turn).random(k) * sizes
        return torch.from_numpy(bounds[:-1] + (begin.astype(np.int64) + keys.number % turn) % sizes).to(device)

    def encode(self, x: Tensor, keys: Keys) -> Tensor:
        payload = self._scratch("payload", num_kept(self.ratio, len(x)), x.dtype, x.device)
        return torch.index_select(x, 0, self._chosen(len(x), keys, x.device), out=payload)

    def add_to(self, out: Tensor, payload: Tensor, keys: Keys, alpha: float = 1.0) -> None:
        out.index_add_(0, self._chosen(len(out), keys, out.device), payload, alpha=alpha)


class RandomBlocks(Sparsifier):
    """A codec that splits the tensor into contiguous blocks and sends a random fraction ``ratio`` of them.

    Encoding is fast because only those blocks are read. The blocks are sent in a random order that is reshuffled after
    each full cycle.
    """

    name = "blocks"
    linear = True

    def __init__(self, ratio: float, block: int = 256) -> None:
        super().__init__(ratio)
        self.block = block
        #: The cache key and block order of the current cycle. Shuffling takes longer than sending.
        self._order: tuple[tuple[int, ...], Indices] | None = None

    def nbytes(self, numel: int, itemsize: int = 4) -> int:
        return self._num_chosen(numel) * self.block * itemsize

    def _num_chosen(self, numel: int) -> int:
        return num_kept(self.ratio, -(-numel // self.block))

    def _chosen(self, numel: int, keys: Keys) -> Indices:
        total, m = -(-numel // self.block), self._num_chosen(numel)
        if not m:
            return np.empty(0, np.int64)
        turn = -(-total // m)
        drawn_for = (total, keys.seed, keys.number // turn, turn)
        if self._order is None or self._order[0] != drawn_for:
            self._order = drawn_for, keys.shared(turn).permutation(total)
        first = keys.number % turn * m
        return np.sort(np.take(self._order[1], range(first, first + m), mode="wrap"))

    def encode(self, x: Tensor, keys: Keys) -> Tensor:
        chosen = self._chosen(len(x), keys)
        payload = self._scratch("payload", len(chosen) * self.block, x.dtype, x.device)
        whole = len(x) // self.block
        inside = torch.from_numpy(chosen[chosen < whole]).to(x.device)
        rows = payload.view(-1, self.block)
        torch.index_select(x[: whole * self.block].view(-1, self.block), 0, inside, out=rows[: len(inside)])
        if len(inside) < len(chosen):  # the final, partial block was chosen
            rows[-1].zero_()[: len(x) - whole * self.block] = x[whole * self.block :]
        return payload

    def add_to(self, out: Tensor, payload: Tensor, keys: Keys, alpha: float = 1.0) -> None:
        chosen = self._chosen(len(out), keys)
        whole = len(out) // self.block
        inside = torch.from_numpy(chosen[chosen < whole]).to(out.device)
        rows = payload.view(-1, self.block)
        out[: whole * self.block].view(-1, self.block).index_add_(0, inside, rows[: len(inside)], alpha=alpha)
        if len(inside) < len(chosen):
            out[whole * self.block :].add_(rows[-1, : len(out) - whole * self.block], alpha=alpha)
