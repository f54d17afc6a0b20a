"""The messages between workers and servers.

A frame's metadata holds the message as msgpack with a fixed schema, and its payload holds tensors as raw bytes.

    Sender        Receiver      Messages                               Replies
    worker        coordinator   Join, Ask                              Welcome, Train, Evaluate, Finish, Moved
    worker        server        Pull, Look, Push                       Values, Rows, Ack, Refused
    coordinator   server        Close, Apply, Collect, Scored, Leave   Joined, State
    server        next replica  Copy
    server        new replica   State
    candidate     all           Propose                                Grant, Deny
    candidate     server        Install                                Ready

Servers hold a pushed gradient until the coordinator closes its batch, which happens after the workers report that all
servers have their pushes. All servers therefore apply the same local batches, exactly once and in the same order, and
apply nothing from a rejected batch. Messages from another ``epoch`` are ignored (see membership.py).

With a single server, a Push also acts as the Ask, and the Train in reply carries the current values. Each local batch
then takes only one round trip.
"""

from __future__ import annotations

from functools import lru_cache

import msgspec

from weft.errors import CommError
from weft.patterns.parameter_server.membership import ServerStatus, View
from weft.resilience.scoreboard import Scores


class Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag_field="op", tag=str.lower):
    pass


class Join(Message, frozen=True):
    """A worker's request to join. ``model`` lists the name, shape and dtype of each parameter and buffer."""

    model: list[tuple[str, list[int], str]]


class Welcome(Message, frozen=True):
    """The reply to Join. The payload is the coordinator's frozen parameters and constant buffers, concatenated."""

    view: View


