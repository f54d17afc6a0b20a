"""The ``Link`` interface, which provides collectives among a fixed group of ranks.

All ranks must call the same collectives in the same order, and they get bit-identical results. A call raises
``Mismatch`` if ranks disagree on the operation, shapes or dtypes, ``DeadlineExceeded`` if it takes longer than
``deadline_s``, and ``PeerLost`` if a rank is gone. Each error names the ranks at fault. Transports override the default
implementations where they can be faster.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeVar

import msgspec

from weft.errors import CommError, DeadlineExceeded, Incompatible, Mismatch
from weft.utils.name_lists import format_ranges

if TYPE_CHECKING:
    import torch
    from torch import Tensor

T = TypeVar("T")
Op = Literal["sum", "max"]
Sizes = Sequence[Sequence[int]]  # the length of each message, by sender and receiver
DEADLINE_S = 60.0
PIECE_BYTES = 8 << 20  # temporary memory allowed for a large exchange that is split into chunks
WORLD = "world"  # name of the group of all processes


def name_ranks(ranks: Sequence[int]) -> str:
    """Return a phrase such as "rank 2" or "ranks 1, 3"."""
    listed = format_ranges(ranks) if len(ranks) > 4 else ", ".join(map(str, ranks))
    return f"rank{'s' if len(ranks) > 1 else ''} {listed}"


def timeout_error(
    ranks: Sequence[int], deadline_s: float, doing: object, why: str = "stopped, stuck, or much slower than the others"
) -> DeadlineExceeded:
    """Return the error for a timeout while waiting for ``ranks``. ``doing`` describes the operation."""
    return DeadlineExceeded(
        f"Timed out after {deadline_s:g} s waiting for {name_ranks(ranks)} in {doing} ({why}). Check what it is "
        "doing, or use a longer deadline.",
        tuple(ranks),
    )


#: Completes an exchange, by receiving into the rows of a tensor or into a list of tensors.
FinishExchange = Callable[["Tensor | Sequence[Tensor]"], None]


def check_op(op: str) -> None:
    if op not in ("sum", "max"):
        raise ValueError(f"Unknown op {op!r}. Use one of: sum, max.")


def piece_slices(mine: Tensor, world: int) -> Iterator[slice]:
    """Yield slices that split the flat tensor ``mine`` into chunks.

    The chunks are small enough that all-gathering one of them needs at most ``PIECE_BYTES`` of memory.
    """
    chunk_numel = max(1, PIECE_BYTES // (world * mine.element_size()))
    for start in range(0, max(1, mine.numel()), chunk_numel):
        yield slice(start, start + chunk_numel)


def sizes_for(receiver: int, sizes: Sizes) -> list[int]:
    """Return the length of the message that each rank sends to ``receiver``."""
    return [row[receiver] for row in sizes]


@dataclass
class Traffic:
    """Cumulative communication statistics of this process."""

    bytes_sent: int = 0
    messages: int = 0
    busy_s: float = 0.0  # time in exchanges, excluding waiting
    wait_s: float = 0.0  # time waiting for other ranks
    on_wait: Callable[[float, float], None] | None = None  # called with the start and end of each wait
    #: Called with (number, description) when a call begins, and with (number, None) when it succeeds.
    on_call: Callable[[int, object | None], None] | None = None

    def sent(self, nbytes: int) -> None:
        """Record one message."""
        self.bytes_sent += nbytes
        self.messages += 1

    def waited(self, begin: float, end: float) -> None:
        """Record a wait for other ranks. The times come from ``time.monotonic`` or ``time.perf_counter``."""
        self.wait_s += end - begin
        if self.on_wait is not None:
            self.on_wait(begin, end)

    def call(self, number: int, what: object | None) -> None:
        """Notify the ``on_call`` callback that call ``number`` has started or ended.

        ``what`` is a description of the call when it starts, and None when it ends.
        """
        if self.on_call is not None:
            self.on_call(number, what)


class Posted(NamedTuple):
    """A message from ``Link.post``."""

    sender: int  # the sender's rank
    tag: str
    tensors: list[Tensor]


class GpuQueue(ABC):
    """Collectives on GPU tensors for which the host does not wait.

    The calls are not compared between ranks, so make an ordinary call on the link before ``join``. That call reports a
    rank that is missing or out of step.
    """

    @abstractmethod
    def check(self) -> None:
        """Complete a first all-reduce on the current GPU. Raise GpuSetupError if it fails on all ranks."""

    @abstractmethod
    def all_reduce(self, buffers: Sequence[Tensor], op: Op = "sum") -> None:
        """Start an all-reduce after the work that is on the current stream. Do not use the buffers until ``join``."""

    @abstractmethod
    def all_gather(self, tensor: Tensor) -> list[Tensor]:
        """Start an all-gather of equally long flat tensors, and return a list that holds them after ``join``."""

    @abstractmethod
    def all_to_all(self, rows: Tensor) -> Tensor:
        """Start ``Link.all_to_all``, and return a tensor that holds the result after ``join``."""

    @abstractmethod
    def join(self) -> None:
        """Make the current stream wait for the collectives."""

    @abstractmethod
    def wait(self, event: torch.Event) -> None:
        """Block until the GPU has reached ``event``. Raise CommError if a joined all-reduce does not finish."""

    @abstractmethod
    def close(self) -> None:
        """Release the handles of pending all-reduces."""


class Link(ABC):
    """One rank's connection to a group of ``world`` ranks. Use it from one thread at a time."""

    rank: int
    world: int
    deadline_s: float
    traffic: Traffic
    transport: str  # the value of --link
    purpose: str = ""  # in a sub-link, the enclosing operation, which must match across ranks and appears in errors
    queue: GpuQueue | None = None  # only with NCCL
    nccl_timeout: timedelta | None = None  # of torch's watchdog, for every NCCL group among these ranks

    @property
    def error(self) -> CommError | None:
        """The error that broke this link, if the transport records it."""
        return None

    # Buffers

    def allocate(self, numel: int, dtype: torch.dtype) -> Tensor:
        """Return a zeroed flat buffer in the memory that this transport reduces fastest.

        All ranks must make the same allocations in the same order.
        """
        import torch

        return torch.zeros(numel, dtype=dtype)

    def views(self, buffer: Tensor) -> list[Tensor]:
        """Return a view of each rank's copy of ``buffer``, for direct access through shared memory.

        ``buffer`` must come from ``allocate``. The views are in rank order, and the list is empty if the buffer is not
        in shared memory. A write is visible to other ranks after the next collective. The caller must prevent data
        races.
        """
        return []

    # Collectives

    @abstractmethod
    def all_reduce(self, buffers: Sequence[Tensor], op: Op = "sum") -> None:
        """Reduce each buffer over all ranks, in place. The buffers may have different shapes and dtypes."""

    @abstractmethod
    def all_gather(self, tensor: Tensor) -> list[Tensor]:
        """Return every rank's tensor, in rank order.

        The tensors may differ only in the size of dim 0, which may be 0.
        """

    def mix(self, buffers: Sequence[Tensor], takes: Mapping[int, float], gives: Collection[int]) -> None:
        """Replace each buffer with a weighted sum of the corresponding buffers of this rank and its neighbors.

        All ranks must call this together. Ranks that pass the same weights get bit-identical results.

        Args:
            buffers: Tensors to update in place.
            takes: Mapping from each rank in this rank's sum to its weight.
            gives: Ranks whose sums include this rank's buffers.
        """
        import torch

        for buffer in buffers:
            gathered = self.all_gather(buffer.detach().reshape(1, -1))
            total = torch.zeros_like(gathered[0])
            for rank in sorted(takes):
                total.add_(gathered[rank], alpha=takes[rank])
            buffer.detach().copy_(total.view(buffer.shape))

    def collect(self, tensor: Tensor, takes: Collection[int], gives: Collection[int]) -> dict[int, Tensor]:
        """Return the tensors of selected ranks, keyed by rank. All ranks must call this together.

        Args:
            tensor: This rank's tensor. It must have the same shape on all ranks.
            takes: Ranks whose tensors this rank receives.
            gives: Ranks that receive this rank's tensor.
        """
        gathered = self.all_gather(tensor.detach().reshape(1, -1))
        return {rank: gathered[rank].view(tensor.shape) for rank in sorted(takes)}

    @abstractmethod
    def broadcast(self, buffers: Sequence[Tensor], root: int = 0) -> None:
        """Overwrite every rank's buffers with those of ``root``."""

    def all_gather_into(self, whole: Tensor, mine: Tensor) -> None:
        """Gather every rank's tensor into a preallocated output. Both tensors must be contiguous.

        Args:
            whole: Output of shape (world, n), with one row per rank.
            mine: This rank's input of shape (n,). It may be a view of this rank's row of the output.
        """
        for part in piece_slices(mine, self.world):
            pieces = self.all_gather(mine[part][None])  # the added dim makes all_gather check the lengths
            for row, piece in zip(whole, pieces, strict=True):
                row[part].copy_(piece[0])

    def reduce_scatter(self, mine: Tensor, given: Tensor) -> None:
        """Sum a tensor over all ranks and give each rank one row of the sum. Both tensors must be contiguous.

        Args:
            mine: Output of shape (n,), which receives this rank's row.
            given: Input of shape (world, n). It is not modified.
        """
        for part in piece_slices(mine, self.world):
            total = given[:, part].clone()
            self.all_reduce([total])
            mine[part].copy_(total[self.rank])

    def all_to_all(self, rows: Tensor) -> Tensor:
        """Send row r of ``rows`` to rank r, and return a tensor whose row r came from rank r.

        ``rows`` must be contiguous, with the same shape (world, n) on all ranks. This default sends every row to every
        rank, so a transport should override it.
        """
        received = rows.new_empty(rows.shape)
        step = max(1, PIECE_BYTES // (self.world**2 * rows.element_size()))
        for start in range(0, max(1, rows.shape[1]), step):
            part = slice(start, start + step)
            for row, theirs in zip(received, self.all_gather(rows[:, part].contiguous()), strict=True):
                row[part] = theirs[self.rank]
        return received

    def all_to_all_uneven(self, flat: Tensor, sizes: Sizes) -> Tensor:
        """Send one part of ``flat`` to each rank, and return the parts for this rank, concatenated in rank order.

        This default pads all parts to the longest one, so a transport should override it.

        Args:
            flat: A contiguous tensor with one dimension, which has the parts in the order of their receivers.
            sizes: The same on all ranks. Rank s sends ``sizes[s][r]`` elements to rank r, which may be none.
        """
        import torch

        rows = flat.new_zeros(self.world, max(map(max, sizes)))
        for row, part in zip(rows, torch.split(flat.detach(), list(sizes[self.rank])), strict=True):
            row[: len(part)] = part
        received = zip(self.all_to_all(rows), sizes_for(self.rank, sizes), strict=True)
        return torch.cat([row[:size] for row, size in received])

    def start_exchange(self, name: str, rows: Sequence[Tensor]) -> FinishExchange:
        """Start to send ``rows[r]`` to each other rank r, and return a function that completes the exchange.

        That function receives the row of each other rank r into row r of its argument. Several exchanges may be in
        flight. Complete them in order, and before any other call.

        Args:
            name: The collective that this exchange implements.
            rows: Contiguous CPU tensors, all of one shape.
        """
        raise Incompatible(f"The {self.transport!r} transport runs only one collective at a time. Use --link tcp.")

    def all_reduce_in_stages(self, flat: Tensor) -> Iterator[None]:
        """Sum a flat CPU tensor over all ranks, and yield whenever it would otherwise wait for the network.

        Several of these can run in turns, which hides their latency. All ranks must advance them in the same order,
        from the newest to the oldest, and finish them before any other call.
        """
        self.all_reduce([flat])
        yield from ()

    # Point-to-point messages

    def send(self, tensor: Tensor) -> None:
        """Send a flat uint8 tensor to the other rank of a two-rank link. Block until the tensor may be reused."""
        self._check_two()
        if self.all_gather(tensor)[1 - self.rank].numel():
            raise Mismatch(
                "Both ranks called send() at the same time. One rank must call receive() while the other sends.", (0, 1)
            )

    def receive(self) -> Tensor:
        """Receive a flat uint8 tensor of any length from the other rank of a two-rank link."""
        import torch

        self._check_two()
        return self.all_gather(torch.empty(0, dtype=torch.uint8))[1 - self.rank]

    def post(self, rank: int, tag: str, tensors: Sequence[Tensor] = ()) -> None:
        """Send a message to one rank without waiting.

        Do not modify the tensors afterward. The receiver must ``fetch`` the message before the next collective.
        """
        raise Incompatible(
            f"The {self.transport!r} transport supports only collectives, so it cannot send point-to-point messages "
            "with post()."
        )

    def fetch(self, like: Sequence[Tensor], wait_s: float = 0.0) -> list[Posted]:
        """Return the messages that other ranks sent with ``post``, in the order in which each rank sent them.

        Args:
            like: Tensors with the shapes and dtypes to expect. A message may also contain no tensors.
            wait_s: How long to wait at most if no message has arrived.
        """
        raise Incompatible(
            f"The {self.transport!r} transport supports only collectives, so it cannot receive point-to-point "
            "messages with fetch()."
        )

    # Helpers for transports

    def _check_root(self, root: int) -> None:
        if not 0 <= root < self.world:
            raise ValueError(f"root={root} is invalid. Use a rank from 0 to {self.world - 1}.")

    def _check_two(self) -> None:
        if self.world != 2:
            raise CommError(f"send() and receive() require a link of two ranks, but this link has {self.world}.")

    # Synchronization and control

    def all_reduce_on_stream(self, buffers: Sequence[Tensor], op: Op = "sum") -> None:
        """All-reduce ``buffers``. With NCCL, the host waits only for those in its own memory."""
        if self.queue is None:
            self.all_reduce(buffers, op)
            return
        self.queue.all_reduce([buffer for buffer in buffers if not buffer.is_cpu], op)
        on_host = [buffer for buffer in buffers if buffer.is_cpu]
        if on_host:
            self.all_reduce(on_host, op)
        self.queue.join()

    def check_nccl(self) -> None:
        """Raise GpuSetupError if the link uses NCCL, and that cannot start on any rank. All ranks must call this."""
        if self.queue is not None:
            self.queue.check()

    def wait_for_gpu(self, event: torch.Event) -> None:
        """Block until the GPU has reached ``event``, with a timeout for any all-reduce of ``queue`` before it."""
        if self.queue is None:
            event.synchronize()
        else:
            self.queue.wait(event)

    def barrier(self) -> None:
        import torch

        self.all_reduce([torch.zeros(1)])

    @abstractmethod
    def all_reduce_bytes(self, nbytes: int) -> int:
        """Return the number of bytes that an all-reduce of ``nbytes`` adds to this rank's ``traffic.bytes_sent``."""

    def new_store(self) -> Any:
        """Return an empty torch store that all ranks share. All ranks must call this together."""
        raise Incompatible(f"The {self.transport!r} transport has no torch store. Use --link nccl.")

    def pace(self, bytes_per_s: float) -> None:
        """Limit the sending rate to each peer, to simulate a slower network."""
        raise Incompatible(
            f"Cannot limit the bandwidth of the {self.transport!r} transport, because Weft can throttle only its own "
            "TCP sockets. Use --link tcp."
        )

    def interrupt(self, error: CommError) -> None:
        """Make a blocked call raise ``error`` within half a second and close the link. Call from another thread."""

    def fail(self, error: CommError) -> None:
        """Close the link and report ``error`` to the other ranks, so that they raise it too."""
        self.close()

    def close(self) -> None:
        """Release sockets and memory. Safe to call twice."""


class RoutingLink(Link):
    """A link that can send a different tensor to each rank."""

    @abstractmethod
    def route(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], longest: Tensor) -> None:
        """Send contiguous CPU tensors to other ranks, and receive theirs in place. All ranks must call this together.

        Args:
            sends: Tensors by receiver.
            receives: Outputs by sender.
            longest: A tensor with the same shape on all ranks. It has the messages' dtype, and none is larger.
        """

    def all_to_all(self, rows: Tensor) -> Tensor:
        given = rows.detach().cpu()
        received = given.new_empty(given.shape)
        received[self.rank] = given[self.rank]
        peers = [rank for rank in range(self.world) if rank != self.rank]
        if peers:
            self.route({rank: given[rank] for rank in peers}, {rank: received[rank] for rank in peers}, given[0])
        return received.to(rows.device)

    def all_to_all_uneven(self, flat: Tensor, sizes: Sizes) -> Tensor:
        import torch

        lengths = sizes_for(self.rank, sizes)
        received = flat.new_empty(sum(lengths), device="cpu")
        sends = dict(enumerate(torch.split(flat.detach().cpu(), list(sizes[self.rank]))))
        receives = dict(enumerate(torch.split(received, lengths)))
        receives.pop(self.rank).copy_(sends.pop(self.rank))
        if sends:
            self.route(sends, receives, longest=received.new_empty(()).expand(max(map(max, sizes))))
        return received.to(flat.device)


