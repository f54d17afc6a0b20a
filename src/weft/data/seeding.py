"""Random number generators derived from a seed and a key, so that no random state has to be saved or shared.

The same seed and key, such as ``(0, "epoch", 3)``, give the same numbers in every process. Different keys give
independent streams.
"""

from __future__ import annotations

import json
from hashlib import blake2b
from operator import index
from typing import SupportsIndex

import numpy as np
import numpy.typing as npt


def keyed(seed: int, *key: str | SupportsIndex) -> np.random.Generator:
    """Return a new generator derived from ``seed`` and ``key``, as in ``keyed(seed, "epoch", 3).permutation(n)``."""
    entropy = int.from_bytes(_digest(seed, key), "little")
    return np.random.Generator(np.random.Philox(np.random.SeedSequence(entropy)))


def key_int(seed: int, *key: str | SupportsIndex) -> int:
    """Derive a 63-bit seed from ``seed`` and ``key``, as in ``torch.manual_seed(key_int(seed, "step", step))``."""
    return int.from_bytes(_digest(seed, key)[:8], "little") >> 1


def _digest(seed: int, key: tuple[str | SupportsIndex, ...]) -> bytes:
    # JSON distinguishes "1" from 1 and ("a", "b") from ("ab",). Python's hash() varies between processes.
    text = json.dumps([index(seed), *(part if isinstance(part, str) else index(part) for part in key)])
    return blake2b(text.encode(), digest_size=16).digest()


def shuffled(
    items: npt.NDArray[np.int64], owner: npt.NDArray[np.int64], seed: int, *key: str | SupportsIndex
) -> npt.NDArray[np.int64]:
    """Group ``items`` by owner, and shuffle each owner's items independently of the other owners.

    ``owner[i]`` is the owner of ``items[i]``. The order within a group comes from a SplitMix64 hash (Steele et al.
    2014) of the seed, key, owner and item.
    """
    start = np.full(1, key_int(seed, *key), np.uint64)
    numbers = mixed(mixed(start + _GOLDEN * owner.astype(np.uint64)) + _GOLDEN * items.astype(np.uint64))
    return items[np.lexsort((numbers, owner))]


_GOLDEN = np.uint64(0x9E3779B97F4A7C15)


def mixed(x: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
    """Hash each element with the finalizer of SplitMix64."""
    x = (x ^ (x >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    x = (x ^ (x >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return x ^ (x >> np.uint64(31))
