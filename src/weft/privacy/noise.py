"""Randomness for privacy. It is keyed by the operating system, so it can be neither predicted nor reproduced.

Torch's CPU generator is unsuitable, because it uses only 32 bits of its seed.
"""

from __future__ import annotations

import math
import os
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from torch import Tensor

CHUNK = 1 << 14  # elements sampled at once, so that the temporary arrays stay in the CPU cache
TERMS = 4  # Gaussian samples that are added up for each element


class RandomStream:
    """A cryptographically secure stream of random values, from AES-256 in counter mode.

    Create a stream in the process that uses it, because a forked copy would repeat its values.
    """

    def __init__(self, key: bytes | None = None) -> None:
        self._cipher = Cipher(algorithms.AES(os.urandom(32) if key is None else key), modes.CTR(bytes(16))).encryptor()
        self._unused = torch.empty(0, dtype=torch.float64)  # sampled ahead, because small samples are slow

    def read(self, count: int) -> bytes:
        return self._cipher.update(bytes(count))

    def uniform(self, count: int) -> npt.NDArray[np.float64]:
        """Sample uniformly from the open interval (0, 1), with 52 random bits per value."""
        bits = np.frombuffer(self.read(8 * count), np.uint64) >> np.uint64(12)
        bits |= np.uint64(0x3FF << 52)  # the exponent of the floats from 1 to 2
        values = bits.view(np.float64)
        values -= 1 - 2.0**-53
        return values

    def poisson_sample(self, count: int, rate: float) -> npt.NDArray[np.int64]:
        """Select each index below ``count`` independently with probability ``rate``. The result may be empty."""
        return np.flatnonzero(self.uniform(count) < rate)

    def normal(self, count: int) -> Tensor:
        """Sample from the standard normal distribution, in float64.

        A single floating-point sample can take only certain values, which lets an attacker rule out inputs. Each result
        is therefore the scaled sum of several samples (Holohan and Braghin 2021, arXiv 2107.10138).
        """
        if (ready := len(self._unused)) < count:
            values = torch.empty(max(count, ready + CHUNK), dtype=torch.float64)
            values[:ready] = self._unused
            for part in values[ready:].split(CHUNK):
                uniform = torch.from_numpy(self.uniform(TERMS * len(part))).view(TERMS, -1)
                torch.sum(uniform.mul_(2).sub_(1).erfinv_(), 0, out=part).mul_(math.sqrt(2 / TERMS))
            self._unused = values
        result = self._unused[:count]
        self._unused = self._unused[count:]
        return result

    def add_noise(self, tensors: Sequence[Tensor], std: float) -> None:
        """Add independent Gaussian noise to every element of ``tensors``, in place."""
        for tensor in tensors:
            tensor.add_(self.normal(tensor.numel()).view(tensor.shape).to(tensor.device), alpha=std)
