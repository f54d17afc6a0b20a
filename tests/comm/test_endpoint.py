"""Endpoints as servers and peers use them: messages, joins and losses, deadlines, limits. Also listen()."""

from __future__ import annotations

import re
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress

import pytest
from tests.support.comm.endpoints import DEADLINE_S, Mesh, in_thread, kill
from tests.support.tiers import rest_full

from weft.comm import endpoint as endpoint_module
from weft.comm import framing, tcp_connection
from weft.comm.endpoint import Arrival, Endpoint, Event, Joined, Lost, Silent
from weft.comm.framing import HEADER_BYTES, FrameKind, Head, Meta
from weft.comm.inproc import inproc_endpoints
from weft.comm.tcp import TcpEndpoint, listen
from weft.errors import AddressInUse, CommError, ConfigError, DeadlineExceeded, PeerLost


def tcp_endpoints(num_members: int) -> list[Endpoint]:
    return list(Mesh(num_members).members)


@pytest.fixture(params=rest_full(["inproc", "tcp", "shm", "tls"], keep=2))
def three(request: pytest.FixtureRequest, key: str) -> Iterator[list[Endpoint]]:
    made: dict[str, Callable[[], Sequence[Endpoint]]] = {
        "inproc": lambda: inproc_endpoints(3),
        "tcp": lambda: tcp_endpoints(3),
        "shm": lambda: Mesh(3, 1 << 20).members,
        "tls": lambda: Mesh(3, key=key).members,
    }
    members = list(made[request.param]())
    yield members
    for member in members:
        member.close()


@pytest.mark.parametrize("three", rest_full(["tcp", "inproc", "shm", "tls"]), indirect=True)
def test_server_receives_from_all_clients_and_replies(three: list[Endpoint]) -> None:
    server, *clients = three
    assert [m.peers for m in three] == [(1, 2), (0, 2), (0, 1)]

    def client(endpoint: Endpoint) -> list[bytes]:
        answers = []
        for k in range(20):
            question = bytes([endpoint.member]) * (k * 1000)
            endpoint.send(0, k, Meta("ask", tag=str(k)), [question[: k * 10], question[k * 10 :]])
            answer = endpoint.recv_any()
            assert isinstance(answer, Arrival)
            assert answer.head.seq == k
            answers.append(bytes(answer.payload[0]))
        return answers

    waits = [in_thread(lambda e=e: client(e)) for e in clients]
    for _ in range(40):
        arrival = server.recv_any(DEADLINE_S)
        assert isinstance(arrival, Arrival)
        assert arrival.meta == Meta("ask", tag=str(arrival.head.seq))
        assert bytes(arrival.payload[0]) == bytes([arrival.peer]) * (arrival.head.seq * 1000)
        server.isend(arrival.peer, arrival.head.seq, Meta("answer").encode(), [b"%d" % arrival.head.seq])
    # What was queued goes out while the server waits for more.
    with pytest.raises(DeadlineExceeded):
        server.recv_any(0.2)
    assert [wait() for wait in waits] == [[b"%d" % k for k in range(20)]] * 2


def test_irecv_writes_into_the_given_buffers(three: list[Endpoint]) -> None:
    first, second, _ = three
    memory = bytearray(3_000_000)
    view = memoryview(memory)
    filled: list[int] = []
    receiving = second.irecv(0, lambda head: [view[:1], view[1:1], view[1:]], filled.append)
    payload = bytes(range(250)) * 12_000
    wait = in_thread(lambda: first.send(1, 1, Meta("data"), [payload]))
    second.wait([receiving], time.monotonic() + DEADLINE_S)
    wait()
    assert memory == payload
    assert filled == [0, 1, 2]


