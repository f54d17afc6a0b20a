"""Fixed-point encoding of client updates for secure aggregation, which can only add integers."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Mapping, Sequence

import msgspec
import numpy as np
import torch
from cryptography.hazmat.primitives.asymmetric import ec
from torch import Tensor

from weft.comm.collectives import byte_view
from weft.errors import TaskError
from weft.patterns.federated.aggregation import UpdateSum
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.global_model import GlobalModel
from weft.patterns.federated.pattern import Federated
from weft.privacy.noise import RandomStream
from weft.privacy.secure_sum.primitives import RingLayout, RingVector, Terms
from weft.task_support.logged_values import TaskLog

WIDE_RANGE = 2.0**31  # the largest loss, weight or buffer value; these have 64 bits, so their step is 2**-32
LOGGED_SIZE = 3  # a logged value has a sum, a weight, and a flag for a sum that is out of range
HEADROOM = 1 - 2**-20  # leaves room for the rounding of all clients


class Overflow(TaskError):
    """Raised for a value that does not fit the fixed-point range."""


class SecureUpdates:
    """Converts a client's reply to a ring vector, and the sum of such vectors back to the server's sums.

    Each client multiplies its values by its share of the round's weight. The shares add up to at most 1, so the sum
    stays in range whenever every client's own values do.

    Args:
        clients: The total number of clients.
        unit: A typical ``num_examples`` weight of one example, by which the clients' own weights are divided.
        logged: The names of the values of ``Task.log`` that the sum includes.
    """

    def __init__(
        self, pattern: Federated, model: GlobalModel, clients: int, unit: float = 1.0, logged: Sequence[str] = ()
    ) -> None:
        self.logged = logged
        self.pattern = pattern
        self.model = model
        self.unit = unit
        self.is_clipped = pattern.privacy.level == "client"
        self.rate = pattern.client_rate(clients) if self.is_clipped else 1.0
        self.range = 2 * pattern.privacy.clip if self.is_clipped else pattern.secure.range
        self.wide_sizes = [2, LOGGED_SIZE * len(logged), *(b.numel() for b in model.buffers)]
        self.layout = RingLayout(sum(self.wide_sizes), sum(p.numel() for p in model.params))

    def terms(self, roster: Mapping[str, ec.EllipticCurvePublicKey], agreed: object) -> Terms:
        """Return the terms of a round, bound to the model that clients received and to the plain data ``agreed``.

        A server that gave one client another model or other settings could otherwise isolate that client's update.
        """
        digest = hashlib.sha256(msgspec.msgpack.encode([sorted(roster), agreed], order="sorted"))
        for tensor in (*self.model.start, *self.model.start_buffers):
            digest.update(byte_view(tensor.cpu().contiguous()).numpy().data)
        return Terms(roster, self.pattern.secure.threshold_for(len(roster)), self.layout, digest.digest())

    def encode(self, reply: Callable[[], ClientUpdates], share: float, log: TaskLog | None = None) -> RingVector | None:
        """Call ``reply`` to train a client and encode its update. Return None if the client has nothing to send.

        Under client-level privacy, a client that is not sampled or has no update sends zeros. Dropping out would
        reveal the sample, and could decide whether the round is completed. A simulation passes a ``log``, to which all
        of the client's logged values are added.
        """
        vector = RingVector(self.layout)
        if not len(RandomStream().poisson_sample(1, self.rate)):
            return vector
        if not (sent := reply()).clients:
            return vector if self.is_clipped else None
        weight = sent.weights[0] / self.unit if self.pattern.weighting == "examples" else 1.0
        logged = sent.logged.get(sent.clients[0], {})
        if log is not None:
            log.add(logged, share * weight)
        scalars = [1.0, sent.losses[0]]
        for name in self.logged:
            total, count = logged.get(name, (0.0, 0.0))
            fits = abs(total * weight) <= WIDE_RANGE * HEADROOM  # a logged value must not end the run
            scalars += [total, count, 0.0] if fits else [0.0, count, 1.0]
        statistics = [torch.tensor(scalars, dtype=torch.float64), *self.model.buffers]
        wide, narrow = (_flatten(each).mul_(weight) for each in (statistics, list(sent.updates)))
        if not (largest := float(narrow.abs().max())) <= self.range * HEADROOM:
            raise Overflow(
                f"A client's update contains the value {largest:.3g}, which would overflow secure aggregation "
                f"(secure.range={self.range:g}). Raise secure.range, or lower the learning rate if training diverged."
            )
        if not (largest := float(wide.abs().max())) <= WIDE_RANGE * HEADROOM:
            raise Overflow(
                f"A client's loss or running buffers contain the value {largest:.3g}, which would overflow secure "
                f"aggregation (the limit is {WIDE_RANGE:.3g}). Scale the data, or lower the learning rate."
            )
        narrow.mul_(share * 2**31 / self.range)
        narrow = narrow.trunc_() if self.is_clipped else narrow.round_()  # rounding up could exceed the clipping norm
        vector.narrow[:] = narrow.numpy().astype(np.int32).view(np.uint32)
        vector.wide[:] = wide.mul_(share * 2**63 / WIDE_RANGE).round_().numpy().astype(np.int64).view(np.uint64)
        return vector

    def decode(self, vector: RingVector, total: UpdateSum) -> None:
        """Write the sum of the clients' vectors to ``total``, as if each update had been added to it."""
        narrow = torch.from_numpy(vector.narrow.view(np.int32) * (-self.range / 2**31))
        wide = torch.from_numpy(vector.wide.view(np.int64) * (WIDE_RANGE / 2**63))
        statistics, logged, *buffers = wide.split(self.wide_sizes)
        total.weight, total.loss = statistics.tolist()
        for name, (value, count, overflow) in zip(self.logged, logged.view(-1, LOGGED_SIZE).tolist(), strict=True):
            total.logged.add({name: (math.nan if overflow else value, count)})
        for target, values in zip(total.sums, narrow.split([t.numel() for t in total.sums]), strict=True):
            target.copy_(values.view(target.shape))
        for target, values in zip(total.buffers.sums, buffers, strict=True):
            mean = values if target.is_floating_point() else (values / (total.weight or 1.0)).round()
            target.copy_(mean.view(target.shape))


def _flatten(tensors: list[Tensor]) -> Tensor:
    return torch.cat([tensor.detach().reshape(-1).to("cpu", torch.float64) for tensor in tensors])
