"""A client's side of one round of secure aggregation."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Collection, Generator
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from weft.errors import WeftError
from weft.privacy.secure_sum.messages import (
    Advertise,
    AllKeys,
    Confirmation,
    Confirmations,
    Keys,
    MaskedInput,
    PeerShares,
    SecureReply,
    SecureRequest,
    Shares,
    Survivors,
    Unmasking,
)
from weft.privacy.secure_sum.primitives import SECRET_BYTES, SHARE_BYTES, RingVector, Terms, split_secret

PHASES = (Advertise, AllKeys, PeerShares, Survivors, Confirmations)
NONCE_BYTES = 12


class ProtocolViolation(WeftError):
    """Raised when answering a request could reveal a client's input. The client then leaves the round."""


class SecureClient:
    """A client that answers each phase once, in order. Its secrets exist only in memory and are never reused.

    Args:
        key: The client's long-term key, whose public half is in the roster under ``name``.
        get_input: Computes the client's vector in phase 3. If it returns None, the client drops out.
    """

    def __init__(
        self, name: str, key: ec.EllipticCurvePrivateKey, terms: Terms, get_input: Callable[[], RingVector | None]
    ) -> None:
        self.name = name
        self.key = key
        self.terms = terms
        self.get_input = get_input
        self._protocol = self._run()
        self._phases = list[type](PHASES)

    def answer(self, request: SecureRequest) -> SecureReply | None:
        """Return the reply to ``request``, or None to drop out. Raise ProtocolViolation if the request is unsafe."""
        phases, self._phases = self._phases, []  # after any failure, nothing more is answered
        if not phases or type(request) is not phases[0]:
            raise ProtocolViolation(f"The server sent {type(request).__name__} out of order.")
        try:
            reply = next(self._protocol) if isinstance(request, Advertise) else self._protocol.send(request)
        except StopIteration:
            return None
        self._phases = phases[1:]
        return reply

    def _run(self) -> Generator[SecureReply, Any, None]:
        me = self.name
        terms = self.terms
        if not len(terms.roster) / 2 < terms.threshold <= len(terms.roster):
            raise ProtocolViolation(f"A threshold of {terms.threshold} is unsafe for {len(terms.roster)} clients.")

        encryption = X25519PrivateKey.generate()
        masking = X25519PrivateKey.generate()
        seed = os.urandom(SECRET_BYTES)
        public = [key.public_key().public_bytes_raw() for key in (encryption, masking)]
        own_keys = Keys(public[0], public[1], terms.sign(self.key, "keys", me, *public))
        keys: dict[str, Keys] = (yield own_keys).keys

        self._check_group(keys, terms.roster, "sent keys")
        for name, each in keys.items():
            if not terms.is_signed(name, each.signature, "keys", name, each.encryption, each.masking):
                raise ProtocolViolation(
                    f"The keys of client {name} have an invalid signature. Either they are forged, or that client "
                    "received another model or other settings."
                )
        if keys[me] != own_keys:
            raise ProtocolViolation("The server replaced this client's keys.")
        split = (split_secret(secret, len(keys), terms.threshold) for secret in (seed, masking.private_bytes_raw()))
        shares = {name: of_seed + of_key for name, of_seed, of_key in zip(sorted(keys), *split, strict=True)}
        ciphers = {
            name: AESGCM(self._agree(encryption, keys[name].encryption, "shares")) for name in keys.keys() - {me}
        }
        sealed = {name: _seal(cipher, shares[name], me) for name, cipher in ciphers.items()}
        received: dict[str, bytes] = (yield Shares(sealed, hashlib.sha256(seed).digest())).sealed

        self._check_group([me, *received], keys, "sent shares")
        held = {me: shares[me]} | {name: _unseal(ciphers[name], data, name) for name, data in received.items()}
        if (vector := self.get_input()) is None:
            return
        vector.add_mask(seed)
        for name in received:
            vector.add_mask(self._agree(masking, keys[name].masking, "mask"), subtract=me > name)
        survivors: list[str] = (yield MaskedInput(bytes(vector.data))).names

        self._check_group(survivors, held, "sent masked updates")
        statement = survivors_statement(survivors, keys)
        signatures: dict[str, bytes] = (yield Confirmation(terms.sign(self.key, *statement))).signatures

        # Each client signs one list, and the threshold is a majority, so no other list can have been confirmed.
        confirmed = [name for name in survivors if terms.is_signed(name, signatures.get(name, b""), *statement)]
        if len(confirmed) < terms.threshold:
            raise ProtocolViolation(
                f"Only {len(confirmed)} clients confirmed the list of survivors, but {terms.threshold} are required."
            )
        yield Unmasking({n: both[:SHARE_BYTES] if n in survivors else both[SHARE_BYTES:] for n, both in held.items()})

    def _check_group(self, names: Collection[str], among: Collection[str], what: str) -> None:
        if len({*names}) < len(names) or self.name not in names or not {*names} <= {*among}:
            raise ProtocolViolation(f"The server's list of the clients that {what} is inconsistent.")
        if len(names) < self.terms.threshold:
            raise ProtocolViolation(f"Only {len(names)} clients {what}, but {self.terms.threshold} are required.")

    def _agree(self, own: X25519PrivateKey, other: bytes, purpose: str) -> bytes:
        try:
            return self.terms.agree(own, other, purpose)
        except ValueError as error:
            raise ProtocolViolation("Another client sent an invalid public key.") from error


def survivors_statement(survivors: Collection[str], keys: dict[str, Keys]) -> tuple[object, ...]:
    """Return what clients sign in phase 4. It includes this round's keys, so a signature cannot be replayed."""
    return "survivors", [(name, keys[name].masking) for name in sorted(survivors)]


def _seal(cipher: AESGCM, data: bytes, sender: str) -> bytes:
    nonce = os.urandom(NONCE_BYTES)
    return nonce + cipher.encrypt(nonce, data, sender.encode())


def _unseal(cipher: AESGCM, sealed: bytes, sender: str) -> bytes:
    try:
        return cipher.decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], sender.encode())
    except (InvalidTag, ValueError) as error:
        raise ProtocolViolation(f"The shares from client {sender} cannot be decrypted.") from error