class WrappedLink(Link):
    """The base class of link wrappers. Every call that transfers tensors, except ``fetch``, goes through one hook."""

    def __init__(self, link: Link) -> None:
        self.rank = link.rank
        self.world = link.world
        self.deadline_s = link.deadline_s
        self.traffic = link.traffic
        self.transport = link.transport
        self.queue = link.queue
        self.nccl_timeout = link.nccl_timeout
        self._link = link

    @abstractmethod
    def _intercept(self, name: str, call: Callable[..., T], *inputs: Tensor, output: Tensor | None = None) -> T | None:
        """Run an operation by returning ``call(*inputs)``, or skip it by returning None.

        Args:
            name: Name of the operation. A "receive" cannot be skipped.
            call: Runs the operation on the wrapped link.
            inputs: Tensors that this rank contributes.
            output: Preallocated tensor for the result, if it is separate from the inputs.
        """

    def all_reduce(self, buffers: Sequence[Tensor], op: Op = "sum") -> None:
        self._intercept("all_reduce", lambda *inputs: self._link.all_reduce(inputs, op), *buffers)

    def all_reduce_in_stages(self, flat: Tensor) -> Iterator[None]:
        stages = self._link.all_reduce_in_stages(flat)
        while self._intercept("all_reduce", lambda _: next(stages, "done") is None, flat):
            yield

    def broadcast(self, buffers: Sequence[Tensor], root: int = 0) -> None:
        self._intercept("broadcast", lambda *inputs: self._link.broadcast(inputs, root), *buffers)

    def mix(self, buffers: Sequence[Tensor], takes: Mapping[int, float], gives: Collection[int]) -> None:
        self._intercept("mix", lambda *inputs: self._link.mix(inputs, takes, gives), *buffers)

    def collect(self, tensor: Tensor, takes: Collection[int], gives: Collection[int]) -> dict[int, Tensor]:
        collected = self._intercept("collect", lambda own: self._link.collect(own, takes, gives), tensor)
        return collected or dict.fromkeys(takes, tensor.detach().clone())

    def all_gather(self, tensor: Tensor) -> list[Tensor]:
        gathered = self._intercept("all_gather", self._link.all_gather, tensor)
        return gathered or [tensor.detach().clone()] * self.world

    def all_gather_into(self, whole: Tensor, mine: Tensor) -> None:
        self._intercept("all_gather", partial(self._link.all_gather_into, whole), mine, output=whole)

    def reduce_scatter(self, mine: Tensor, given: Tensor) -> None:
        self._intercept("reduce_scatter", partial(self._link.reduce_scatter, mine), given, output=mine)

    def all_to_all(self, rows: Tensor) -> Tensor:
        received = self._intercept("all_to_all", self._link.all_to_all, rows)
        return rows.new_zeros(rows.shape) if received is None else received

    def all_to_all_uneven(self, flat: Tensor, sizes: Sizes) -> Tensor:
        received = self._intercept("all_to_all", partial(self._link.all_to_all_uneven, sizes=sizes), flat)
        return flat.new_zeros(sum(sizes_for(self.rank, sizes))) if received is None else received

    def start_exchange(self, name: str, rows: Sequence[Tensor]) -> FinishExchange:
        finish = self._link.start_exchange(name, rows)
        return lambda received: self._intercept(name, partial(finish, received))

    def barrier(self) -> None:
        self._intercept("barrier", self._link.barrier)

    def send(self, tensor: Tensor) -> None:
        self._intercept("send", self._link.send, tensor)

    def receive(self) -> Tensor:
        message = self._intercept("receive", self._link.receive)
        assert message is not None
        return message

    def post(self, rank: int, tag: str, tensors: Sequence[Tensor] = ()) -> None:
        self._intercept("post", lambda *inputs: self._link.post(rank, tag, inputs), *tensors)

    # Delegated without the hook

    def allocate(self, numel: int, dtype: torch.dtype) -> Tensor:
        return self._link.allocate(numel, dtype)

    def views(self, buffer: Tensor) -> list[Tensor]:
        return self._link.views(buffer)

    def fetch(self, like: Sequence[Tensor], wait_s: float = 0.0) -> list[Posted]:
        return self._link.fetch(like, wait_s)

    @property
    def error(self) -> CommError | None:
        return self._link.error

    def all_reduce_bytes(self, nbytes: int) -> int:
        return self._link.all_reduce_bytes(nbytes)

    def new_store(self) -> Any:
        return self._link.new_store()

    def pace(self, bytes_per_s: float) -> None:
        self._link.pace(bytes_per_s)

    def interrupt(self, error: CommError) -> None:
        self._link.interrupt(error)

    def fail(self, error: CommError) -> None:
        self._link.fail(error)

    def close(self) -> None:
        self._link.close()


