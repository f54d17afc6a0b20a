"""The messages between the server and a site. The site answers each request with exactly one ``Answer``.

A session begins with ``Offer`` and ``Ready``, and ends with ``Finish``. Messages hold only data, never code.
"""

from __future__ import annotations

import math
from typing import Any

import msgspec

from weft.privacy.secure_sum.messages import Message, SecureReply, SecureRequest

VERSION = 1
SMALL_BYTES = 16 << 20  # the limit for a message without tensors
MAX_ELEMENT_BYTES = 12  # a float64 value and its index
TRAIN_LOSS = "train_loss"  # the name under which a site may share its training loss


class TensorInfo(msgspec.Struct, frozen=True, array_like=True):
    shape: tuple[int, ...]
    dtype: str
    trainable: bool
    checksum: float  # of the initial values, to compare the tensors that are never sent
    magnitude: float  # the same sum of their absolute values


class Offer(Message, frozen=True, forbid_unknown_fields=False):
    """The run that the server invites a site to."""

    version: int
    run: str
    task: str  # the class name and a digest of its source file
    model: dict[str, TensorInfo]
    options: dict[str, Any]  # of the federated pattern, including the number of rounds
    batch: int
    seed: int
    dtype: str
    sites: int
    layers: str = ""  # a digest of the layers' settings and the optimizer's class


class Ready(Message, frozen=True):
    """A site's acceptance of the offer."""

    examples: int  # 0 under client-level privacy, where it is not needed
    weight_per_example: float  # according to num_examples; only for secure aggregation without privacy
    running: list[str]  # the buffers that training changes
    withheld: list[str]  # the tensors that the site never sends
    shares_loss: bool
    metrics: list[str] = []  # the validation metrics that the site shares


class Cohort(msgspec.Struct, frozen=True):
    """The sites that are invited to a round of secure aggregation."""

    sites: list[str]  # fingerprints
    total: int  # the sum of the connected sites' weights, which are their numbers of examples or 1 each
    unit: float  # a typical weight per example
    withheld: list[str]  # what any site withholds is left out by all, or else a sum could contain only one update


class Train(Message, frozen=True):
    """A request for one round of training. With a ``cohort``, it starts secure aggregation and is answered by Keys."""

    round: int
    options: list[dict[str, Any]]  # the hyperparameters of each parameter group
    tensors: bytes
    number: int  # the site's position in the roster
    first_example: int  # the site numbers its examples from here, so that it shuffles them as a simulation would
    cohort: Cohort | None = None


class Update(Message, frozen=True):
    """A site's result of one round. ``tensors`` is empty if it has nothing to contribute."""

    round: int
    tensors: bytes = b""
    loss: float = 0.0
    weight: float = 0.0


class Evaluate(Message, frozen=True):
    tensors: bytes


class Metrics(Message, frozen=True):
    values: dict[str, float]
    examples: int
    loss_weight: float = 0.0  # the count over which the loss is averaged, such as tokens


class Declined(Message, frozen=True):
    """A site's refusal of a request. The reason is about the request, and never quotes data or a traceback."""

    reason: str
    is_out_of_budget: bool = False


class Finish(Message, frozen=True):
    error: str = ""  # why the server does not accept this site; empty if the run has ended


Request = Offer | Train | Evaluate | Finish | SecureRequest


class Answer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    body: Ready | Update | Metrics | Declined | SecureReply
    epsilon: float = 0.0  # what this run has spent of the site's example-level privacy


encode = msgspec.msgpack.encode


def decode_request(data: bytes | bytearray) -> Request:
    """Decode a request. Raise ``msgspec.MsgspecError`` or RecursionError if it is malformed."""
    request: Request = msgspec.msgpack.decode(data, type=Request)
    return request


def decode_answer(data: bytes | bytearray) -> Answer:
    """Decode an answer. Raise ``msgspec.MsgspecError`` if it is malformed."""
    return msgspec.msgpack.decode(data, type=Answer)


def size_limit(offer: Offer) -> int:
    """Return the size in bytes that no valid message about this model exceeds."""
    return SMALL_BYTES + sum(MAX_ELEMENT_BYTES * math.prod(info.shape) for info in offer.model.values())
