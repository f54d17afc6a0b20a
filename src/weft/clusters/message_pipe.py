"""Length-prefixed msgpack messages over a stream socket between Weft's own processes.

A peer that sends invalid data, or a message larger than ``limit`` bytes, is treated as disconnected.
"""

from __future__ import annotations

import struct
from typing import Any

import msgspec

from weft.comm.tls import SecureSocket, Stream
from weft.machine.descriptors import wait_ready

_LENGTH = struct.Struct("<I")
LIMIT = 256 << 20  # only a pickled task can come close to this


class Closed(Exception):
    """The peer has disconnected."""


class Pipe:
    def __init__(self, sock: Stream, limit: int = LIMIT) -> None:
        self.sock = sock
        self.limit = limit
        self._buffer = bytearray()
        self._encode = msgspec.msgpack.Encoder(enc_hook=str).encode
        self._decode = msgspec.msgpack.Decoder().decode

    def fileno(self) -> int:
        return self.sock.fileno()

    def encode(self, message: Any) -> bytes:
        data = self._encode(message)
        return _LENGTH.pack(len(data)) + data

    def send(self, message: Any) -> None:
        try:
            self.sock.sendall(self.encode(message))
        except OSError as error:
            raise Closed from error

    def read(self) -> list[Any]:
        """Receive once from the socket, waiting for data if necessary, and return the messages completed so far."""
        try:
            data = self.sock.recv(1 << 20)
        except BlockingIOError:
            return []
        except OSError as error:
            raise Closed from error
        if not data:
            raise Closed
        self._buffer += data
        messages = []
        while len(self._buffer) >= 4:
            (length,) = _LENGTH.unpack_from(self._buffer)
            if length > self.limit:
                raise Closed(f"the peer sent a message of {length} bytes, but the limit is {self.limit}")
            if len(self._buffer) < 4 + length:
                break
            try:
                messages.append(self._decode(bytes(self._buffer[4 : 4 + length])))
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                raise Closed(f"it sent invalid data: {error}") from error
            del self._buffer[: 4 + length]
        return messages

    def ready(self, timeout_s: float) -> bool:
        if isinstance(self.sock, SecureSocket) and self.sock.pending():
            return True
        return bool(wait_ready([self.sock], timeout_s))

    def drain(self) -> list[Any]:
        """Return all messages that have arrived, without waiting and without raising at the end of the stream."""
        messages: list[Any] = []
        try:
            while self.ready(0):
                messages += self.read()
        except Closed:
            pass
        return messages

    def close(self) -> None:
        self.sock.close()
