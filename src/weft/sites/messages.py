"""The messages between the server and a site. The site answers each request with exactly one ``Answer``.

A session begins with ``Offer`` and ``Ready``, and ends with ``Finish`` and ``Done``. Messages hold data, never code.
Fields for optional features are omitted while they are empty, because earlier releases reject unknown ones.
"""

from __future__ import annotations

import math
from typing import Annotated, Any

import msgspec

from weft.privacy.secure_sum.messages import Message, SecureReply, SecureRequest
from weft.task_support.logged_values import LoggedSums

VERSION = 2  # Offer, Answer and Declined must stay readable by every version, which can then report a mismatch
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
    task: str  # the class name and a digest of its source file, or the identity of a built-in task
    model: dict[str, TensorInfo]
    options: dict[str, Any]  # of the federated pattern, including the number of rounds
    batch: int
    seed: int
    dtype: str
    sites: int
    layers: str = ""  # a digest of the layers' settings and the optimizer's class
    encodings: dict[str, bytes] = {}  # digests of label maps, vocabularies and settings, by attribute
    casts_grouped_products: bool = True  # without it, a site of 0.8.0 would leave experts in float32 under autocast

    def digested_fields(self) -> dict[str, Any]:
        """Return the fields that digests cover. A site of an earlier release must compute the same digests."""
        fields: dict[str, Any] = msgspec.to_builtins(self, builtin_types=[bytes])
        del fields["casts_grouped_products"]
        return fields


class Ready(Message, frozen=True, omit_defaults=True):
    """A site's acceptance of the offer."""

    examples: int  # 0 under client-level privacy, where it is not needed
    weight_per_example: float  # according to num_examples; only for secure aggregation without privacy
    running: list[str]  # the buffers that training changes
    withheld: list[str]  # the tensors that the site never sends
    shares_loss: bool
    metrics: dict[str, list[str]] = {}  # the validation metrics that the site shares, and the sums behind each
    sums: dict[str, tuple[Annotated[int, msgspec.Meta(ge=0)], ...]] = {}  # their shapes
    encodings: dict[str, dict[str, bytes]] = {}  # those that the server lacks, keyed for each other site
    is_verified: bool = False  # whether the site follows a schema or a tokenizer that equals the server's
    saves_model: bool = False
    logged: list[str] = []  # the values of ``Task.log`` that the site shares


class Receipt(msgspec.Struct, frozen=True):
    """What became of a site's updates. It is part of every request, so a lost connection cannot lose it."""

    last_used: int = -1  # the latest round that used an update of the site
    reason: str = "the server asks for it again after a restart"  # why a later update was not used


class Cohort(msgspec.Struct, frozen=True, omit_defaults=True):
    """The sites that are invited to a round of secure aggregation."""

    sites: list[str]  # fingerprints
    total: int  # the sum of the connected sites' weights, which are their numbers of examples or 1 each
    unit: float  # a typical weight per example
    withheld: list[str]  # what any site withholds is left out by all, or else a sum could contain only one update
    logged: list[str] = []  # the values of ``Task.log`` that all of them share


class Train(Message, frozen=True):
    """A request for one round of training. With a ``cohort``, it starts secure aggregation and is answered by Keys."""

    round: int
    options: list[dict[str, Any]]  # the hyperparameters of each parameter group
    tensors: bytes
    number: int  # the site's position in the roster
    first_example: int  # the site numbers its examples from here, so that it shuffles them as a simulation would
    cohort: Cohort | None = None
    receipt: Receipt = Receipt()


class Update(Message, frozen=True, omit_defaults=True):
    """A site's result of one round. ``tensors`` is empty if it has nothing to contribute."""

    round: int
    tensors: bytes = b""
    loss: float = 0.0
    weight: float = 0.0
    logged: LoggedSums = {}


class Evaluate(Message, frozen=True):
    """A request for validation metrics. With ``sites``, it starts a secure sum of ``metrics``."""

    tensors: bytes
    receipt: Receipt = Receipt()
    sites: list[str] = []  # fingerprints
    metrics: list[str] = []


class Metrics(Message, frozen=True):
    values: dict[str, list[float]]  # the sums and counts behind each metric


class Declined(Message, frozen=True):
    """A site's refusal of a request. The reason is about the request, and never quotes data or a traceback."""

    reason: str
    is_out_of_budget: bool = False


class Finish(Message, frozen=True, omit_defaults=True):
    """The last request of a session. Unless it has an ``error``, the site confirms it."""

    error: str = ""  # why the server does not accept this site
    failure: str = ""  # why the run stopped before its end; it may be resumed
    tensors: bytes = b""  # the final model, for a site that saves it
    receipt: Receipt = Receipt()


class Done(Message, frozen=True):
    pass


Request = Offer | Train | Evaluate | Finish | SecureRequest


class Answer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    body: Ready | Update | Metrics | Done | Declined | SecureReply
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