class Done(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A worker's report that all servers have the gradient of a local batch.

    ``loss`` is the sum over its examples, and ``weight`` is their number according to the task. ``drawn`` is the size
    of the global batch. ``version`` is the oldest version among the shards that were read. ``has`` is true if the
    worker still holds the values of shard 0.
    """

    batch: int
    share: int
    version: int
    loss: float
    weight: float
    drawn: int
    has: bool = True


class Ask(Message, frozen=True):
    """A request for work. If ``part`` is set, the payload holds the float64 sums of that evaluation part."""

    epoch: int
    done: Done | None = None
    part: int | None = None
    number: int = 0  # identifies the evaluation


class Train(Message, frozen=True):
    """An order to compute local batch ``share`` of global batch ``batch``, at ``version`` or later.

    If ``given`` is not -1, this message also acts as the reply to a Pull of shard 0 with that version. The payload then
    holds the values, unless the worker already has them.
    """

    epoch: int
    batch: int
    share: int
    version: int
    given: int = -1


class Evaluate(Message, frozen=True):
    epoch: int
    number: int
    part: int
    parts: int
    version: int


class Finish(Message, frozen=True):
    pass


class Pull(Message, frozen=True):
    """A request for a shard's values at ``version`` or later.

    The reply has no payload if the worker already ``has`` the newest version. ``exact`` requests the actual values
    instead of the predicted ones (see the ``ahead`` option).
    """

    epoch: int
    shard: int
    version: int
    has: int = -1
    exact: bool = False


class Values(Message, frozen=True):
    epoch: int
    shard: int
    version: int


class Look(Message, frozen=True):
    """A request for rows of a shard's sparse ``table``, at ``version`` or later.

    The payload holds ``count`` row indices as int64.
    """

    epoch: int
    shard: int
    version: int
    table: int
    count: int


class Rows(Message, frozen=True):
    epoch: int
    shard: int
    table: int


class Push(Message, frozen=True):
    """The gradients of a local batch, computed at ``version``.

    ``absent`` lists the indices of the pieces without a gradient. ``rows`` counts the rows of each sparse table, whose
    int64 indices and values follow the dense gradients in the payload. ``done`` is set if there is only one server,
    which then replies with the next order instead of an Ack.
    """

    epoch: int
    shard: int
    batch: int
    share: int
    version: int
    weight: float
    absent: list[int] = []
    rows: list[int] = []
    done: Done | None = None


class Refused(Message, frozen=True):
    why: str


class Ack(Message, frozen=True):
    epoch: int
    shard: int
    batch: int
    share: int


class Close(Message, frozen=True):
    """An order to form update ``version`` as ``factor`` times the sum of the local batches ``shares`` of ``batch``.

    If ``wait`` is true, servers reply with Joined and only apply the update after Apply.
    """

    epoch: int
    version: int
    batch: int
    shares: list[int]
    factor: float
    wait: bool = False


class Copy(Message, frozen=True):
    """A shard's aggregated gradient, forwarded along its chain.

    The payload is laid out like that of a Push. ``square`` is the gradient's squared norm.
    """

    epoch: int
    shard: int
    version: int
    batch: int
    square: float
    absent: list[int] = []
    rows: list[int] = []


class Joined(Message, frozen=True):
    """A confirmation that all replicas of the shard have the update."""

    epoch: int
    shard: int
    version: int
    square: float


class Apply(Message, frozen=True):
    """An order to apply the pending update. ``norm`` is the gradient norm over all shards."""

    epoch: int
    version: int
    norm: float


class Scored(Message, frozen=True):
    """The scores after an evaluation. Every server needs them for its scheduler, and in case it becomes coordinator."""

    epoch: int
    scores: Scores


class Collect(Message, frozen=True):
    """A request for the state of a shard after ``version`` updates."""

    epoch: int
    shard: int
    version: int


class State(Message, frozen=True):
    """The state of a shard, as the JSON ``tree``.

    The payload holds its tensors, concatenated in the order of ``tensors``, which lists (name, shape, dtype).
    """

    epoch: int
    shard: int
    version: int
    tree: bytes
    tensors: list[tuple[str, list[int], str]]


class Leave(Message, frozen=True):
    """A notice that the run has ended."""


class Busy(Message, frozen=True):
    """A notice that the coordinator starts or ends an evaluation or checkpoint, during which it sends no heartbeats."""

    epoch: int
    busy: bool


class Misses(Message, frozen=True):
    """A report to the coordinator that the sender cannot reach a server."""

    epoch: int
    member: int


class Propose(Message, frozen=True):
    """A request to lead ``epoch``. ``view`` is the sender's current view."""

    epoch: int
    view: View


class Grant(Message, frozen=True):
    """A vote, which promises to ignore earlier epochs. ``view`` is the voter's view, and servers also set ``told``."""

    epoch: int
    view: View
    told: ServerStatus | None = None


class Deny(Message, frozen=True):
    """A rejection. The sender has promised the epoch ``promised``, and its view has the epoch ``of``."""

    promised: int
    of: int


class Install(Message, frozen=True):
    """An order to adopt a view that a majority has granted.

    All replicas move to ``version`` and discard any later update. ``scores`` are the newest validation scores of any
    server. ``Decision`` describes the other fields.
    """

    view: View
    version: int
    norm: float
    fresh: list[tuple[int, int]]
    lowest: int
    closed: list[int]
    scores: Scores = Scores()


class Ready(Message, frozen=True):
    epoch: int


class Moved(Message, frozen=True):
    """A notice to workers that they must switch to ``view`` and repeat their current work."""

    view: View


Any = (
    Join
    | Welcome
    | Ask
    | Train
    | Evaluate
    | Finish
    | Pull
    | Values
    | Look
    | Rows
    | Push
    | Refused
    | Ack
    | Close
    | Copy
    | Joined
    | Apply
    | Scored
    | Collect
    | State
    | Leave
    | Busy
    | Misses
    | Propose
    | Grant
    | Deny
    | Install
    | Ready
    | Moved
)
_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(Any)


def encode(message: Any) -> bytes:
    return _encoder.encode(message)


@lru_cache(maxsize=1)  # each message is decoded twice: to place its payload, and after the payload has arrived
def decode(data: bytes) -> Any:
    """Decode a message. Raise CommError if it does not match the schema."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise CommError(f"a message does not match the schema: {error}") from error