@pytest.mark.parametrize("three", rest_full(["tcp", "inproc", "shm", "tls"]), indirect=True)
def test_large_messages_cross_in_both_directions(three: list[Endpoint]) -> None:
    """Both send before either receives: more than any kernel buffer."""
    size = 30_000_000

    def exchange(mine: Endpoint, peer: int) -> bool:
        memory = bytearray(size)
        receiving = mine.irecv(peer, lambda head: [memoryview(memory)])
        sending = mine.isend(peer, 1, b"", [bytes([mine.member]) * size])
        mine.wait([sending, receiving], time.monotonic() + DEADLINE_S)
        return memory == bytes([peer]) * size

    wait = in_thread(lambda: exchange(three[1], 0))
    assert exchange(three[0], 1)
    assert wait()


def test_frames_are_queued_until_they_are_received(three: list[Endpoint]) -> None:
    """Frames from other peers do not disturb a wait for one peer, and each peer's frames stay in order."""
    three[1].isend(0, 0, b"", [])
    three[2].isend(0, 9, b"", [])
    three[0].wait([three[0].irecv(2, lambda head: [])], time.monotonic() + DEADLINE_S)
    for k in (1, 2):
        early = three[0].recv_any()
        assert isinstance(early, Arrival)
        assert (early.peer, early.head.seq) == (1, k - 1)
        three[1].isend(0, k, b"", [b"from one"])
    last = three[0].recv_any()
    assert isinstance(last, Arrival)
    assert bytes(last.payload[0]) == b"from one"


@pytest.mark.parametrize("three", rest_full(["inproc", "tcp"]), indirect=True)
def test_receive_times_out_without_a_message(three: list[Endpoint]) -> None:
    with pytest.raises(DeadlineExceeded):
        three[0].recv_any(0.05)
    receiving = three[0].irecv(1, lambda head: [])
    words = rf"after {three[0].deadline_s:g} s waiting for rank 1 in an exchange \(stopped, .* use a longer deadline"
    with pytest.raises(DeadlineExceeded, match=words) as caught:
        three[0].wait([receiving], time.monotonic() + 0.05)
    assert caught.value.ranks == (1,)
    three[1].send(0, 4, Meta("late"), [b"for another"])  # the receive above has been withdrawn
    arrival = three[0].recv_any()
    assert isinstance(arrival, Arrival)
    assert bytes(arrival.payload[0]) == b"for another"


@pytest.mark.full
@pytest.mark.parametrize("three", ["inproc", "tcp"], indirect=True)
def test_timeout_names_the_unresponsive_peer(three: list[Endpoint]) -> None:
    """0 waits for 1, 1 waits for 2, 2 does nothing: 2 is to blame, for both."""
    waits = []
    for me, needed in ((0, 1), (1, 2)):
        three[me].deadline_s = 1.0
        receiving = three[me].irecv(needed, lambda head: [])
        until = time.monotonic() + 1.0
        waits.append(in_thread(lambda me=me, r=receiving, u=until: three[me].wait([r], u, watch=three[me].peers)))
    for wait in waits:
        with pytest.raises(DeadlineExceeded) as caught:
            wait()
        assert caught.value.ranks == (2,)


@pytest.mark.full
@pytest.mark.parametrize("three", ["inproc", "tcp"], indirect=True)
def test_server_reports_only_silent_peers(three: list[Endpoint]) -> None:
    """Member 1 answers heartbeats because it is receiving too. Member 2 is idle. No wait names a specific peer."""
    server, serving, frozen = three
    for member in three:
        member.deadline_s = 1.5

    def serve() -> Event:
        while True:
            with suppress(DeadlineExceeded):
                if not isinstance(event := serving.recv_any(), Silent):
                    return event

    wait = in_thread(serve)
    begin = time.monotonic()
    event = server.recv_any(DEADLINE_S)
    assert isinstance(event, Silent)
    assert (event.peer, event.incarnation) == (2, 0)
    assert 1.5 <= event.seconds <= time.monotonic() - begin + 1.5
    with pytest.raises(DeadlineExceeded):  # a silent peer is reported only once
        server.recv_any(2.0)
    assert server.peers == (1, 2)
    frozen.send(0, 1, Meta("back"))
    assert isinstance(server.recv_any(), Arrival)
    while not isinstance(event := server.recv_any(DEADLINE_S), Silent):
        pass
    assert event.peer == 2, "silent again"
    server.send(1, 1, Meta("end"))
    assert isinstance(wait(), Arrival)


