"""Subclasses of the plain codecs that call a fused kernel where one applies.

The payloads and the state have the same format as those of the plain codecs, and a payload decodes to the same bits.
Workers with and without Numba can therefore train together and resume each other's checkpoints.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import os
import warnings
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from weft.codecs.base import Codec, CodecKeys
from weft.codecs.momentum import RunningMomentum
from weft.codecs.quantize import Blocks, Int8, MatrixLayout, Qsgd, Sign
from weft.codecs.sparsify import BLOCK, Array, Indices, TopK, num_kept, scaled
from weft.errors import ConfigError
from weft.internals.integrations import FUSED_KERNELS
from weft.utils.arithmetic import ceil_div
from weft.utils.manual_pages import with_page

SWITCH = "WEFT_FUSED_CODECS"
MIN_NUMEL = 1 << 18  # for smaller tensors, loading Numba costs more time than the kernels save
PIECE = 1 << 16  # elements that stay in the L2 cache while all ranks' payloads are added to them


@functools.cache
def load_kernels() -> Any:
    """Return the module with the kernels, or None if Numba is missing or unusable."""
    if importlib.util.find_spec("numba") is None:
        return None
    try:
        importlib.import_module("numba")  # if this fails, its own error is the more useful one
        FUSED_KERNELS.require()
        return importlib.import_module("weft.codecs.fused.kernels")
    except Exception as error:  # for example, Numba raises AttributeError if it finds a folder named "coverage"
        text = (
            f"Cannot load the fused codec kernels ({error}), so compression uses slower torch code. Run "
            f"`pip install --upgrade numba`, or set {SWITCH}=0 to silence this warning."
        )
        warnings.warn(with_page(text, "compression"), stacklevel=1)
        return None


def kernels_for(x: Tensor, *others: Tensor | None, whole_numel: int = 0) -> Any:
    """Return the module with the kernels if they apply to ``x`` and to ``others`` of the same size, or else None.

    If ``x`` is a chunk, the size of the whole tensor decides whether they are worth loading.
    """
    if (switch := os.environ.get(SWITCH) or "1") not in ("0", "1"):
        raise ConfigError(f"{SWITCH}={switch!r} is invalid. Use 0 for plain torch codecs, or 1 to allow fused kernels.")
    if switch == "0" or max(len(x), whole_numel) < MIN_NUMEL or x.dtype not in (torch.float32, torch.float64):
        return None
    tensors = [t for t in (x, *others) if t is not None]
    applies = all(t.is_cpu and t.is_contiguous() and (t.shape, t.dtype) == ((len(x),), x.dtype) for t in tensors)
    return load_kernels() if applies else None


def array(x: Tensor | None) -> Any:
    return None if x is None else x.detach().numpy()


class FusedBlocks(Blocks):
    """Fused decoding for block quantizers. The block size must be a power of two from 4 to ``PIECE``."""

    @property
    def _bias(self) -> int:
        """The offset of 4-bit codes, or 0 for 8-bit codes."""
        return 0

    def _arrays(self, payload: Tensor, x: Tensor) -> tuple[Array, Array]:
        scales, codes = self.parts(payload, x)
        return scales.numpy(), codes.numpy().view(np.int8)

    def _decode(self, out: Tensor, payloads: Sequence[Tensor], alpha: float, clear: bool) -> None:
        if not (kernels := kernels_for(out, whole_numel=self.whole_numel)):
            return super()._decode(out, payloads, alpha, clear)
        total = array(out)
        parts = [self._arrays(payload, out) for payload in payloads]
        block = self.block
        bias = self._bias
        for start in range(0, len(total), PIECE):
            values = total[start : start + PIECE]
            blocks = slice(start // block, (start + PIECE) // block)
            for k, (scales, codes) in enumerate(parts):
                rest = codes[start * self.bits // 8 :]
                kernels.decode_blocks(values, block, bias, scales[blocks], rest, alpha, clear and k == 0)


class FusedInt8(FusedBlocks, Int8):
    def _encode(self, x: Tensor, plus: Tensor | None, keys: CodecKeys) -> Tensor:
        if not (kernels := kernels_for(x, plus, whole_numel=self.whole_numel)):
            return super()._encode(x, plus, keys)
        payload = self.payload(x)
        kernels.encode_int8(array(x), array(plus), self.block, *self._arrays(payload, x))
        return payload


class FusedQsgd(FusedBlocks, Qsgd):
    @property
    def _bias(self) -> int:
        return self.levels if self.bits == 4 else 0

    def _encode(self, x: Tensor, plus: Tensor | None, keys: CodecKeys) -> Tensor:
        if not (kernels := kernels_for(x, plus, whole_numel=self.whole_numel)):
            return super()._encode(x, plus, keys)
        if plus is not None:
            return Codec.encode_with_feedback(self, plus, x, keys)
        payload = self.payload(x)
        state = np.random.SFC64(keys.own()).state["state"]["state"]
        kernels.encode_qsgd(array(x), self.block, self.levels, self._bias, state, *self._arrays(payload, x))
        return payload


class FusedSign(Sign):
    def _arrays(self, x: Tensor, payload: Tensor) -> Iterator[tuple[Array, Array, Array]]:
        """Yield the row scales, column scales and sign bits of each matrix."""
        factors, codes = self._split(payload, x)
        scales = factors.view(torch.uint16).numpy()
        bits = codes.numpy()
        for rows, columns, signs in self._sections():
            yield scales[rows], scales[columns], bits[signs]

    @staticmethod
    def _pieces(t: MatrixLayout) -> Iterator[tuple[slice, slice, slice]]:
        """Yield the slices of the flat tensor, the row scales and the sign bits for each chunk of a matrix."""
        step = max(8, PIECE // t.columns // 8 * 8)
        for row in range(0, t.rows, step):
            start = row * t.columns
            stop = min(row + step, t.rows) * t.columns
            scales = slice(row if t.row_factors > 1 else 0, None)
            yield slice(t.start + start, t.start + stop), scales, slice(start // 8, ceil_div(stop, 8))

    def _encode(self, x: Tensor, plus: Tensor | None, keys: CodecKeys) -> Tensor:
        if not (kernels := kernels_for(x, plus, whole_numel=self.whole_numel)):
            return super()._encode(x, plus, keys)
        payload = self.payload(x)
        flat = array(x)
        added = array(plus)
        for t, (rows, columns, codes) in zip(self.tables, self._arrays(x, payload), strict=True):
            matrix = slice(t.start, t.start + t.numel)
            kernels.fit_sign_scales(flat[matrix], None if plus is None else added[matrix], t.columns, rows, columns)
            for values, scales, signs in self._pieces(t):
                kernels.pack_signs(flat[values], codes[signs])
                if plus is not None:
                    kernels.decode_signs(flat[values], t.columns, rows[scales], columns, codes[signs], -1.0, False)
        return payload

    def _decode(self, out: Tensor, payloads: Sequence[Tensor], alpha: float, clear: bool) -> None:
        if not (kernels := kernels_for(out, whole_numel=self.whole_numel)):
            return super()._decode(out, payloads, alpha, clear)
        flat = array(out)
        for t, *parts in zip(self.tables, *(self._arrays(out, payload) for payload in payloads), strict=True):
            for values, scales, signs in self._pieces(t):
                for k, (rows, columns, codes) in enumerate(parts):
                    is_first = clear and k == 0
                    kernels.decode_signs(flat[values], t.columns, rows[scales], columns, codes[signs], alpha, is_first)


class FusedTopK(TopK):
    def _above(self, x: Array, threshold: float, plus: Array | None) -> tuple[Indices, Array]:
        if not (kernels := kernels_for(*(torch.from_numpy(each) for each in (x, plus) if each is not None))):
            return super()._above(x, threshold, plus)
        count = min(len(x), 2 * num_kept(self.ratio, len(x)) + 4096)
        while True:  # repeats once if there are more candidates than expected
            indices = np.empty(count, np.int64)
            values = np.empty(count, x.dtype)
            count = kernels.find_above(x, plus, float(threshold), indices, values)
            plus = None
            if count <= len(indices):
                return indices[:count], values[:count]

    def _add_momentum(self, x: Tensor, residual: Tensor, momentum: RunningMomentum) -> Tensor:
        if not (kernels := kernels_for(x, residual, momentum.velocity)):
            return super()._add_momentum(x, residual, momentum)
        was_delayed = torch.empty_like(x, dtype=torch.bool)
        kernels.add_momentum(*map(array, (x, momentum.velocity, residual, was_delayed)), *momentum.advance())
        return was_delayed

    def _decode(self, out: Tensor, payloads: Sequence[Tensor], alpha: float, clear: bool) -> None:
        if not (kernels := kernels_for(out)):
            return super()._decode(out, payloads, alpha, clear)
        for k, (values, counts, scales, offsets) in enumerate(self._stacked_parts(payloads, out)):
            arrays = map(array, (counts, offsets.view(torch.uint16), scaled(values, scales, out.dtype)))
            kernels.decode_sparse(array(out), BLOCK, *arrays, alpha, clear and k == 0)
