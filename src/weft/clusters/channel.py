"""The connection between the launcher and an agent: messages, remote calls and heartbeats."""

from __future__ import annotations

import contextlib
import itertools
import os
import select
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from io import FileIO
from typing import Any, Generic, TypeVar

from weft.clusters.message_pipe import Closed, Pipe
from weft.comm.tls import SecureSocket
from weft.errors import WeftError, from_wire, to_wire
from weft.machine.descriptors import nonblocking_pipe
from weft.machine.linux import unacknowledged_s

HEARTBEAT_S, MIN_SILENCE_S = 0.5, 5.0
CALL_S = 86_400.0  # a call may write a large checkpoint, and it fails much earlier if the connection is lost
# These keys are not identifiers, so that no field of a message can be mistaken for one.
CALL = "$call"
REPLY = "$reply"
T = TypeVar("T")
Handler = Callable[["Channel", str, dict[str, Any]], Any]


def silence_for(deadline_s: float) -> float:
    """Return the time without a heartbeat after which a host counts as lost."""
    return max(MIN_SILENCE_S, deadline_s / 12)


class Inbox(Generic[T]):
    """A queue between threads that ``wait_ready`` can wait for."""

    def __init__(self) -> None:
        self._items = deque[T]()
        read, write = nonblocking_pipe()
        self._reader = FileIO(read, "r")
        self._writer = FileIO(write, "w")
        self._lock = threading.Lock()
        self.fileno = self._reader.fileno

    def close(self) -> None:
        with self._lock:  # otherwise ``put`` could write to another file that has taken the descriptor's number
            self._writer.close()
            self._reader.close()

    def put(self, item: T) -> None:
        self._items.append(item)
        with self._lock, contextlib.suppress(ValueError, OSError):  # it is closed
            self._writer.write(b"!")  # a full pipe drops the byte, but is readable anyway

    def take(self) -> list[T]:
        self._reader.read(1 << 16)
        return [self._items.popleft() for _ in range(len(self._items))]


class StandardStreams:
    """This process's standard input and output, as a stream for a ``Pipe``. ``print`` then writes to stderr."""

    def __init__(self) -> None:
        self._input, self.output = os.dup(0), os.dup(1)
        os.dup2(2, 1)

    def fileno(self) -> int:
        return self._input

    def setblocking(self, flag: bool) -> None:
        os.set_blocking(self._input, flag)
        os.set_blocking(self.output, flag)

    def recv(self, most: int) -> bytes:
        return os.read(self._input, most)

    def sendmsg(self, views: Sequence[memoryview]) -> int:
        return os.writev(self.output, views)

    def close(self) -> None:
        os.close(self._input)
        os.close(self.output)


def answer(work: Callable[[], Any]) -> dict[str, Any]:
    """Run ``work`` for a remote caller, and return its result or error in the form that ``result_of`` takes."""
    try:
        return {"result": work()}
    except OSError as error:
        return {"os": [error.errno or 0, error.strerror or str(error)]}
    except Exception as error:
        return {"error": to_wire(error), "by_os": isinstance(error.__cause__, OSError)}


def result_of(reply: dict[str, Any]) -> Any:
    if "os" in reply:
        raise OSError(*reply["os"])
    if "error" in reply:
        raise from_wire(reply["error"]) from (OSError() if reply["by_os"] else None)
    return reply["result"]


