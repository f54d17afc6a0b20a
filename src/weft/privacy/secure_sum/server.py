"""The server's side of one round of secure aggregation."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from weft.errors import WeftError
from weft.privacy.secure_sum.messages import (
    Advertise,
    AllKeys,
    Confirmation,
    Confirmations,
    Keys,
    MaskedInput,
    PeerShares,
    SecureRequest,
    Shares,
    Survivors,
    Unmasking,
)
from weft.privacy.secure_sum.primitives import RingVector, Terms, join_secret, lagrange_weights

Reply = TypeVar("Reply")
#: Sends each named client its request, and yields (name, reply) for the clients that reply in time.
Ask = Callable[[Mapping[str, SecureRequest]], Iterable[tuple[str, Any]]]


class RoundAbandoned(WeftError):
    """Raised when a round cannot be completed. The message is a clause that says why."""


def secure_sum(
    terms: Terms, ask: Ask, on_invalid: Callable[[str], None] = lambda name: None
) -> tuple[RingVector, list[str]]:
    """Run the protocol, and return the sum of the vectors that arrived and the names of their senders.

    A client whose reply is invalid counts as dropped, and its name is passed to ``on_invalid``. Raise RoundAbandoned if
    fewer than ``terms.threshold`` clients reply in any phase.
    """

    def phase(
        requests: Mapping[str, SecureRequest], kind: type[Reply], is_valid: Callable[[str, Reply], bool]
    ) -> Iterator[tuple[str, Reply]]:
        count = 0
        for name, reply in ask(requests):
            if isinstance(reply, kind) and is_valid(name, reply):
                count += 1
                yield name, reply
            else:
                on_invalid(name)
        if count < terms.threshold:
            raise RoundAbandoned(f"{count} of {len(terms.roster)} clients remained, and {terms.threshold} are required")

    def is_signed(name: str, message: Keys) -> bool:
        return terms.is_signed(name, message.signature, "keys", name, message.encryption, message.masking)

    keys = dict(phase(dict.fromkeys(terms.roster, Advertise()), Keys, is_signed))
    shares = dict(
        phase(dict.fromkeys(keys, AllKeys(keys)), Shares, lambda n, message: {*message.sealed} == {*keys} - {n})
    )

    forwarded = {
        to: PeerShares({by: message.sealed[to] for by, message in shares.items() if by != to}) for to in shares
    }
    total = RingVector(terms.layout)
    survivors = list[str]()
    for name, masked in phase(forwarded, MaskedInput, lambda _, message: len(message.data) == terms.layout.nbytes):
        total.add(RingVector(terms.layout, masked.data))
        survivors.append(name)

    confirmed = phase(dict.fromkeys(survivors, Survivors(sorted(survivors))), Confirmation, lambda *_: True)
    signatures = {name: confirmation.signature for name, confirmation in confirmed}
    requests = dict.fromkeys(signatures, Confirmations(signatures))
    revealed = dict(phase(requests, Unmasking, lambda _, message: message.shares.keys() == shares.keys()))

    helpers = sorted(revealed)[: terms.threshold]
    weights = lagrange_weights([sorted(keys).index(name) for name in helpers])
    for name in shares:
        secret = join_secret([revealed[helper].shares[name] for helper in helpers], weights)
        if name in survivors:
            _check_secret(hashlib.sha256(secret).digest(), shares[name].seed_digest)
            total.add_mask(secret, subtract=True)
            continue
        key = X25519PrivateKey.from_private_bytes(secret)
        _check_secret(key.public_key().public_bytes_raw(), keys[name].masking)
        for survivor in survivors:  # add the masks that the dropped client would have added
            total.add_mask(terms.agree(key, keys[survivor].masking, "mask"), subtract=name > survivor)
    return total, sorted(survivors)


def _check_secret(found: bytes, announced: bytes) -> None:
    if found != announced:
        raise RoundAbandoned("a client sent a wrong share, so the masks could not be removed")
