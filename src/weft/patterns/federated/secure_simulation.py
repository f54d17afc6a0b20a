"""Secure aggregation between simulated clients, with the same messages that real sites send."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
import torch
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from weft.comm.link import Link, all_gather_object
from weft.patterns.federated.client.sequential import SequentialClients
from weft.patterns.federated.device_simulation import Round
from weft.patterns.federated.secure_updates import SecureUpdates
from weft.privacy.secure_sum.client import SecureClient
from weft.privacy.secure_sum.messages import SecureReply, SecureRequest
from weft.privacy.secure_sum.primitives import RingVector
from weft.privacy.secure_sum.server import secure_sum
from weft.task_support.logged_values import TaskLog

CURVE = ec.SECP256R1()


class SecureSimulation:
    """Runs the protocol. Each worker answers for its own clients, and every worker's server sees all replies.

    Attributes:
        logged: What this worker's clients have logged in the latest round. Unlike sites, they declare no names that
            could be masked, so the launcher adds up these sums and reports only their total.
    """

    def __init__(self, updates: SecureUpdates, link: Link, clients: SequentialClients) -> None:
        self.updates = updates
        self.link = link
        self.clients = clients
        self.logged = TaskLog()
        self._key_of = functools.cache(lambda client: ec.generate_private_key(CURVE))

    def run(self, number: int, selected: Round, shares: Mapping[int, float]) -> RingVector:
        """Return the sum of round ``number``, given each invited client's share of the weight.

        The clients in ``selected.missing`` exchange keys but never send an update. All ranks must call this together.
        Raise RoundAbandoned if too few clients remain.
        """
        private_keys = {
            str(client): self._key_of(client) for client in shares if client % self.link.world == self.link.rank
        }
        public = {
            n: key.public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
            for n, key in private_keys.items()
        }
        roster = {
            name: ec.EllipticCurvePublicKey.from_encoded_point(CURVE, bytes.fromhex(point))
            for of_rank in all_gather_object(self.link, {name: point.hex() for name, point in public.items()})
            for name, point in of_rank.items()
        }
        terms = self.updates.terms(roster, [number, sorted(shares.items())])
        self.logged = TaskLog()

        def input_of(client: int) -> RingVector | None:
            if client in selected.missing:
                return None
            with self.clients.activate(client) as reply:
                return self.updates.encode(reply, shares[client], self.logged)

        clients = {
            n: SecureClient(n, key, terms, functools.partial(input_of, int(n))) for n, key in private_keys.items()
        }
        return secure_sum(terms, functools.partial(self._ask, clients))[0]

    def _ask(self, clients: Mapping[str, SecureClient], requests: Mapping[str, SecureRequest]) -> Iterator[Any]:
        """Pass the requests to their clients, one client per worker at a time, and yield the replies of all workers."""
        world = self.link.world
        by_rank = [[name for name in requests if int(name) % world == rank] for rank in range(world)]
        for names in itertools.zip_longest(*by_rank):
            name = names[self.link.rank]
            reply = None
            if name is not None:
                request = msgspec.msgpack.decode(msgspec.msgpack.encode(requests[name]), type=SecureRequest)
                reply = clients[name].answer(request)
            encoded = torch.frombuffer(bytearray(msgspec.msgpack.encode(reply)), dtype=torch.uint8)
            for sender, data in zip(names, self.link.all_gather(encoded), strict=True):
                if (decoded := msgspec.msgpack.decode(data.cpu().numpy().data, type=SecureReply | None)) is not None:
                    yield sender, decoded
