"""The messages between workers and servers.

A frame's metadata holds the message as msgpack with a fixed schema, and its payload holds tensors as raw bytes.

    Sender       Receiver      Messages                              Replies
    worker       coordinator   Join, Ask, TaskState                  Welcome, Moved, an order (such as TrainOrder)
    worker       server        Pull, PullRows, Push                  Values, RowValues, Ack, Rejection
    coordinator  server        Close, Apply, Collect, Scored, Leave  UpdateReplicated, State
    coordinator  server        WriteTables                           TablesWritten
    server       next replica  ForwardUpdate
    server       new replica   State
    candidate    all           Propose                               Grant, Deny
    candidate    server        Install                               ViewInstalled

Servers hold a pushed gradient until the coordinator closes its batch, which happens after the workers report that all
servers have their pushes. All servers therefore apply the same local batches, exactly once and in the same order, and
apply nothing from a rejected batch. Messages from another ``epoch`` are ignored (see membership.py).

With a single server, a Push also acts as the Ask, and the TrainOrder in reply carries the current values. Each local
batch then takes only one round trip.
"""

from __future__ import annotations

from functools import lru_cache

import msgspec

from weft.errors import CommError
from weft.patterns.parameter_server.membership import ServerStatus, View
from weft.resilience.checkpoint_folder import Part
from weft.resilience.scoreboard import Scores
from weft.task_support.logged_values import LoggedSums


class ProtocolMessage(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag_field="op", tag=str.lower
):
    pass


class Join(ProtocolMessage, frozen=True):
    """A worker's request to join. ``model`` lists the name, shape and dtype of each parameter and buffer."""

    model: list[tuple[str, list[int], str]]


class Welcome(ProtocolMessage, frozen=True):
    """The coordinator's reply to ``Join``. The payload holds the model's frozen parameters and constant buffers."""

    view: View


