"""Inexpensive checksums that compare tensors between workers or over time."""

from __future__ import annotations

import itertools
import math
import zlib
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from weft.engine.checks.divergence import SAMPLES
from weft.task_support.batch_size import container_values


def checksum(value: Any) -> float:
    """Return an order-sensitive checksum of examples or indices that is robust to rounding differences."""
    if isinstance(value, str | bytes):
        return zlib.crc32(value.encode(errors="replace") if isinstance(value, str) else value) / 2**32
    if isinstance(value, Tensor):
        is_plain = value.layout is torch.strided and not value.is_complex() and not value.is_nested
        return checksum(value.detach().cpu().double().numpy()) if is_plain else 0.0
    if isinstance(value, int | float | np.ndarray | np.generic) and np.asarray(value).dtype.kind in "biuf":
        numbers = np.nan_to_num(np.asarray(value, dtype=np.float64), posinf=0, neginf=0).ravel()
        return float(np.abs(numbers) @ np.linspace(1, 2, len(numbers)))
    if isinstance(value, Mapping):
        return math.fsum(map(checksum, value.values()))
    return math.fsum(
        math.sqrt(k) * checksum(part) for k, part in zip(itertools.count(1), container_values(value) or ())
    )


def checksum_of_samples(tensors: Iterable[Tensor]) -> float:
    return checksum([each.detach().reshape(-1)[:: max(1, each.numel() // SAMPLES)] for each in tensors])


def are_close(numbers: Iterable[float]) -> bool:
    """Return True if all numbers equal the first one up to rounding. Comparisons with NaN or infinity always pass."""
    first, *others = numbers
    return all(math.isclose(first, each, rel_tol=1e-6) or not math.isfinite(first + each) for each in others)