@pytest.mark.parametrize(
    "three",
    [pytest.param("tcp", marks=pytest.mark.smoke), pytest.param("inproc", marks=pytest.mark.full)],
    indirect=True,
)
def test_busy_server_does_not_mistake_unread_messages_for_silence(three: list[Endpoint]) -> None:
    server, *others = three
    for member in three:
        member.deadline_s = 0.2
    for _ in range(4):
        time.sleep(0.3)  # the server is busy and does not read
        for other in others:
            other.send(0, 1, Meta("work"))
        for _ in others:
            assert isinstance(server.recv_any(DEADLINE_S), Arrival)
    time.sleep(0.3)
    begin = time.monotonic()
    assert isinstance(server.recv_any(DEADLINE_S), Silent)
    assert time.monotonic() - begin >= 0.05, "it gave them no time to answer"


def test_zero_timeout_returns_an_available_message(three: list[Endpoint]) -> None:
    first, second, _ = three
    second.send(0, 1, Meta("here"))
    until = time.monotonic() + DEADLINE_S
    while True:  # the kernel may take its time
        with suppress(DeadlineExceeded):
            assert isinstance(first.recv_any(0.0), Arrival)
            break
        assert time.monotonic() < until


def test_closed_peer_is_reported_as_lost(three: list[Endpoint]) -> None:
    three[1].close(PeerLost("rank 7 is gone", (7,)))
    three[2].close()
    lost = {event.peer: event for event in (three[0].recv_any(), three[0].recv_any()) if isinstance(event, Lost)}
    assert lost[2].left
    assert lost[2].error is None
    assert isinstance(lost[1].error, PeerLost)
    assert lost[1].error.ranks == (7,)
    assert three[0].peers == ()
    with pytest.raises(PeerLost, match="rank 7"):
        three[0].send(1, 0, Meta())
    with pytest.raises(PeerLost, match="rank 2"):
        three[0].send(2, 0, Meta())


@pytest.mark.parametrize("three", rest_full(["inproc", "tcp"]), indirect=True)
def test_full_send_queue_times_out(three: list[Endpoint], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint_module, "MAX_QUEUED", 4)
    three[0].deadline_s = 0.2
    payload = bytes(1_000_000)

    def flood() -> None:
        for k in range(100):
            three[0].isend(1, k, b"", [payload])

    with pytest.raises(DeadlineExceeded, match=r"send queue is full \(4 messages\)"):
        flood()


# TCP only


def test_frame_may_end_exactly_at_the_read_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """No later data arrives that would wake the reader."""
    monkeypatch.setattr(tcp_connection, "TURN_BYTES", 1)
    monkeypatch.setattr(tcp_connection, "CHUNK_BYTES", 1000)
    first, second = Mesh(2).members
    for num_bytes in (0, 1, 1000, 1001, 20_000):
        wait = in_thread(lambda n=num_bytes: first.send(1, n, Meta("data"), [bytes(n)]))
        arrival = second.recv_any()
        wait()
        assert isinstance(arrival, Arrival)
        assert arrival.head.payload_bytes == num_bytes
    first.close()
    second.close()


def test_tail_of_a_frame_beyond_the_read_budget_wakes_the_reader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a short read, the reader raised its wake-up threshold above the size of the frame's tail."""
    monkeypatch.setattr(tcp_connection, "TURN_BYTES", 100_000)
    monkeypatch.setattr(tcp_connection, "CHUNK_BYTES", 100_000)
    first, second = Mesh(2).members
    sent = bytes(range(250)) * 601
    memory = bytearray(len(sent))
    receiving = second.irecv(0, lambda head: [memoryview(memory)])
    sock = first._connected[1].sock
    sock.send(framing.encode_head(Head(FrameKind.DATA, 0, 0, 0, Meta("data").encode(), len(sent))) + sent[:1])
    until = time.monotonic() + 1.0
    while not receiving.views and time.monotonic() < until:
        second._progress(0.01)
    assert second._connected[0].wakes_at > 1
    sock.send(sent[1:])
    second._progress(1.0)  # a turn
    begun = time.monotonic()
    second.wait([receiving], begun + 2.0)
    assert memory == sent
    first.close()
    second.close()


