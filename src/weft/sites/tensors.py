"""The model's tensors on the wire, in the safetensors format. Everything received is checked against the own model."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

import safetensors
import safetensors.torch
import torch
from torch import Tensor

from weft.engine.gradients.flat_buffers import all_finite
from weft.errors import WeftError
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.compression import ClientCompression
from weft.patterns.federated.global_model import GlobalModel
from weft.sites.messages import Update

PAYLOAD = "compressed part {}"


class BadTensors(WeftError):
    """Raised for tensors that do not fit the model. The message is a noun phrase."""


def pack(
    named: Mapping[str, Tensor], compression: ClientCompression | None = None, withheld: Collection[str] = ()
) -> bytes:
    """Serialize the tensors, with the parameters first. ``compression`` must just have transmitted them."""
    tensors = _plain(named, compression, withheld)
    if compression is not None:
        tensors |= {PAYLOAD.format(k): payload for k, payload in enumerate(compression.payloads)}
    plain = torch.contiguous_format
    return safetensors.torch.save({n: t.detach().to("cpu", copy=True, memory_format=plain) for n, t in tensors.items()})


@torch.no_grad()
def unpack(
    data: bytes,
    named: Mapping[str, Tensor],
    compression: ClientCompression | None = None,
    withheld: Collection[str] = (),
    number: int = 0,
    client: int | None = None,
) -> None:
    """Write the result of ``pack`` to the ``named`` tensors. Withheld ones stay unchanged.

    ``number`` is the round, and ``client`` is the sender, or None for the server. Raise BadTensors for invalid data.
    """
    try:
        received = safetensors.torch.load(data)
    except (safetensors.SafetensorError, KeyError, ValueError, RuntimeError):
        raise BadTensors("tensors that cannot be read") from None
    expected = _plain(named, compression, withheld)
    payloads = [PAYLOAD.format(k) for k in range(len(compression.parts))] if compression is not None else []
    if different := received.keys() ^ {*expected, *payloads}:
        raise BadTensors(f"other tensors than expected, such as {min(different)[:100]!r}")
    for name, target in expected.items():
        if (received[name].shape, received[name].dtype) != (target.shape, target.dtype):
            raise BadTensors(f"{name!r} with the wrong shape or dtype")
        target.copy_(received[name])
    if compression is not None:
        try:
            compression.receive([received[name] for name in payloads], list(named.values()), number, client)
        except (ValueError, IndexError, RuntimeError):
            raise BadTensors("compressed tensors that cannot be decoded") from None


def _plain(
    named: Mapping[str, Tensor], compression: ClientCompression | None, withheld: Collection[str]
) -> dict[str, Tensor]:
    """Return the tensors that are sent without compression."""
    compressed = {place for part in compression.parts for place in part.places} if compression is not None else set()
    return {name: t for k, (name, t) in enumerate(named.items()) if k not in compressed and name not in withheld}


@torch.no_grad()
def read_update(
    update: Update, client: int, model: GlobalModel, compression: ClientCompression | None, withheld: Collection[str]
) -> ClientUpdates:
    """Decode a site's update, and write its running buffers to ``model``. A withheld tensor counts as unchanged."""
    if not update.tensors:
        return ClientUpdates([], [], [], [])
    for buffer, start in zip(model.buffers, model.start_buffers, strict=True):
        buffer.copy_(start)
    changes = {name: torch.zeros_like(p, memory_format=torch.contiguous_format) for name, p in model.named.items()}
    unpack(update.tensors, {**changes, **model.running}, compression, withheld, update.round, client)
    statistics = torch.tensor([update.loss, update.weight], dtype=torch.float64)
    if not all_finite([*changes.values(), *model.buffers, statistics]) or update.weight <= 0:
        raise BadTensors("non-finite values or a weight that is not positive")
    if not all(0 < weight < math.inf for _, weight in update.logged.values()):
        raise BadTensors("a logged value with an invalid weight")
    stacked = [change[None] for change in changes.values()]
    return ClientUpdates([client], [update.loss], stacked, [update.weight], logged={client: update.logged})
