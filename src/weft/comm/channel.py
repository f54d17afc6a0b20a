"""One-way asynchronous message channels between two processes.

A thread at each end transfers messages in order over a dedicated two-rank link. A message is a list of tensors with a
tag that identifies it. The receiver announces how many messages to receive with ``expect``, and retrieves each by its
tag with ``take``.

The link itself has practically no timeout, because a message may arrive only at the end of a long step. Instead,
``take`` and ``flush`` time out after ``deadline_s`` without progress. A message counts as sent once it has been handed
to the transport.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch.distributed._functional_collectives import AsyncCollectiveTensor

from weft.comm.collectives import byte_view
from weft.comm.grace_period import GRACE, TICK_S
from weft.comm.link import Link, timeout_error
from weft.comm.trace_spans import SECOND_THREAD
from weft.errors import CommError
from weft.utils.arithmetic import ceil_div
from weft.utils.dtype_names import dtype_name

ALIGN = 64
MAX_QUEUED = 1024  # maximum number of unsent messages
POLL_S = 1e-4  # interval between checks of a transfer on the GPU
JOIN_S = 1.0  # timeout for threads to exit; a blocked call is interrupted within half a second

Tag = Hashable
Message = Sequence[torch.Tensor]


class TensorChannel:
    """One end of a one-way channel to ``peer``. It is the sending end if ``sends`` is True.

    An error in the background thread is raised by the next call that sends or waits.
    """

    def __init__(self, link: Link, sends: bool, peer: int, deadline_s: float) -> None:
        self.link = link
        self.sends = sends
        self.peer = peer
        self.deadline_s = deadline_s
        self.waited_s = 0.0  # time that the owner spent in ``take`` and ``flush``
        self._queue: queue.Queue[tuple[Tag, Message] | int | None] = queue.Queue(MAX_QUEUED)
        self._arrived: dict[Tag, Message] = {}
        self._change = threading.Condition()
        self._pending = 0  # messages queued or announced, but not yet transferred
        self._error: BaseException | None = None
        self._why: CommError | None = None
        self.on_error: Callable[[BaseException], None] | None = None  # called in the thread when it fails
        self._thread: threading.Thread | None = None

    def send(self, tag: Tag, message: Message) -> None:
        """Queue a message. Do not modify its tensors until after ``flush``."""
        self._begin((tag, message), 1)

    def expect(self, number: int) -> None:
        """Make the background thread receive ``number`` more messages, which ``take`` can then return."""
        self._begin(number, number)

    def post(self, tag: Tag) -> None:
        """Start receiving the message with ``tag``. This is a no-op unless the channel uses NCCL."""

    def take(self, tag: Tag) -> Message:
        """Wait for the message with ``tag`` and return it. Call ``expect`` first."""
        message: Message = self._wait(lambda: self._arrived.pop(tag, None), f"the transfer of message {tag}")
        return message

    def flush(self) -> None:
        """Wait until all queued messages have been sent."""
        self._wait(lambda: True if not self._pending else None, "the delivery of queued messages")

    def fail(self, error: BaseException) -> None:
        """Make current and future waits on this channel raise ``error``."""
        with self._change:
            self._error = self._error or error
            self._change.notify_all()

    def stop(self, why: CommError) -> None:
        """Stop the channel and drop all pending messages.

        A peer that is waiting for a message raises the error ``why``.
        """
        self.fail(CommError("This channel is closed."))
        self._why = why if self._pending else None
        self.link.interrupt(why)

    def join(self, until: float) -> None:
        """Wait for the background thread to exit, at most until the ``time.monotonic`` timestamp ``until``."""
        if self._thread is not None:
            with contextlib.suppress(queue.Full):
                self._queue.put(None, timeout=max(0.0, until - time.monotonic()))
            self._thread.join(max(0.0, until - time.monotonic()))
            if self._why is not None and not self._thread.is_alive():
                self.link.fail(self._why)

    def _begin(self, work: Any, number: int) -> None:
        self._check()
        with self._change:
            self._pending += number
        if self._thread is None:
            self._thread = threading.Thread(target=self._transfer_loop, name=SECOND_THREAD, daemon=True)
            self._thread.start()
        try:
            self._queue.put(work, timeout=self.deadline_s)
        except queue.Full:
            raise timeout_error([self.peer], self.deadline_s, "the delivery of queued messages") from None

    def _wait(self, ready: Any, what: str) -> Any:
        begin = progress_at = time.monotonic()  # ``progress_at`` is the time of the last progress
        with self._change:
            pending = self._pending
            while (result := ready()) is None:
                self._check()
                if self._pending != pending:
                    pending = self._pending
                    progress_at = time.monotonic()
                left = self.deadline_s - (time.monotonic() - progress_at)
                if left <= 0 and GRACE.is_over:
                    raise timeout_error([self.peer], self.deadline_s, what)
                self._change.wait(max(left, TICK_S))
        self._check()
        self.waited_s += time.monotonic() - begin
        return result

    def _check(self) -> None:
        if self._error is not None:
            raise self._error

    def _transfer_loop(self) -> None:
        while (work := self._queue.get()) is not None:
            for _ in range(work if isinstance(work, int) else 1):
                self._transfer(work)

    def _transfer(self, work: tuple[Tag, Message] | int) -> None:
        if self._error is not None:
            return
        try:
            arrived = self._exchange(work)
        except BaseException as error:  # re-raised in the owner's thread
            arrived = None
            self._error = error
        with self._change:
            self._pending -= 1
            if arrived is not None:
                self._arrived[arrived[0]] = arrived[1]
            self._change.notify_all()
        if self._error is not None and self.on_error is not None:
            self.on_error(self._error)

    def _exchange(self, work: tuple[Tag, Message] | int) -> tuple[Tag, Message] | None:
        if isinstance(work, int):
            return unpack_message(self.link.receive())
        self.link.send(pack_message(*work))
        return None


class NcclChannel(TensorChannel):
    """A channel that sends GPU tensors with torch's point-to-point operations on the default process group.

    The link carries only their dtypes and shapes, which the receiver needs first, and any CPU tensors. The background
    thread never touches the GPU. NCCL matches messages by their order and may block a send until it is received, so all
    ranks must call ``send`` and ``post`` in one global order, across all of their channels.
    """

    def __init__(self, link: Link, sends: bool, peer: int, deadline_s: float) -> None:
        super().__init__(link, sends, peer, deadline_s)
        self._posted: dict[Tag, tuple[Message, list[Any]]] = {}
        self._in_flight: deque[tuple[Tag, Message, list[Any]]] = deque()  # keeps tensors alive until their Works end
        self._sent = 0  # bytes since the last flush

    def send(self, tag: Tag, message: Message) -> None:
        head = bytearray(msgspec.msgpack.encode([None if t.is_cpu else kinds_of([t])[0] for t in message]))
        super().send(tag, [torch.frombuffer(head, dtype=torch.uint8), *(t for t in message if t.is_cpu)])
        # The output of a tensor-parallel layer may be a wrapper whose all-reduce is still running.
        ready = [t.wait() if isinstance(t, AsyncCollectiveTensor) else t for t in message if not t.is_cpu]
        self._start(dist.isend, tag, [t.detach().contiguous() for t in ready])
        self._sent += sum(t.nbytes for t in ready)

    def post(self, tag: Tag) -> None:
        head, *on_host = super().take(tag)
        message = [
            torch.empty(kind[1], dtype=getattr(torch, kind[0]), device="cuda") if kind else on_host.pop(0)
            for kind in msgspec.msgpack.decode(head.numpy().tobytes())
        ]
        self._posted[tag] = message, self._start(dist.irecv, tag, [t for t in message if not t.is_cpu])

    def take(self, tag: Tag) -> Message:
        """Return the message with ``tag``. Call ``post`` first. Only the current stream waits for the transfer."""
        message, works = self._posted.pop(tag)
        for work in works:
            work.wait()
        return message

    def flush(self) -> None:
        """Wait for all transfers on the host, because a stream that waits for a stuck peer has no timeout."""
        super().flush()
        self.link.traffic.bytes_sent += self._sent  # only now, because the background thread also writes to it
        self._sent = 0
        begin = progress_at = time.monotonic()
        while self._in_flight:
            self._check()
            if self._release():
                progress_at = time.monotonic()
            elif time.monotonic() - progress_at > self.deadline_s and GRACE.is_over:
                raise timeout_error([self.peer], self.deadline_s, f"the transfer of message {self._in_flight[0][0]}")
            else:
                time.sleep(POLL_S)
        self.waited_s += time.monotonic() - begin

    def _start(self, transfer: Callable[..., Any], tag: Tag, message: Message) -> list[Any]:
        while self._release():
            pass
        works = [transfer(byte_view(t), self.peer) for t in message if t.numel()]
        self._in_flight.append((tag, message, works))
        return works

    def _release(self) -> bool:
        """Remove the oldest transfer if it has completed. Return True if one was removed."""
        if not self._in_flight or not all(work.is_completed() for work in self._in_flight[0][2]):
            return False
        for work in self._in_flight.popleft()[2]:
            work.wait()  # raises the error, if there is one
        return True


def fail_together(channels: Sequence[TensorChannel]) -> None:
    """Make an error on any of ``channels`` fail them all.

    The caller waits on one channel at a time, and would otherwise not notice an error on another until later.
    """

    def fail_all(error: BaseException) -> None:
        for channel in channels:
            channel.fail(error)

    for channel in channels:
        channel.on_error = fail_all


def close_all(channels: Sequence[TensorChannel], why: CommError) -> None:
    """Stop the channels and wait at most ``JOIN_S`` for their threads. Waiting peers raise the error ``why``."""
    for channel in channels:
        channel.stop(why)
    until = time.monotonic() + JOIN_S
    for channel in channels:
        channel.join(until)


def kinds_of(message: Message) -> list[tuple[str, list[int]]]:
    return [(dtype_name(t.dtype), list(t.shape)) for t in message]


def pack_message(tag: Tag, message: Message) -> torch.Tensor:
    """Serialize a message into one uint8 tensor.

    The result holds the header's length, a header with the tag, dtypes and shapes, and then the data of each tensor.
    Each part starts at a multiple of ``ALIGN`` bytes.
    """
    head = msgspec.msgpack.encode((tag, kinds_of(message)))
    pieces = [torch.tensor([len(head)]).view(torch.uint8), torch.frombuffer(bytearray(head), dtype=torch.uint8)]
    pieces += [byte_view(t.detach().contiguous()) for t in message]
    sizes = [aligned(len(piece)) for piece in pieces]
    flat = torch.empty(sum(sizes), dtype=torch.uint8)
    for piece, place in zip(pieces, flat.split(sizes), strict=True):
        place[: len(piece)] = piece
    return flat


def unpack_message(flat: torch.Tensor) -> tuple[Tag, Message]:
    """Deserialize the output of ``pack_message``. The tensors are views of ``flat``."""
    length = int(flat[:8].view(torch.int64).item())
    at = aligned(8)
    tag, kinds = msgspec.msgpack.decode(flat[at : at + length].numpy().tobytes())
    at = aligned(at + length)
    message = []
    for name, shape in kinds:
        dtype = getattr(torch, name)
        nbytes = dtype.itemsize * torch.Size(shape).numel()
        message.append(flat[at : at + nbytes].view(dtype).view(shape))
        at = aligned(at + nbytes)
    return tuple(tag) if isinstance(tag, list) else tag, message


def aligned(at: int) -> int:
    return ceil_div(at, ALIGN) * ALIGN