def test_send_only_peer_receives_the_close_reason() -> None:
    """Closing with unread data resets the connection, so the other side's next write fails."""
    first, second = Mesh(2).members
    first.send(1, 0, Meta("unread"), [bytes(1000)])
    second.close(PeerLost("rank 7 is gone", (7,)))
    for k in range(1, 100):
        try:
            first.send(1, k, Meta("more"), [bytes(1000)])
        except PeerLost:
            break
        time.sleep(0.001)
    lost = first.recv_any()
    assert isinstance(lost, Lost)
    assert lost.left
    assert isinstance(lost.error, PeerLost)
    assert lost.error.ranks == (7,)
    first.close()


@pytest.mark.full
def test_slowly_arriving_payload_counts_as_a_heartbeat() -> None:
    """The entire payload is smaller than the receiver's wake-up threshold."""
    first, second = Mesh(2).members
    second.deadline_s = 1.0  # the limit on silence, which the full transfer exceeds
    sent = bytes(range(250)) * 20
    sock = first._connected[1].sock
    sock.send(framing.encode_head(Head(FrameKind.DATA, 0, 0, 0, Meta("data").encode(), len(sent))))

    def trickle() -> None:
        for at in range(0, len(sent), 200):
            time.sleep(0.1)
            sock.send(sent[at : at + 200])

    wait = in_thread(trickle)
    arrival = second.recv_any(DEADLINE_S)
    wait()
    assert isinstance(arrival, Arrival), arrival
    assert b"".join(arrival.payload) == sent
    first.close()
    second.close()


def receive(endpoint: Endpoint, num_bytes: int) -> bytes:
    into = bytearray(num_bytes)
    endpoint.wait([endpoint.irecv(0, lambda head: [memoryview(into)])], time.monotonic() + DEADLINE_S, doing="a test")
    return bytes(into)


def test_data_arrives_if_the_sender_closes_with_an_unread_heartbeat() -> None:
    """The payload exceeds the receiver's socket buffer.

    The sender's kernel holds the rest, and would discard it if the socket were closed with unread data.
    """
    first, second = Mesh(2).members
    sent = bytes(range(250)) * 10_000
    first.isend(1, 0, Meta("data").encode(), [sent])
    second._send(0, second._control(FrameKind.PONG), ())
    wait = in_thread(first.close)
    time.sleep(0.1)  # gives the sender time to close before anything is read
    assert receive(second, len(sent)) == sent
    wait()
    second.close()


def test_data_is_received_after_a_heartbeat_to_the_closed_sender_fails() -> None:
    first, second = Mesh(2).members
    for k in range(3):
        first.send(1, k, Meta("data"), [bytes([k]) * 1000])
    first.close()
    for k in range(3):
        for _ in range(3):
            second._send(0, second._control(FrameKind.PONG), ())
            time.sleep(0.01)  # lets the closed peer's kernel reset the connection
        assert receive(second, 1000) == bytes([k]) * 1000
    lost = second.recv_any()
    assert isinstance(lost, Lost)
    assert lost.left, "also the goodbye"
    second.close()


@pytest.mark.full
def test_close_does_not_hang_on_a_peer_that_reads_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp_connection, "FLUSH_S", 0.1)
    first, second = Mesh(2).members
    for k in range(20):
        first.isend(1, k, Meta("data").encode(), [bytes(1_000_000)])
    in_thread(first.close)()
    second.close()