class Done(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A worker's report that all servers have received its gradient for a local batch.

    Attributes:
        batch: The index of the global batch.
        share: The index of the local batch.
        version: The oldest parameter version that the gradient was computed with.
        loss: The loss, summed over the local batch.
        weight: The number of examples in the local batch, as counted by the task.
        global_batch_size: The size of the global batch.
        has_parameters: Whether the worker still has the parameters of shard 0.
        logged: The sums of the values of ``Task.log``.
    """

    batch: int
    share: int
    version: int
    loss: float
    weight: float
    global_batch_size: int
    has_parameters: bool = True
    logged: LoggedSums = {}


class Ask(ProtocolMessage, frozen=True):
    """A worker's request for more work, which also reports the work that it has just finished.

    After training, ``done`` is set. After evaluating, ``part`` is set and the payload holds the float64 metric sums.
    """

    epoch: int
    done: Done | None = None
    part: int | None = None
    number: int = 0  # identifies the evaluation
    collected_bytes: int = 0  # of the values of weft.PerExample, which follow the sums


class TrainOrder(ProtocolMessage, frozen=True, tag="train"):
    """An order for a worker to compute the gradient of one local batch.

    Attributes:
        batch: The index of the global batch.
        share: The index of the local batch.
        version: The oldest parameter version that the worker may use.
        included_version: The version of shard 0 that comes with this order, or -1 if the worker must pull that shard.
            The payload holds the parameters, unless the worker already has this version.
    """

    epoch: int
    batch: int
    share: int
    version: int
    included_version: int = -1


class EvaluateOrder(ProtocolMessage, frozen=True, tag="evaluate"):
    epoch: int
    number: int
    part: int
    parts: int
    version: int


class StateOrder(ProtocolMessage, frozen=True):
    """An order for a worker to send its task's declared state after ``version`` updates."""

    epoch: int
    version: int


class TaskState(ProtocolMessage, frozen=True):
    """The reply to a ``StateOrder``. The payload holds the state."""

    epoch: int
    version: int
    nbytes: int


class FinishOrder(ProtocolMessage, frozen=True, tag="finish"):
    pass


class Pull(ProtocolMessage, frozen=True):
    """A worker's request for the parameters of a shard.

    Attributes:
        version: The oldest acceptable version. The server delays its reply until it has reached this version.
        cached_version: The version that the worker has, or -1. If it is still current, the reply has no payload.
        exact: Whether to send the actual parameters even if the ``ahead`` option extrapolates them.
    """

    epoch: int
    shard: int
    version: int
    cached_version: int = -1
    exact: bool = False


class Values(ProtocolMessage, frozen=True):
    epoch: int
    shard: int
    version: int


class PullRows(ProtocolMessage, frozen=True, tag="look"):
    """A request for rows of a shard's sparse ``table``, at ``version`` or later.

    The payload holds ``count`` row indices as int64.
    """

    epoch: int
    shard: int
    version: int
    table: int
    count: int


class RowValues(ProtocolMessage, frozen=True, tag="rows"):
    epoch: int
    shard: int
    table: int


class Push(ProtocolMessage, frozen=True):
    """A worker's gradients for one shard, from one local batch.

    The payload holds the dense gradients, followed by the int64 indices and the values of the sparse rows.

    Attributes:
        version: The parameter version that the gradients were computed with.
        absent: The indices of the parameter pieces that have no gradient.
        rows: The number of rows sent for each sparse table.
        done: The completion report, if there is only one server. The reply is then the next order instead of an Ack.
        example_share: The weight of the running buffers, if it is not ``weight``. See ``WorkerModel``.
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
    example_share: float | None = None


class Rejection(ProtocolMessage, frozen=True, tag="refused"):
    why: str


class Ack(ProtocolMessage, frozen=True):
    epoch: int
    shard: int
    batch: int
    share: int


class Close(ProtocolMessage, frozen=True):
    """An order for the servers to aggregate the gradients of a global batch into an update.

    Attributes:
        version: The parameter version that the update produces.
        shares: The local batches whose gradients are summed.
        factor: The factor that the sum is multiplied by.
        wait: Whether servers confirm with UpdateReplicated and wait for Apply, instead of applying it at once.
    """

    epoch: int
    version: int
    batch: int
    shares: list[int]
    factor: float
    wait: bool = False


class ForwardUpdate(ProtocolMessage, frozen=True, tag="copy"):
    """A shard's aggregated gradient, which a server forwards to the next replica of that shard.

    The payload has the same layout as in an uncompressed Push. ``squared_norm`` is the gradient's squared norm.
    """

    epoch: int
    shard: int
    version: int
    batch: int
    squared_norm: float
    absent: list[int] = []
    rows: list[int] = []


class UpdateReplicated(ProtocolMessage, frozen=True, tag="joined"):
    """A confirmation that all replicas of the shard have the update."""

    epoch: int
    shard: int
    version: int
    squared_norm: float


class Apply(ProtocolMessage, frozen=True):
    """An order to apply the pending update. ``norm`` is the gradient norm over all shards."""

    epoch: int
    version: int
    norm: float


class Scored(ProtocolMessage, frozen=True):
    """A broadcast of the latest validation scores to the other servers.

    A server needs them to step a metric-based scheduler, and in case it later becomes the coordinator.
    """

    epoch: int
    scores: Scores


class Collect(ProtocolMessage, frozen=True):
    """A request for the state of a shard after ``version`` updates."""

    epoch: int
    shard: int
    version: int


class State(ProtocolMessage, frozen=True):
    """A shard's parameters and optimizer state, sent for a checkpoint or to initialize a new replica.

    ``tree`` is the structure of the state, encoded as JSON. ``tensors`` lists the name, shape and dtype of each tensor,
    and the payload holds their data in the same order.
    """

    epoch: int
    shard: int
    version: int
    tree: bytes
    tensors: list[tuple[str, list[int], str]]


class WriteTables(ProtocolMessage, frozen=True):
    """An order for a server to add its rows of the sliced tables to the checkpoint or snapshot ``destination``."""

    epoch: int
    destination: str


class TablesWritten(ProtocolMessage, frozen=True):
    epoch: int
    files: list[Part]
    error: str = ""
    is_disk_error: bool = False


class Leave(ProtocolMessage, frozen=True):
    """A notice that the run has ended."""


class Busy(ProtocolMessage, frozen=True):
    """A notice that a server starts or finishes long work, such as a save, during which it sends no heartbeats."""

    epoch: int
    busy: bool


class Unreachable(ProtocolMessage, frozen=True, tag="misses"):
    """A report to the coordinator that the sender cannot reach a server."""

    epoch: int
    member: int


class Propose(ProtocolMessage, frozen=True):
    """A server's request for votes to become the coordinator of ``epoch``. ``view`` is that server's current view."""

    epoch: int
    view: View


class Grant(ProtocolMessage, frozen=True):
    """A vote for the sender of a Propose. The voter promises to ignore messages from epochs before ``epoch``.

    Attributes:
        view: The voter's current view.
        status: The voter's training progress if it is a server, or None if it is a worker.
    """

    epoch: int
    view: View
    status: ServerStatus | None = None


class Deny(ProtocolMessage, frozen=True):
    """A reply that rejects an election proposal, a new view, or a message from an outdated epoch.

    Attributes:
        promised: The highest epoch that the sender of this reply has voted for.
        view_epoch: The epoch of its current view.
    """

    promised: int
    view_epoch: int


class Install(ProtocolMessage, frozen=True):
    """An order from the winner of an election for a server to adopt the new view.

    All replicas move to ``version`` and discard any later update. ``scores`` are the newest validation scores of any
    server. See ``ElectionOutcome`` for the other fields.
    """

    view: View
    version: int
    norm: float
    fresh: list[tuple[int, int]]
    lowest: int
    closed: list[int]
    scores: Scores = Scores()


class ViewInstalled(ProtocolMessage, frozen=True, tag="ready"):
    epoch: int


class Moved(ProtocolMessage, frozen=True):
    """A notice to workers that they must switch to ``view`` and repeat their current work."""

    view: View


Order = TrainOrder | EvaluateOrder | StateOrder | FinishOrder
Any = (
    Join
    | Welcome
    | Ask
    | TrainOrder
    | EvaluateOrder
    | StateOrder
    | TaskState
    | FinishOrder
    | Pull
    | Values
    | PullRows
    | RowValues
    | Push
    | Rejection
    | Ack
    | Close
    | ForwardUpdate
    | UpdateReplicated
    | Apply
    | Scored
    | Collect
    | State
    | WriteTables
    | TablesWritten
    | Leave
    | Busy
    | Unreachable
    | Propose
    | Grant
    | Deny
    | Install
    | ViewInstalled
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
        raise CommError(f"Received a parameter server message that does not match the schema: {error}.") from error
