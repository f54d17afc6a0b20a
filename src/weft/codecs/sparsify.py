"""Sparsifying codecs: top-k, random-k and random blocks.

The random codecs use a seed that all ranks share. All ranks therefore pick the same indices and can all-reduce the
values alone.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from weft.codecs.base import Codec, CodecKeys, GatheredCodec, Scratch, suits_numpy
from weft.codecs.momentum import RunningMomentum
from weft.codecs.spec import warmup_value
from weft.utils.arithmetic import ceil_div

BLOCK = 1 << 16  # an offset within a block fits in 16 bits
PIECE = 1 << 17  # elements per chunk, sized so that a chunk and its masks stay in the cache
SAMPLED_HITS = 400  # expected number of top-k elements in the sample from which the threshold is estimated
MAX_SAMPLE = 100_000  # approximate limit on the size of that sample, which matters for very small ratios
SLACK = 1.15  # aim for this many times k candidates above the threshold

Array = np.ndarray[Any, Any]
Indices = np.ndarray[Any, np.dtype[np.int64]]
Scan = Callable[[Array, float, Array | None], tuple[Indices, Array]]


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
        ratio = warmup_value(1.0, self.final_ratio, done)
        if ratio < self.ratio:
            self._scratch = Scratch()  # frees the larger payload, which at first has the size of the model
        self.ratio = ratio

    def encode_with_momentum(self, x: Tensor, residual: Tensor, momentum: RunningMomentum, keys: CodecKeys) -> Tensor:
        """Update ``momentum`` with ``x``, and encode the result with error feedback. ``x`` may be overwritten.

        Sending an element that had a nonzero residual also resets its momentum (momentum factor masking). Rounding to
        fp16 leaves a residual too, so nearly all elements sent as fp16 are reset, as in Lin et al. 2018.
        """
        was_delayed = self._add_momentum(x, residual, momentum)
        payload = self.encode(x.copy_(residual), keys)
        self.add_to(residual, payload, keys, alpha=-1.0)
        momentum.velocity.masked_fill_(was_delayed.logical_and_(residual != x), 0.0)
        return payload

    def _add_momentum(self, x: Tensor, residual: Tensor, momentum: RunningMomentum) -> Tensor:
        """Update ``momentum`` with ``x`` and add it to ``residual``. Return where ``residual`` was nonzero before."""
        was_delayed = residual.bool()
        momentum(x)
        residual.add_(x)
        return was_delayed


class TopK(Sparsifier, GatheredCodec):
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
            ceil_div(k * (itemsize if self.full else 2), 4) * 4,
            4 * ceil_div(numel, BLOCK),
            4 if k > 0 and not self.full else 0,
            2 * k,
        ]

    def _parts(self, payload: Tensor, out: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Split ``payload`` into views of its values, per-block counts, scale and offsets.

        The scale is an empty tensor if the values are sent in full precision.
        """
        self.check_size(payload, out)
        values, counts, scale, offsets = payload.split(self._lengths(len(out), out.element_size()))
        k = num_kept(self.ratio, len(out))
        dtype = out.dtype if self.full else torch.float16
        return values.view(dtype)[:k], counts.view(torch.int32), scale.view(torch.float32), offsets.view(torch.int16)

    def _checked_parts(self, payload: Tensor, out: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Split a received payload, and raise ValueError unless all of its indices are within ``out``."""
        _, counts, _, offsets = parts = self._parts(payload, out)
        sizes = counts.tolist()
        if min(sizes, default=0) < 0:
            raise ValueError(f"The topk payload declares a block with {min(sizes)} entries.")
        if sum(sizes) != len(offsets):
            raise ValueError(f"The topk payload declares {sum(sizes)} entries, but holds {len(offsets)}.")
        if sizes and sizes[-1]:
            last = (len(sizes) - 1) * BLOCK + int((offsets[-sizes[-1] :].int() & (BLOCK - 1)).max())
            if last >= len(out):
                raise ValueError(
                    f"The topk payload contains the index {last}, which is out of range for {len(out)} elements."
                )
        return parts

    def _encode(self, x: Tensor, plus: Tensor | None, keys: CodecKeys) -> Tensor:
        if not len(x):
            return self.payload(x)
        chosen, large = self._select(x, plus)
        payload, errors = self._pack(x, chosen, large)
        if plus is not None:
            x.scatter_(0, chosen, errors)
        return payload

    def encode_with_momentum(self, x: Tensor, residual: Tensor, momentum: RunningMomentum, keys: CodecKeys) -> Tensor:
        was_delayed = self._add_momentum(x, residual, momentum)
        chosen, large = self._select(residual, None)
        payload, errors = self._pack(residual, chosen, large)
        residual.scatter_(0, chosen, errors)
        is_reset = was_delayed.index_select(0, chosen) & (errors != large)  # indexing with it would wait for a GPU
        momentum.velocity.scatter_(0, chosen, momentum.velocity.index_select(0, chosen).masked_fill_(is_reset, 0.0))
        return payload

    def _select(self, x: Tensor, plus: Tensor | None) -> tuple[Tensor, Tensor]:
        """Add ``plus`` to ``x``, and return the ascending indices and the values of the elements to send."""
        k = num_kept(self.ratio, len(x))
        if suits_numpy(x):
            where, values = largest(x.numpy(), k, None if plus is None else plus.numpy(), self._above)
            return torch.from_numpy(where), torch.from_numpy(values)
        chosen = _largest_on_device(x if plus is None else x.add_(plus), k)
        return chosen, x[chosen]

    def _above(self, x: Array, threshold: float, plus: Array | None) -> tuple[Indices, Array]:
        return above(x, threshold, plus)

    def _pack(self, x: Tensor, chosen: Tensor, large: Tensor) -> tuple[Tensor, Tensor]:
        """Return the payload for the values ``large`` at the indices ``chosen``, and their rounding errors."""
        payload = self.payload(x)
        values, counts, scale, offsets = self._parts(payload, x)
        if self.full:
            values.copy_(large)
        else:
            widened = large.to(wide(x.dtype))
            values.copy_(widened / scale.copy_(fitting_scale(widened)))
        ends = torch.searchsorted(chosen, torch.arange(1, len(counts) + 1, device=x.device) * BLOCK)
        counts.copy_(torch.diff(ends, prepend=ends.new_zeros(1)))
        offsets.copy_(chosen)  # keeps the low 16 bits
        return payload, large - scaled(values, scale, x.dtype)

    def _decode(self, out: Tensor, payloads: Sequence[Tensor], alpha: float, clear: bool) -> None:
        if clear:
            out.zero_()
        for values, counts, scales, offsets in self._stacked_parts(payloads, out):
            starts = torch.arange(counts.shape[1], device=out.device).repeat(len(counts)) * BLOCK
            chosen = torch.repeat_interleave(starts, counts.flatten().long(), output_size=offsets.numel())
            chosen = chosen.view_as(offsets).add_(offsets.int() & (BLOCK - 1))
            for indices, row in zip(chosen, scaled(values, scales, out.dtype), strict=True):
                out.index_add_(0, indices, row, alpha=alpha)  # one rank at a time, so that the sum is deterministic

    def _stacked_parts(self, payloads: Sequence[Tensor], out: Tensor) -> Iterator[Iterator[Tensor]]:
        """Yield the parts of several payloads at a time, with one row per payload."""
        is_checked = out.is_cpu or len(payloads) == 1  # a collective's ranks are trusted, and a GPU would have to wait
        split = self._checked_parts if is_checked else self._parts
        at_once = max(1, int(0.25 / self.ratio))  # limits the memory for stacking the dense payloads of the warm-up
        for first in range(0, len(payloads), at_once):
            parts = [split(payload, out) for payload in payloads[first : first + at_once]]
            yield (torch.stack(each) for each in zip(*parts, strict=True))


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
    return values.to(wide(dtype)).mul_(scale).to(dtype) if scale.numel() else values.to(dtype)


def above(x: Array, threshold: float, plus: Array | None = None) -> tuple[Indices, Array]:
    """Return the indices and values of the elements of ``x`` that are NaN or exceed ``threshold`` in magnitude.

    If ``plus`` is given, it is first added to ``x`` in place.
    """
    at_most = np.empty(PIECE, np.bool_)
    below = np.empty(PIECE, np.bool_)
    chosen = []
    values = []
    for start in range(0, len(x), PIECE):
        piece = x[start : start + PIECE]
        if plus is not None:
            np.add(piece, plus[start : start + PIECE], out=piece)
        size = len(piece)
        np.less_equal(piece, threshold, out=at_most[:size])  # both comparisons are False for NaN
        np.less(piece, -threshold, out=below[:size])
        positions = where_true(np.equal(at_most[:size], below[:size], out=below[:size]))
        values.append(piece[positions])
        positions += start
        chosen.append(positions)
    return np.concatenate(chosen), np.concatenate(values)


def largest(x: Array, k: int, plus: Array | None = None, scan: Scan = above) -> tuple[Indices, Array]:
    """Return the indices, in ascending order, and the values of the ``k`` elements of ``x`` with the largest magnitude.

    If ``plus`` is given, it is first added to ``x`` in place. For speed, only the elements above a threshold estimated
    from a sample are ranked. ``scan`` finds these elements. Ties go to the lower index.
    """
    n = len(x)
    stride = max(k // SAMPLED_HITS, n // MAX_SAMPLE) | 1  # an even stride would skip most columns of a typical matrix
    every = slice(None, None, stride)
    sample = np.abs(x[every] if plus is None else x[every] + plus[every])
    wanted = int(SLACK * k / n * len(sample)) + 3
    while True:
        rank = len(sample) - 1 - wanted
        threshold = np.partition(sample, rank)[rank] if rank >= 0 else 0.0
        chosen, values = scan(x, threshold, plus)
        if len(chosen) >= k or threshold == 0:
            break
        wanted = 4 * wanted
        plus = None
    if len(chosen) < k:  # fewer than k elements are nonzero, so add the first zeros
        head = np.flatnonzero(x[:k] == 0)[k - len(chosen) - 1] + 1
        chosen = np.concatenate([np.arange(head), chosen[np.searchsorted(chosen, head) :]])
        values = x[chosen]
    if len(chosen) > k:
        sizes = np.abs(values)
        sizes[np.isnan(sizes)] = np.inf
        least = np.partition(sizes, len(sizes) - k)[len(sizes) - k]
        keep = sizes >= least
        ties = np.flatnonzero(sizes == least)
        keep[ties[len(ties) - (np.count_nonzero(keep) - k) :]] = False
        kept = np.flatnonzero(keep)
        chosen = chosen[kept]
        values = values[kept]
    return chosen, values


def where_true(mask: np.ndarray[Any, np.dtype[np.bool_]]) -> Indices:
    """Return ``np.flatnonzero(mask)``, computed faster for sparse masks.

    NumPy's search is slow unless more than a tenth of the elements are True. This function therefore makes two denser
    searches: one for the nonzero 8-byte words, padded with True, and one for the True bytes within those words.
    """
    num_words = len(mask) // 8
    if num_words * 8 != len(mask) or not num_words:
        return np.flatnonzero(mask)
    words = mask.view(np.uint64)
    is_nonzero = np.ones(num_words + num_words // 9 + 1, np.bool_)
    np.not_equal(words, 0, out=is_nonzero[:num_words])
    hot = np.flatnonzero(is_nonzero)[: num_words - len(is_nonzero)]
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

    def _chosen(self, numel: int, keys: CodecKeys, device: torch.device) -> Tensor:
        k = num_kept(self.ratio, numel)
        if not k:
            return torch.empty(0, dtype=torch.int64, device=device)
        bounds = np.arange(k + 1) * numel // k
        sizes = np.diff(bounds)
        cycle = int(sizes.max())
        begin = keys.shared(cycle).random(k) * sizes
        return torch.from_numpy(bounds[:-1] + (begin.astype(np.int64) + keys.number % cycle) % sizes).to(device)

    def encode(self, x: Tensor, keys: CodecKeys) -> Tensor:
        payload = self._scratch("payload", num_kept(self.ratio, len(x)), x.dtype, x.device)
        return torch.index_select(x, 0, self._chosen(len(x), keys, x.device), out=payload)

    def add_to(self, out: Tensor, payload: Tensor, keys: CodecKeys, alpha: float = 1.0) -> None:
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
        return num_kept(self.ratio, ceil_div(numel, self.block))

    def _chosen(self, numel: int, keys: CodecKeys) -> Indices:
        total = ceil_div(numel, self.block)
        m = self._num_chosen(numel)
        if not m:
            return np.empty(0, np.int64)
        cycle = ceil_div(total, m)
        cache_key = (total, keys.seed, keys.number // cycle, cycle)
        if self._order is None or self._order[0] != cache_key:
            self._order = cache_key, keys.shared(cycle).permutation(total)
        first = keys.number % cycle * m
        return np.sort(np.take(self._order[1], range(first, first + m), mode="wrap"))

    def encode(self, x: Tensor, keys: CodecKeys) -> Tensor:
        chosen = self._chosen(len(x), keys)
        payload = self._scratch("payload", len(chosen) * self.block, x.dtype, x.device)
        full_blocks = len(x) // self.block
        inside = torch.from_numpy(chosen[chosen < full_blocks]).to(x.device)
        rows = payload.view(-1, self.block)
        torch.index_select(x[: full_blocks * self.block].view(-1, self.block), 0, inside, out=rows[: len(inside)])
        if len(inside) < len(chosen):  # the final, partial block was chosen
            rows[-1].zero_()[: len(x) - full_blocks * self.block] = x[full_blocks * self.block :]
        return payload

    def add_to(self, out: Tensor, payload: Tensor, keys: CodecKeys, alpha: float = 1.0) -> None:
        chosen = self._chosen(len(out), keys)
        full_blocks = len(out) // self.block
        inside = torch.from_numpy(chosen[chosen < full_blocks]).to(out.device)
        rows = payload.view(-1, self.block)
        out[: full_blocks * self.block].view(-1, self.block).index_add_(0, inside, rows[: len(inside)], alpha=alpha)
        if len(inside) < len(chosen):
            out[full_blocks * self.block :].add_(rows[-1, : len(out) - full_blocks * self.block], alpha=alpha)