def all_gather_object(link: Link, value: Any) -> list[Any]:
    """Return every rank's JSON-serializable ``value``, in rank order."""
    import torch

    encoded = torch.frombuffer(bytearray(msgspec.json.encode(value)), dtype=torch.uint8)
    return [msgspec.json.decode(t.cpu().numpy().tobytes()) for t in link.all_gather(encoded)]


class SoloLink(Link):
    """A link with a single rank, on which collectives need no communication."""

    def __init__(self) -> None:
        self.rank = 0
        self.world = 1
        self.deadline_s = DEADLINE_S
        self.traffic = Traffic()
        self.transport = "none"

    def all_reduce(self, buffers: Sequence[Tensor], op: Op = "sum") -> None:
        pass

    def all_gather(self, tensor: Tensor) -> list[Tensor]:
        return [tensor.detach().clone()]

    def broadcast(self, buffers: Sequence[Tensor], root: int = 0) -> None:
        pass

    def all_reduce_bytes(self, nbytes: int) -> int:
        return 0


@contextmanager
def uncounted(*links: Link) -> Iterator[None]:
    """Leave what a check sends out of the pattern's traffic."""
    counted = [(link.traffic, link.traffic.bytes_sent, link.traffic.messages) for link in links]
    try:
        yield
    finally:
        for traffic, bytes_sent, messages in counted:
            traffic.bytes_sent = bytes_sent
            traffic.messages = messages