def test_a_killed_member_is_lost_and_may_come_back() -> None:
    mesh = Mesh(3)
    first, second, third = mesh.members
    kill(third)
    for member in (first, second):
        event = member.recv_any()
        assert event == Lost(2, 0, event.reason)  # type: ignore[union-attr]
    listener = listen()
    mesh.addresses[2] = listener.getsockname()
    back = in_thread(lambda: mesh.join(2, listener, incarnation=1, rejoin=True))
    assert [member.recv_any() for member in (first, second)] == [Joined(2, 1)] * 2
    third = back()
    assert third.peers == (0, 1)
    third.isend(0, 5, b"", [b"again"])
    arrival = first.recv_any()
    assert isinstance(arrival, Arrival)
    assert bytes(arrival.payload[0]) == b"again"
    for member in (first, second, third):
        member.close()


def test_restarted_peer_can_defer_connecting() -> None:
    """``reach`` returns the dead peers, and does not wait for busy ones."""
    mesh = Mesh(3)
    first, second, third = mesh.members
    kill(third)
    kill(second)
    assert {first.recv_any().peer for _ in range(2)} == {1, 2}  # type: ignore[union-attr]
    listener = listen()
    mesh.addresses[2] = listener.getsockname()
    back = TcpEndpoint(2, listener, mesh.addresses, DEADLINE_S, incarnation=1, dials=False)
    assert back.reach(range(3)) == {1}
    assert back.peers == ()
    assert first.recv_any() == Joined(2, 1)
    assert back.reach([0], DEADLINE_S) == set()
    assert back.recv_any() == Joined(0, 0)
    for member in (first, back):
        member.close()


def test_a_newer_incarnation_replaces_an_older_and_never_the_reverse() -> None:
    mesh = Mesh(2)
    first, second = mesh.members
    newer = in_thread(lambda: mesh.join(1, listen(), incarnation=3, rejoin=True))
    events = [first.recv_any(), first.recv_any()]
    assert isinstance(events[0], Lost)
    assert "incarnation 3" in events[0].reason
    assert events[1] == Joined(1, 3)
    newer()
    stale = TcpEndpoint(1, listen(), {1: ("127.0.0.1", 0)}, DEADLINE_S, incarnation=2)
    with closing(stale):
        stale._members = frozenset({0})
        assert stale._dial(0, mesh.addresses[0], time.monotonic() + DEADLINE_S, patient=False)
        with pytest.raises(DeadlineExceeded):
            first.recv_any(0.2)
        assert first.peers == (1,)
        assert first._connected[1].incarnation == 3
    first.close()
    second.close()


@pytest.mark.parametrize(
    "noise", rest_full([b"W" * 3, b"GET / HTTP/1.1\r\n" * 10, b""]), ids=["partial", "http", "silent"]
)
def test_unidentified_connections_do_not_disturb_peers(noise: bytes) -> None:
    mesh = Mesh(2)
    first, second = mesh.members
    strangers = [socket.create_connection(mesh.addresses[0]) for _ in range(80)]
    for stranger in strangers:
        stranger.sendall(noise)
    second.isend(0, 1, b"", [b"hello"])
    arrival = first.recv_any()
    assert isinstance(arrival, Arrival)
    with pytest.raises(DeadlineExceeded):
        first.recv_any(0.2)
    assert len(first._unidentified) <= 64 + len(first.peers)
    for closable in (*strangers, first, second):
        closable.close()


def data(
    sender: int = 1, incarnation: int = 0, payload: int = 0, version: int = framing.VERSION, meta: int = 0
) -> bytes:
    return framing._HEADER.pack(framing.MAGIC, version, FrameKind.DATA, sender, incarnation, meta, 1, payload)