class Channel:
    """A connection that one thread serves, so that sending never blocks and heartbeats never wait for other work.

    Args:
        inbox: Receives ``(channel, message)`` for each message, and ``(channel, None)`` once the connection is lost.
        handle: Answers a call from the other side. Each call has its own thread.

    Attributes:
        lost: Why the connection has ended, or "" while it is open.
        patience_s: The longer silence to accept over TCP while the other host's kernel acknowledges our heartbeats.
            It does so even while the other process cannot run a thread.
    """

    def __init__(self, pipe: Pipe, inbox: Inbox[Any], handle: Handler, silence_s: float = MIN_SILENCE_S) -> None:
        self.patience_s = 0.0
        self.pipe, self.inbox, self.handle, self.silence_s, self.lost = pipe, inbox, handle, silence_s, ""
        self._outbox = Inbox[bytes]()
        self._calls: dict[int, Future[dict[str, Any]]] = {}
        self._numbers = itertools.count()
        pipe.sock.setblocking(False)
        self._thread = threading.Thread(target=self._serve, name="channel", daemon=True)
        self._thread.start()

    def send(self, message: dict[str, Any]) -> None:
        """Queue a message. It is dropped if the connection is lost."""
        if not self.lost:
            self._outbox.put(self.pipe.encode(message))

    def call(self, op: str, **args: Any) -> Any:
        """Call the other side's handler, and return its result. Raise ConnectionError if the connection is lost."""
        number = next(self._numbers)
        reply = self._calls[number] = Future()
        try:
            if self.lost:
                raise ConnectionError(0, self.lost)
            self.send({CALL: number, "op": op, "args": args})
            return result_of(reply.result(CALL_S))
        finally:
            del self._calls[number]

    def wait_until_lost(self, timeout_s: float) -> None:
        self._thread.join(max(0.0, timeout_s))

    def close(self) -> None:
        self.lost = self.lost or "the connection was closed"
        self._outbox.put(b"")

    def _serve(self) -> None:
        try:
            self._exchange()
        except (Closed, OSError, KeyError, TypeError, WeftError) as error:  # including malformed messages
            self.lost = self.lost or (str(error) if isinstance(error, TimeoutError) else "the connection was closed")
        finally:
            self.pipe.close()
            self._outbox.close()
            for reply in list(self._calls.values()):
                if not reply.done():
                    reply.set_exception(ConnectionError(0, self.lost))
            self.inbox.put((self, None))

    def _exchange(self) -> None:
        sock, unsent, silent_s, beat_at = self.pipe.sock, deque[memoryview](), 0.0, 0.0
        while not self.lost:
            begun, poll = time.monotonic(), select.poll()
            wanted = {sock.fileno(): select.POLLIN, self._outbox.fileno(): select.POLLIN}
            if unsent and not (isinstance(sock, SecureSocket) and sock.awaits_read):
                output = getattr(sock, "output", sock.fileno())
                wanted[output] = wanted.get(output, 0) | select.POLLOUT
            for fd, events in wanted.items():
                poll.register(fd, events)
            poll.poll(0 if self.pipe.ready(0) else 1000 * HEARTBEAT_S)
            # Count at most one interval, because this process may have been suspended itself.
            silent_s += min(HEARTBEAT_S, time.monotonic() - begun)
            if self.pipe.ready(0):
                silent_s = 0.0
                for message in self.pipe.read():
                    self._receive(message)
            elif silent_s > self.silence_s and not self._is_only_busy(silent_s):
                waited_s = self.patience_s if silent_s >= self.patience_s > 0 else self.silence_s
                raise TimeoutError(f"no heartbeat for {waited_s:g} s")
            unsent += map(memoryview, filter(None, self._outbox.take()))
            if not unsent and begun >= beat_at:
                beat_at = begun + HEARTBEAT_S
                unsent.append(memoryview(self.pipe.encode({})))
            with contextlib.suppress(BlockingIOError):
                while unsent:
                    unsent[0] = unsent[0][sock.sendmsg([unsent[0]]) :]
                    if not unsent[0]:
                        unsent.popleft()

    def _is_only_busy(self, silent_s: float) -> bool:
        return silent_s < self.patience_s and unacknowledged_s(self.pipe.fileno()) < self.silence_s

    def _receive(self, message: dict[str, Any]) -> None:
        if CALL in message:
            op, args = message["op"], message["args"]

            def respond() -> None:
                self.send({REPLY: message[CALL], **answer(lambda: self.handle(self, op, args))})

            threading.Thread(target=respond, name="channel-call", daemon=True).start()
        elif REPLY in message:
            if (reply := self._calls.get(message[REPLY])) is not None:
                reply.set_result(message)
        elif message:
            self.inbox.put((self, message))
