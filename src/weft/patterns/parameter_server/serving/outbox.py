"""Messages that a server sends, and what they add up to."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from weft.comm.endpoint import Sending
from weft.patterns.context import Context, StepReport
from weft.patterns.parameter_server import messages as m


class Outbox:
    """Sends messages to other processes. Those to this server itself wait in ``to_self``."""

    def __init__(self, ctx: Context) -> None:
        assert ctx.elastic.endpoint is not None
        self.ctx, self.rank, self.endpoint = ctx, ctx.rank, ctx.elastic.endpoint
        self.to_self: deque[m.Any] = deque()
        self.before_sending: Callable[[], None] | None = None  # called ahead of each message
        self.seq = self.bytes_sent = self.messages = 0

    def send(self, peer: int, message: m.Any, payload: Sequence[Any] = ()) -> Sending | None:
        """Send it, unless the peer is gone: an event tells of that."""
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
        """Tell a worker, and the user, that a message was refused for what its payload holds."""
        self.ctx.tell("warning", text=f"{why}: refused")
        self.send(peer, m.Refused(why))

    def count_into(self, report: StepReport) -> None:
        """Move the counts of what was sent into the report of a step."""
        report.bytes_sent, self.bytes_sent = self.bytes_sent, 0
        report.messages, self.messages = self.messages, 0
