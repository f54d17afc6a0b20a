"""Advances torch's CPU generator by any number of draws, in logarithmic time (Haramoto et al. 2008).

The generator is a Mersenne Twister, whose words satisfy a linear recurrence over GF(2). Word n is therefore the XOR of
the early words that x^n selects, modulo the recurrence's polynomial. Polynomials are integers with one bit per term.
"""

from __future__ import annotations

from functools import cache, lru_cache

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

WORDS = 624  # in the generator's state
DEGREE = 19937
WORD_BYTES = slice(24, 24 + 8 * WORDS)  # where ``get_state`` has the words, as uint64
MAX_DRAWN = 1 << 22  # up to this many draws are faster than a jump


def skip_draws(state: Tensor, count: int) -> Tensor:
    """Return the generator's state after ``count`` more draws of 32 bits."""
    return _draw(state, count) if count <= MAX_DRAWN else _jump(state, count)


@cache
def can_skip() -> bool:
    """Return True if this version of torch has the expected generator."""
    state = torch.Generator().get_state()
    count = 3 * DEGREE
    return len(state) >= WORD_BYTES.stop and torch.equal(_jump(state, count), _draw(state, count))


def _draw(state: Tensor, count: int) -> Tensor:
    generator = torch.Generator().set_state(state)
    torch.rand(count, dtype=torch.float32, generator=generator, device="cpu")
    return generator.get_state()


def _jump(state: Tensor, count: int) -> Tensor:
    # Jump by whole states, which keeps the position within one. A freshly seeded state is not part of the recurrence.
    drawn = WORDS + count % WORDS
    state = _draw(state, drawn)
    words = _words_from(state, DEGREE + WORDS)
    result = np.zeros(WORDS, np.uint64)
    for term in _terms(_power_of_x(count - drawn)):
        result ^= words[term : term + WORDS]
    state[WORD_BYTES] = torch.from_numpy(result.view(np.uint8))
    return state


def _words_from(state: Tensor, count: int) -> NDArray[np.uint64]:
    blocks = []
    for _ in range(0, count, WORDS):
        blocks.append(state[WORD_BYTES].numpy().view(np.uint64))
        state = _draw(state, WORDS)
    return np.concatenate(blocks)


def _terms(polynomial: int) -> list[int]:
    return [exponent for exponent, bit in enumerate(reversed(f"{polynomial:b}")) if bit == "1"]


@lru_cache(maxsize=256)
def _power_of_x(exponent: int) -> int:
    """Return x^exponent modulo the recurrence's polynomial."""
    modulus = _recurrence()
    degree = modulus[-1]
    if exponent < degree:
        return 1 << exponent
    square = int("0".join(f"{_power_of_x(exponent // 2):b}"), 2)  # over GF(2), squaring doubles each exponent
    result = square << exponent % 2
    while excess := result >> degree:
        for term in modulus:
            result ^= excess << term
    return result


@cache
def _recurrence() -> list[int]:
    """Return the terms of the recurrence's polynomial, found with the Berlekamp-Massey algorithm."""
    state = _draw(torch.Generator().get_state(), WORDS)
    current = previous = 1
    length = history = 0
    changed_at = -1
    for index, word in enumerate(_words_from(state, 2 * DEGREE).tolist()):
        history = history << 1 | word & 1
        if (current & history).bit_count() % 2:
            corrected = current ^ previous << (index - changed_at)
            if 2 * length <= index:
                previous = current
                length = index + 1 - length
                changed_at = index
            current = corrected
    return sorted(length - term for term in _terms(current))
