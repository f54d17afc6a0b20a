"""The messages of secure aggregation. In each phase, the server sends a request and every client replies.

======  =============  ============  ==========================================================================
Phase   Request        Reply         Purpose
======  =============  ============  ==========================================================================
1       Advertise      Keys          Each client signs two new public keys.
2       AllKeys        Shares        It encrypts a share of its two secrets for each other client.
3       PeerShares     MaskedInput   It masks its vector for the clients that sent shares.
4       Survivors      Confirmation  It signs the list of clients whose vectors arrived.
5       Confirmations  Unmasking     It reveals, for each client, a share of exactly one of that client's secrets.
======  =============  ============  ==========================================================================

Dicts are keyed by client name.
"""

from __future__ import annotations

import msgspec


class Message(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    pass


class Advertise(Message, frozen=True):
    pass


class Keys(Message, frozen=True):
    encryption: bytes
    masking: bytes
    signature: bytes


class AllKeys(Message, frozen=True):
    keys: dict[str, Keys]


class Shares(Message, frozen=True):
    sealed: dict[str, bytes]  # by recipient
    seed_digest: bytes  # lets the server verify the seed of the self mask after reconstructing it


class PeerShares(Message, frozen=True):
    sealed: dict[str, bytes]  # by sender


class MaskedInput(Message, frozen=True):
    data: bytes


class Survivors(Message, frozen=True):
    names: list[str]


class Confirmation(Message, frozen=True):
    signature: bytes


class Confirmations(Message, frozen=True):
    signatures: dict[str, bytes]


class Unmasking(Message, frozen=True):
    shares: dict[str, bytes]  # of the self mask's seed for a survivor, and of the masking key for a dropped client


SecureRequest = Advertise | AllKeys | PeerShares | Survivors | Confirmations
SecureReply = Keys | Shares | MaskedInput | Confirmation | Unmasking
