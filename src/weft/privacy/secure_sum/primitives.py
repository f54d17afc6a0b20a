"""The building blocks of secure aggregation: ring vectors, secret sharing, key agreement and signatures."""

from __future__ import annotations

import math
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
import numpy as np
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from weft.privacy.noise import RandomStream

PRIME = 2**256 + 297  # the smallest prime above every 32-byte secret
SECRET_BYTES = 32
SHARE_BYTES = 33
MASK_CHUNK = 1 << 16  # elements masked at once
ECDSA = ec.ECDSA(hashes.SHA256())


class RingLayout(NamedTuple):
    """The length of a ``RingVector``: its numbers of 64-bit and of 32-bit elements."""

    wide: int
    narrow: int

    @property
    def nbytes(self) -> int:
        return 8 * self.wide + 4 * self.narrow


class RingVector:
    """A vector of integers that wrap around: a few modulo 2**64, for statistics, and many modulo 2**32."""

    def __init__(self, layout: RingLayout, data: bytes | None = None) -> None:
        self.data = bytearray(layout.nbytes if data is None else data)
        self.wide = np.frombuffer(self.data, "<u8", layout.wide)
        self.narrow = np.frombuffer(self.data, "<u4", layout.narrow, self.wide.nbytes)

    def add(self, other: RingVector) -> None:
        self.wide += other.wide
        self.narrow += other.narrow

    def add_mask(self, seed: bytes, subtract: bool = False) -> None:
        """Add or subtract the pseudorandom vector that ``seed`` generates."""
        stream = RandomStream(seed)
        operation = np.subtract if subtract else np.add
        for values in (self.wide, self.narrow):
            for begin in range(0, len(values), MASK_CHUNK):
                part = values[begin : begin + MASK_CHUNK]
                operation(part, np.frombuffer(stream.read(part.nbytes), part.dtype), out=part)


@dataclass(frozen=True)
class Terms:
    """What all parties must agree on before a round of secure aggregation.

    Attributes:
        roster: The long-term public key of each invited client, by name.
        threshold: The number of clients that must take part in every phase.
        context: A digest of everything else that the clients must have in common, such as the round and the model.
    """

    roster: Mapping[str, ec.EllipticCurvePublicKey]
    threshold: int
    layout: RingLayout
    context: bytes

    def sign(self, key: ec.EllipticCurvePrivateKey, *statement: object) -> bytes:
        return key.sign(self._bind(statement), ECDSA)

    def is_signed(self, name: str, signature: bytes, *statement: object) -> bool:
        """Return True if the client ``name`` is in the roster and has signed ``statement`` under the same terms."""
        try:
            self.roster[name].verify(signature, self._bind(statement), ECDSA)
        except (KeyError, InvalidSignature):
            return False
        return True

    def agree(self, own: X25519PrivateKey, other: bytes, purpose: str) -> bytes:
        """Derive the secret that the owner of the public key ``other`` derives too. Raise ValueError for a bad key."""
        shared = own.exchange(X25519PublicKey.from_public_bytes(other))
        return HKDF(hashes.SHA256(), SECRET_BYTES, None, self._bind((purpose,))).derive(shared)

    def _bind(self, statement: Sequence[object]) -> bytes:
        return msgspec.msgpack.encode(["weft secure sum 1", self.context, self.threshold, self.layout, *statement])


def split_secret(secret: bytes, count: int, threshold: int) -> list[bytes]:
    """Split ``secret`` into ``count`` shares, of which any ``threshold`` reveal it (Shamir 1979)."""
    coefficients = [*(secrets.randbelow(PRIME) for _ in range(threshold - 1)), int.from_bytes(secret)]
    shares = []
    for x in range(1, count + 1):
        y = 0
        for coefficient in coefficients:
            y = y * x + coefficient
        shares.append((y % PRIME).to_bytes(SHARE_BYTES))
    return shares


def lagrange_weights(places: Sequence[int]) -> list[int]:
    """Return the weights with which ``join_secret`` combines the shares that have these zero-based indices."""
    xs = [place + 1 for place in places]
    return [
        math.prod(x for x in xs if x != x_i) * pow(math.prod(x - x_i for x in xs if x != x_i), -1, PRIME) % PRIME
        for x_i in xs
    ]


def join_secret(shares: Sequence[bytes], weights: Sequence[int]) -> bytes:
    secret = sum(int.from_bytes(share) * weight for share, weight in zip(shares, weights, strict=True)) % PRIME
    return secret.to_bytes(SHARE_BYTES)[-SECRET_BYTES:]