@pytest.mark.parametrize(
    ("sent", "ends", "why"),
    [
        (b"x" * HEADER_BYTES, False, "it sent invalid data: The received data is not a Weft message"),
        (
            data(version=framing.VERSION + 1),
            False,
            f"protocol version {framing.VERSION + 1}, but this process uses {framing.VERSION}",
        ),
        (data(payload=2**60), False, "1152921504606846976 bytes of payload, which exceeds"),
        (data(payload=framing.MAX_PAYLOAD), True, "connection closed in the middle of a message|Cannot allocate the"),
        (data(meta=2**31), False, "2147483648 bytes of metadata, which exceeds"),
        (
            data(incarnation=7),
            False,
            "from process 1, incarnation 7, arrived on the connection of process 1, incarnation 0",
        ),
        (data(sender=2), False, "from process 2, incarnation 0, arrived on the connection of process 1, incarnation 0"),
        (data(payload=1000) + b"x" * 999, True, "connection closed in the middle of a message"),
        (data()[:-1], True, "connection closed in the middle of a message"),
        (
            framing.encode_head(Head(FrameKind.GOODBYE, 1, 0, 0, b"\xc1", 0)),
            False,
            "it sent invalid data: The frame's metadata",
        ),
        (framing.encode_head(Head(FrameKind.HELLO, 1, 5, 0, b"", 0)), False, "unexpected HELLO"),
        (framing.encode_head(Head(FrameKind.PING, 1, 0, 0, b"", 9)), False, "unexpected PING of 9 bytes"),
    ],
    ids=["noise", "version", "huge", "promise", "metadata", "epoch", "sender", "cut", "header", "bye", "hello", "ping"],
)
def test_invalid_frame_disconnects_only_its_sender(sent: bytes, ends: bool, why: str) -> None:
    first, second, third = Mesh(3).members
    with closing(first), closing(second), closing(third):
        broken = second._connected[0].sock
        broken.sendall(sent)
        if ends:
            broken.shutdown(socket.SHUT_WR)
        event = first.recv_any()
        assert isinstance(event, Lost)
        assert event.peer == 1
        assert re.search(why, event.reason), event.reason
        third.send(0, 4, Meta("and I?"))
        arrival = first.recv_any()
        assert isinstance(arrival, Arrival)
        assert arrival.peer == 2


def test_rejected_frame_closes_only_its_connection() -> None:
    """The server's loop continues, because one peer's error is not raised in the server."""
    first, second, third = Mesh(3).members

    def place(head: Head) -> list[memoryview]:
        if head.payload_bytes > 10:
            raise CommError(f"at most 10 bytes, not {head.payload_bytes}")
        return [memoryview(bytearray(head.payload_bytes))]

    with closing(first), closing(second), closing(third):
        second.isend(0, 1, b"", [b"x" * 11])
        event = first.recv_any(place=place)
        assert isinstance(event, Lost)
        assert "rejected: at most 10 bytes, not 11" in event.reason
        third.isend(0, 1, b"", [b"x" * 10])
        assert isinstance(first.recv_any(place=place), Arrival)


@pytest.mark.full
def test_connect_timeout_names_the_missing_peer() -> None:
    with closing(listen()) as silent:
        addresses = {0: ("127.0.0.1", 1), 1: silent.getsockname()}
        with pytest.raises(DeadlineExceeded, match="process 1") as caught:
            TcpEndpoint(0, listen(), addresses, deadline_s=0.3)
        assert caught.value.ranks == (1,)


def test_closing_leaves_no_socket_open() -> None:
    mesh = Mesh(2)
    for member in mesh.members:
        member.close()
        member.close()
    for address in mesh.addresses.values():
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address, timeout=1)


def test_a_port_in_use_is_named() -> None:
    with closing(listen()) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(AddressInUse, match=f"Port {port}.*port 0"):
            listen(port=port)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "example.org"])
def test_listen_beyond_loopback_requires_insecure(host: str) -> None:
    with pytest.raises(ConfigError, match="insecure=True"):
        listen(host)
    if host == "0.0.0.0":
        listen(host, insecure=True).close()


# In-process only


def test_baton_is_released_while_waiting() -> None:
    """With one baton for all, a waiting member does not keep others from computing."""
    baton = threading.Lock()
    first, second = inproc_endpoints(2, baton=baton, deadline_s=DEADLINE_S)

    def ping_pong(me: Endpoint, peer: int) -> bool:
        with baton:
            for k in range(50):
                if (k + me.member) % 2:
                    me.send(peer, k, Meta())
                else:
                    me.recv_any()
                assert baton.locked()
        return True

    waits = [in_thread(lambda: ping_pong(first, 1)), in_thread(lambda: ping_pong(second, 0))]
    assert all(wait() for wait in waits)
    assert not baton.locked()
