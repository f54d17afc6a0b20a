"""Endpoints for processes on one host, which send headers over TCP and large payloads through shared memory.

For a payload allocated with ``memory``, the sender transmits only its location. This is called a loan. The send
completes when the receiver has finished reading and returns the loan. A loan to a lost peer stays open, because that
process may still be alive and reading.
"""

from __future__ import annotations

import itertools
import socket
import struct
import weakref
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from weft.comm.endpoint import Endpoint, Lost, Sending
from weft.comm.framing import MAX_PAYLOAD, FrameKind, Head
from weft.comm.shm.region import LINE, TAKEN, Region, align
from weft.comm.tcp import Address, TcpEndpoint
from weft.comm.tcp_connection import TcpConnection, is_from
from weft.errors import CommError

MIN_LOAN_BYTES = 64 << 10  # smaller payloads are faster to copy than to lend and return
# loan number, offset in the sender's heap, size, and 1 + the number of a loan returned with this frame (or 0)
_LOAN = struct.Struct("!QQQQ")
_NUMBER = struct.Struct("!Q")


class ShmEndpoint(TcpEndpoint):
    """An endpoint that passes large payloads through the shared ``region``, which must be created before forking.

    ``ranks`` maps each process ID to its rank in the region. Payloads for processes that are not in ``ranks`` are sent
    through sockets. The other arguments are those of ``TcpEndpoint``.
    """

    def __init__(
        self,
        member: int,
        listener: socket.socket,
        addresses: Mapping[int, Address],
        region: Region,
        ranks: Mapping[int, int],
        *args: Any,
        **options: Any,
    ) -> None:
        self._region = region
        self._ranks = dict(ranks)
        self._heap = np.frombuffer(region.memory, np.uint8, region.nbytes_per_rank, region.heap(ranks[member]))
        self._begin = self._heap.ctypes.data
        self._numbers = itertools.count()
        self._lent: dict[tuple[int, int], Sending] = {}  # open loans, keyed by peer and number
        self._kept_by: defaultdict[int, list[Sending]] = defaultdict(list)  # open loans of lost peers
        self._returns: deque[tuple[int, int, int]] = deque()  # (peer, incarnation, number) of loans to return
        self._borrowed: dict[TcpConnection, Head] = {}  # loans whose frames are still unclaimed
        super().__init__(member, listener, addresses, *args, **options)

    def memory(self, nbytes: int) -> memoryview:
        word = self._region.control(self._ranks[self.member]) // 8 + TAKEN
        begin = self._region.words[word]  # a respawned process must not overwrite its predecessor's loans
        if not nbytes or begin + nbytes > len(self._heap):
            return super().memory(nbytes)
        self._region.words[word] = begin + align(nbytes, LINE)
        return self._heap[begin : begin + nbytes].data

    def pace(self, bytes_per_s: float) -> None:
        Endpoint.pace(self, bytes_per_s)

    # Lending

    def _send(self, peer: int, head: Head, payload: Sequence[memoryview]) -> Sending:
        offset = (
            self._heap_offset(payload[0]) if payload and head.kind is FrameKind.DATA and peer in self._ranks else None
        )
        returned = self._returned_with(peer) if offset is not None else 0
        self._return_loans()
        if offset is None:
            return super()._send(peer, head, payload)
        nbytes = len(payload[0])
        number = next(self._numbers)
        sending = Sending(peer)
        meta = _LOAN.pack(number, offset, nbytes, returned) + head.meta
        rest = head.payload_bytes - nbytes
        super()._send(peer, head._replace(kind=FrameKind.LENT, meta=meta, payload_bytes=rest), payload[1:])
        if peer in self._connected:
            self._lent[peer, number] = sending
        return sending

    def _heap_offset(self, view: memoryview) -> int | None:
        """Return the offset of ``view`` in this process's heap, or None if the view cannot be lent."""
        if len(view) < MIN_LOAN_BYTES:
            return None
        offset = np.frombuffer(view, np.uint8).ctypes.data - self._begin
        return offset if 0 <= offset <= len(self._heap) - len(view) else None

    def _returned_with(self, peer: int) -> int:
        """Dequeue a finished loan from ``peer``, so that it can be returned along with the next outgoing frame.

        Returns:
            The loan's number plus 1, or 0 if the queue is empty or its first loan is from another peer.
        """
        if not self._returns or peer not in self._connected:
            return 0
        to, incarnation, number = self._returns[0]
        if (to, incarnation) != (peer, self._connected[peer].incarnation):
            return 0
        self._returns.popleft()
        return 1 + number

    def _return_loans(self) -> None:
        while self._returns:
            peer, incarnation, number = self._returns.popleft()
            if peer in self._connected and self._connected[peer].incarnation == incarnation:
                super()._send(peer, self._control(FrameKind.RETURN, _NUMBER.pack(number)), ())

    def _progress(self, timeout_s: float) -> None:
        self._return_loans()
        super()._progress(timeout_s)

    # Borrowing

    def _take_head(self, connection: TcpConnection, head: Head) -> bool:
        peer = connection.peer
        if peer is not None and is_from(head, connection):
            if head.kind is FrameKind.LENT and peer in self._ranks:
                return self._take_loan(peer, connection, head)
            if head.kind is FrameKind.RETURN and not head.payload_bytes and len(head.meta) == _NUMBER.size:
                self._on_loan_returned(peer, *_NUMBER.unpack(head.meta))
                connection.reader.place(())
                return True
        return super()._take_head(connection, head)

    def _on_loan_returned(self, peer: int, number: int) -> None:
        if (sending := self._lent.pop((peer, number), None)) is None:
            raise ConnectionResetError("it released a shared memory buffer that it did not hold")
        sending.done = True

    def _take_loan(self, peer: int, connection: TcpConnection, lent_head: Head) -> bool:
        head = self._borrowed.pop(connection, None) or self._borrow(peer, connection.incarnation, lent_head)
        receiving = self._receiving(peer, head)
        if receiving is None:
            self._borrowed[connection] = head
            return False
        connection.filling = receiving
        rest: list[memoryview] = []
        ends: list[int] = []
        lent = head.lent
        for index, view in enumerate(receiving.views):
            if lent is not None and view is lent:
                lent = None
                continue
            left = view
            if lent is not None:
                num_bytes = min(len(lent), len(view))
                np.copyto(np.frombuffer(view, np.uint8, num_bytes), np.frombuffer(lent, np.uint8, num_bytes))
                lent = lent[num_bytes:] if num_bytes < len(lent) else None
                left = view[num_bytes:]
            if len(left):
                rest.append(left)
                ends.append(index)
            elif receiving.filled is not None:
                receiving.filled(index)
        filled = receiving.filled
        connection.reader.place(rest, None if filled is None else lambda k: filled(ends[k]))
        return True

    def _borrow(self, peer: int, incarnation: int, lent_head: Head) -> Head:
        """Convert a LENT header to a DATA header that holds a view of the sender's shared memory.

        The loan is returned when the last reference to that view is dropped.
        """
        if len(lent_head.meta) < _LOAN.size:
            raise ConnectionResetError("it sent a shared memory message without the location of the data")
        number, offset, nbytes, returned = _LOAN.unpack_from(lent_head.meta)
        if not 0 < nbytes <= MAX_PAYLOAD or offset + nbytes > self._region.nbytes_per_rank:
            raise ConnectionResetError(
                f"it referred to bytes {offset} to {offset + nbytes} of its shared memory, which has "
                f"{self._region.nbytes_per_rank} bytes"
            )
        if returned:
            self._on_loan_returned(peer, returned - 1)
        place = self._region.heap(self._ranks[peer]) + offset
        array = np.frombuffer(self._region.memory, np.uint8, nbytes, place)
        weakref.finalize(array, self._returns.append, (peer, incarnation, number)).atexit = False
        return lent_head._replace(
            kind=FrameKind.DATA,
            meta=lent_head.meta[_LOAN.size :],
            payload_bytes=lent_head.payload_bytes + nbytes,
            lent=array.data,
        )

    def _drop(self, connection: TcpConnection, reason: str, left: bool = False, error: CommError | None = None) -> None:
        self._borrowed.pop(connection, None)
        super()._drop(connection, reason, left, error)

    def _on_peer_lost(self, lost: Lost) -> None:
        """Handle a lost peer without reusing the memory lent to it, because it may still be alive and reading."""
        self._kept_by[lost.peer] += [self._lent.pop(key) for key in list(self._lent) if key[0] == lost.peer]
        super()._on_peer_lost(lost)

    def _on_peer_joined(self, peer: int, incarnation: int) -> None:
        """Handle a new peer. If it replaces an exited process, release the memory that was lent to that process."""
        for sending in self._kept_by.pop(peer, ()):
            sending.done = True
        super()._on_peer_joined(peer, incarnation)

    def close(self, error: CommError | None = None) -> None:
        self._return_loans()
        super().close(error)
