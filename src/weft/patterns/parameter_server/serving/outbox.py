"""A server's outgoing messages and traffic counters."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from weft.comm.endpoint import Sending
from weft.engine.context import Context, StepReport
from weft.patterns.parameter_server import messages as m
from weft.utils.manual_pages import with_page


class Outbox:
    """A sender of messages to other processes. Messages to this server itself are queued in ``to_self``."""

    def __init__(self, ctx: Context) -> None:
        assert ctx.elastic.endpoint is not None
        self.ctx = ctx
        self.rank = ctx.rank
        self.endpoint = ctx.elastic.endpoint
        self.to_self: deque[m.Any] = deque()
        self.before_sending: Callable[[], None] | None = None  # called before each message
        self.seq = self.bytes_sent = self.messages = 0

    def send(self, peer: int, message: m.Any, payload: Sequence[Any] = ()) -> Sending | None:
        """Send a message to ``peer``. If the peer is disconnected, drop the message and return None.

        The disconnection is reported separately, by a ``Lost`` event.
        """
        if self.before_sending is not None:
            self.before_sending()
        if peer == self.rank:
            self.to_self.append(message)
            return None
        if peer not in self.endpoint.peers:
            return None
        self.seq += 1
        meta = m.encode(message)
        sending = self.endpoint.isend(peer, self.seq, meta, payload)
        self.bytes_sent += len(meta) + sum(len(each) for each in payload)
        self.messages += 1
        return sending

    def refuse(self, peer: int, why: str) -> None:
        """Tell a worker that its message was rejected for the reason ``why``, and emit a warning."""
        self.ctx.emit("warning", text=with_page(f"Rejected a message: {why}.", "parameter_server"))
        self.send(peer, m.Rejection(why))

    def count_into(self, report: StepReport) -> None:
        """Move the traffic counters into a step's report, and reset them."""
        report.bytes_sent = self.bytes_sent
        self.bytes_sent = 0
        report.messages = self.messages
        self.messages = 0
