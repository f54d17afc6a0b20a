"""A worker's connection to the servers, with message orders that are rare in real runs."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from weft import ParameterServer
from weft.comm.endpoint import Arrival, Joined
from weft.comm.framing import FrameKind, Head
from weft.engine.context import ElasticContext
from weft.errors import DeadlineExceeded
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.membership import View
from weft.patterns.parameter_server.server_connection import RunEnded, ServerConnection, ViewChanged
from weft.patterns.parameter_server.sharding import Piece
from weft.patterns.parameter_server.tensor_layout import ShardLayout
from weft.patterns.parameter_server.worker import ParameterTransfer


class Scripted:
    """An endpoint that receives the given events and then times out repeatedly."""

    deadline_s, silent = 0.0, frozenset[int]()

    def __init__(self, events: list[Any]) -> None:
        self.events, self.patience = deque(events), dict[int, float]()
        self.peers: tuple[int, ...] = (0, 1, 2)
        self.quiet = 0

    def recv_any(self, *_: Any) -> Any:
        if self.events:
            return self.events.popleft()
        self.quiet += 1
        raise DeadlineExceeded("nothing") if self.quiet < 5 else StopIteration


def connection_of(endpoint: Scripted, joins: bool) -> ServerConnection:
    config = SimpleNamespace(seed=0)
    ctx: Any = SimpleNamespace(
        pattern=ParameterServer(servers=2, replicas=2),
        world=1,
        rank=0,
        elastic=ElasticContext(endpoint=endpoint, is_joiner=joins),
    )
    ctx.facts, ctx.total_steps, ctx.config, ctx.stop_requested = (
        SimpleNamespace(sparse=(), params=[]),
        10,
        config,
        lambda: False,
    )
    layout: Any = SimpleNamespace(nbytes=8, tables=[])
    return ServerConnection(ctx, [layout, layout])


def test_joining_after_all_servers_exited_raises_run_ended() -> None:
    endpoint = Scripted([])
    endpoint.peers = (0,)
    with pytest.raises(RunEnded):
        connection_of(endpoint, joins=True).join([], 0)


def test_a_server_that_connects_after_the_view_that_adds_it_is_not_lost() -> None:
    """Both messages wait in the worker's sockets while it computes, and the kernel reports them in any order."""
    moved = m.Moved(View(1, 1, [[1, 2], [1, 2]], [[0, 1], [0, 1]]))
    endpoint = Scripted([Arrival(1, Head(FrameKind.DATA, 1, 0, 0, m.encode(moved), 0), ()), Joined(2, 1)])
    connection = connection_of(endpoint, joins=False)
    with pytest.raises(ViewChanged):
        connection.receive_message()
    with pytest.raises(StopIteration):
        connection.receive_message()
    assert connection.view.epoch == 1
    assert connection.gone_since is None


def test_release_keeps_copied_parameters_that_replaced_borrowed_ones() -> None:
    """A server without memory left to lend sends a copy.

    A worker that then computes two local batches reads it only once.
    """
    p = nn.Parameter(torch.zeros(2))
    layout = ShardLayout([Piece("p", 0, 2)], {"p": torch.float32}, [])
    connection: Any = SimpleNamespace(layouts=[layout], lent=set[int](), pop_values=lambda shard: came)
    transfer = ParameterTransfer(SimpleNamespace(sparse=(), params={"p": p}, running={}), connection, borrows=True)  # type: ignore[arg-type]
    came = np.array([1, 2], np.float32).view(np.uint8)
    connection.lent = {0}
    transfer.load_parameters([0])
    came, connection.lent = np.array([3, 4], np.float32).view(np.uint8), set[int]()
    transfer.load_parameters([0])
    transfer.release()
    assert p.tolist() == [3, 4]
    connection.lent = {0}
    transfer.load_parameters([0])
    transfer.release()
    assert p.tolist() == [0, 0]
