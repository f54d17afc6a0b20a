"""Tensor channels: tagged messages arrive intact and can be taken in any order, and sends do not block."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.comm.links import connect_inproc
from tests.support.tiers import rest_full

from weft.comm.channel import TensorChannel, close_all, fail_together, pack_message, unpack_message
from weft.comm.collectives import RingLink
from weft.comm.framing import FrameKind
from weft.comm.inproc import inproc_endpoints
from weft.comm.tcp import TcpEndpoint, listen
from weft.errors import CommError, Mismatch

SHAPES = st.lists(st.integers(0, 5), max_size=3)
DTYPES = st.sampled_from([torch.float32, torch.float64, torch.int64, torch.uint8, torch.bfloat16, torch.bool])


@settings(max_examples=25)
@given(st.lists(st.tuples(SHAPES, DTYPES), max_size=4))
def test_pack_and_unpack_round_trip(kinds: list[tuple[list[int], torch.dtype]]) -> None:
    message = [torch.randint(0, 2, shape).to(dtype) for shape, dtype in kinds]
    tag, got = unpack_message(pack_message((3, True, 7), message))
    assert tag == (3, True, 7)
    assert [(t.dtype, t.shape) for t in got] == [(t.dtype, t.shape) for t in message]
    assert all(torch.equal(a, b) for a, b in zip(got, message, strict=True))


@pytest.fixture
def ends() -> Iterator[tuple[TensorChannel, TensorChannel]]:
    endpoints = inproc_endpoints(2)
    first, second = (connect_inproc(rank, 2, endpoints, 1000.0) for rank in range(2))
    sender, receiver = (
        TensorChannel(first, True, peer=7, deadline_s=2.0),
        TensorChannel(second, False, peer=4, deadline_s=2.0),
    )
    yield sender, receiver
    close_all([sender, receiver], CommError("the test has ended"))
    for channel in (sender, receiver):
        assert not (channel._thread and channel._thread.is_alive())
        channel.link.close()


def test_send_does_not_block_and_take_works_in_any_order(ends: tuple[TensorChannel, TensorChannel]) -> None:
    sender, receiver = ends
    for k in range(5):
        sender.send((k,), [torch.full((3,), float(k)), torch.tensor(k)])
    receiver.expect(5)
    for k in (3, 0, 4, 1, 2):
        values, number = receiver.take((k,))
        assert values.tolist() == [k] * 3
        assert number.item() == k
    sender.flush()
    assert not receiver._arrived


@pytest.mark.full
def test_take_times_out_if_no_message_arrives(ends: tuple[TensorChannel, TensorChannel]) -> None:
    _, receiver = ends
    receiver.expect(1)
    with pytest.raises(CommError, match="Timed out after 2 s"):
        receiver.take((0,))


def test_waiting_receiver_detects_a_failed_sender(ends: tuple[TensorChannel, TensorChannel]) -> None:
    sender, receiver = ends
    receiver.expect(1)
    threading.Timer(0.2, lambda: sender.link.fail(CommError("gone for a reason"))).start()
    with pytest.raises(CommError):
        receiver.take((0,))


def test_flush_timeout_names_the_global_rank_of_the_peer(ends: tuple[TensorChannel, TensorChannel]) -> None:
    sender, _ = ends
    sender.deadline_s = 0.1
    sender._pending = 1  # a pending message that no thread will send
    with pytest.raises(CommError, match="after 0.1 s waiting for rank 7 in the delivery of queued messages") as raised:
        sender.flush()
    assert raised.value.ranks == (7,)


@pytest.mark.full
def test_timeout_starts_when_a_message_is_taken(ends: tuple[TensorChannel, TensorChannel]) -> None:
    sender, receiver = ends
    receiver.deadline_s = sender.deadline_s = 1.5
    receiver.expect(1)
    time.sleep(2.0)  # simulates computation, during which the receiving thread waits longer than the timeout
    threading.Timer(0.2, lambda: sender.send((0,), [torch.tensor(3)])).start()
    assert receiver.take((0,))[0].item() == 3


@pytest.mark.parametrize("waits_s", rest_full([0.0, 0.2]))
def test_close_during_a_receive_reports_the_reason(ends: tuple[TensorChannel, TensorChannel], waits_s: float) -> None:
    sender, receiver = ends
    receiver.expect(1)
    time.sleep(waits_s)  # lets the receiving thread enter the link's call
    close_all([receiver], CommError("the loss was NaN"))
    with contextlib.suppress(CommError):
        sender.send((0,), [torch.tensor(0)])  # may succeed if the receiver was already waiting
        sender.send((1,), [torch.tensor(1)])
    with pytest.raises(CommError, match="the loss was NaN"):
        sender.flush()


@pytest.mark.full
def test_flush_may_exceed_the_timeout_while_it_makes_progress() -> None:
    """Each message exceeds the socket buffers, so its send completes only when the receiver reads it."""
    listeners = [listen() for _ in range(2)]
    with ThreadPoolExecutor() as pool:
        first, second = pool.map(lambda rank: connect(rank, listeners), range(2))
    sender, receiver = (
        TensorChannel(first, True, peer=1, deadline_s=2.0),
        TensorChannel(second, False, peer=0, deadline_s=2.0),
    )
    for k in range(3):
        sender.send((k,), [torch.full((10_000_000,), float(k))])

    def take_slowly() -> None:
        for _ in range(3):
            time.sleep(1.2)
            receiver.expect(1)

    thread = threading.Thread(target=take_slowly)
    thread.start()
    sender.flush()
    assert sender.waited_s > sender.deadline_s
    thread.join()
    assert [receiver.take((k,))[0][-1].item() for k in range(3)] == [0, 1, 2]
    close_all([sender, receiver], CommError("the test has ended"))
    first.close()
    second.close()


def connect(rank: int, listeners: list[socket.socket]) -> RingLink:
    endpoint = TcpEndpoint(rank, listeners[rank], {k: sock.getsockname() for k, sock in enumerate(listeners)})
    return RingLink(endpoint, rank, 2, "tcp", 1000.0)


@pytest.mark.full
def test_error_on_one_channel_interrupts_a_wait_on_another() -> None:
    links = [connect_inproc(0, 2, inproc_endpoints(2), 1000.0) for _ in range(2)]
    sender, receiver = (
        TensorChannel(link, sends, peer=1, deadline_s=20.0) for link, sends in zip(links, (True, False))
    )
    fail_together([sender, receiver])
    links[0].send = lambda tensor: (_ for _ in ()).throw(MemoryError("no room to pack it"))  # type: ignore[method-assign]
    receiver.expect(1)
    threading.Timer(0.1, lambda: sender.send((0,), [torch.tensor(0)])).start()
    begun = time.monotonic()
    with pytest.raises(MemoryError, match="no room"):
        receiver.take((0,))
    assert time.monotonic() - begun < 10.0
    close_all([sender, receiver], CommError("the test has ended"))


def test_send_does_not_need_a_posted_receive() -> None:
    first, second = (connect_inproc(rank, 2, ends, 2.0) for ends in [inproc_endpoints(2)] for rank in range(2))
    for k in range(3):
        first.send(torch.full((4,), k, dtype=torch.uint8))
    assert [second.receive().tolist() for _ in range(3)] == [[k] * 4 for k in range(3)]
    assert second.traffic.bytes_sent == 0
    first.close()
    second.close()


def test_poll_finds_the_close_reason_behind_many_heartbeats() -> None:
    first, second = inproc_endpoints(2)
    for _ in range(7):
        second._send(0, second._control(FrameKind.PONG), ())
    second.close(CommError("the loss was NaN"))
    with pytest.raises(CommError, match="the loss was NaN"):
        first.poll([1], "a test")
    first.close()


def test_sending_from_both_ends_raises_mismatch() -> None:
    first, second = (connect_inproc(rank, 2, ends, 2.0) for ends in [inproc_endpoints(2)] for rank in range(2))
    first.send(torch.zeros(4, dtype=torch.uint8))
    with pytest.raises(Mismatch, match="message of rank 1.*message of rank 0"):
        second.send(torch.zeros(4, dtype=torch.uint8))
    first.close()
    second.close()
