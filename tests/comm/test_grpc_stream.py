"""Slow, idle and dead links, with real gRPC through a buffering CONNECT proxy on loopback."""

from __future__ import annotations

import contextlib
import os
import queue
import socket
import threading
import time
from concurrent.futures import Future

import pytest

from weft.comm import grpc_stream
from weft.comm.grpc_stream import ClientStream, listen
from weft.comm.identity import Identity
from weft.comm.tls import make_key
from weft.errors import PeerLost

pytestmark = pytest.mark.full

LIMIT = 1 << 30
TIMEOUT_S = 30
SILENCE_S = 1.0
DIRECTIONS = pytest.mark.parametrize("direction", ["upload", "download"])


def start(function, *args):
    future = Future()

    def run():
        try:
            future.set_result(function(*args))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def receive(stream):
    return start(stream.receive, LIMIT).result(TIMEOUT_S)


def wait_until(condition):
    until = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.005)


class Proxy:
    """A proxy for one connection, which buffers without limit and forwards at ``bytes_per_s``."""

    def __init__(self, stack):
        self.stack = stack
        self.bytes_per_s = float("inf")
        self.is_frozen = False
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listener.settimeout(TIMEOUT_S)
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        start(self.connect)

    def connect(self):
        site = self.stack.enter_context(self.listener.accept()[0])
        port = int(site.recv(4096).split()[1].split(b":")[1])
        server = self.stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        site.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        for source, target in ((site, server), (server, site)):
            buffer = queue.SimpleQueue()
            start(self.fill, source, buffer)
            start(self.drain, buffer, target)

    def fill(self, source, buffer):
        with contextlib.suppress(OSError):
            while (data := source.recv(16384)) and not self.is_frozen:
                buffer.put(data)
        buffer.put(None)

    def drain(self, buffer, target):
        for data in iter(buffer.get, None):
            time.sleep(len(data) / self.bytes_per_s)
            target.sendall(data)
        if not self.is_frozen:
            target.shutdown(socket.SHUT_WR)


class Link:
    """Both ends of a stream. ``ends`` maps a direction to its send function and its receiver."""

    def __init__(self, folder, stack):
        server = Identity.read(folder / "server.key")
        site = Identity.read(folder / "east.key")
        self.proxy = Proxy(stack.enter_context(contextlib.ExitStack()))
        self.outbox = queue.SimpleQueue()
        self.stack = stack.enter_context(contextlib.ExitStack())
        address = self.stack.enter_context(listen("127.0.0.1", 0, server, [site.party], self.session))
        self.stack.callback(self.outbox.put, None)
        self.site = self.stack.enter_context(ClientStream(address, site, server.party, self.proxy.url))
        assert receive(self.site) == b"offer"
        wait_until(lambda: not self.server.is_transferring)
        self.ends = {"upload": (self.site.send, self.server), "download": (self.outbox.put, self.site)}

    def session(self, stream):
        self.server = stream
        yield b"offer"
        yield from iter(self.outbox.get, None)


@pytest.fixture
def link(tmp_path, monkeypatch):
    # Shrink gRPC's timeouts by the same factor as ours.
    factor = SILENCE_S / grpc_stream.SILENCE_S
    options = [(name, int(value * factor) if name.endswith("_ms") else value) for name, value in grpc_stream.KEEPALIVE]
    monkeypatch.setattr(grpc_stream, "KEEPALIVE", options)
    monkeypatch.setattr(grpc_stream, "HEARTBEAT_S", grpc_stream.HEARTBEAT_S * factor)
    monkeypatch.setattr(grpc_stream, "SILENCE_S", SILENCE_S)
    for name in ("no_proxy", "no_grpc_proxy"):  # ClientStream would remove them for good
        monkeypatch.delenv(name, raising=False)
    for name in ("server", "east"):
        make_key(tmp_path / f"{name}.key", name)
    with contextlib.ExitStack() as stack:
        yield Link(tmp_path, stack)


@DIRECTIONS
def test_a_transfer_that_outlasts_the_timeout_completes(link, direction):
    send, receiver = link.ends[direction]
    link.proxy.bytes_per_s = 600_000  # about 100 kbit/s with the real timeouts
    data = os.urandom(15 * grpc_stream.CHUNK_BYTES + 1)  # the last chunk is as short as a heartbeat
    send(data)
    received = start(receiver.receive, LIMIT)
    wait_until(lambda: link.server.is_transferring)
    wait_until(lambda: not link.server.is_transferring)
    link.proxy.bytes_per_s = 1000  # too slow for the rest, if is_transferring ended early
    assert received.result(TIMEOUT_S) == data
    link.site.__exit__()
    with pytest.raises(PeerLost):
        receive(link.server)


def test_an_idle_stream_stays_open(link):
    time.sleep(2 * SILENCE_S)
    assert not link.server.is_transferring
    for send, receiver in link.ends.values():
        send(b"message")
        assert receive(receiver) == b"message"


def test_a_large_last_message_waits_for_a_busy_site(link):
    data = os.urandom(20 << 20)
    link.outbox.put(data)
    link.outbox.put(None)
    wait_until(lambda: link.server.is_transferring)
    wait_until(lambda: not link.server.is_transferring)
    time.sleep(SILENCE_S)
    assert link.site._inbox.qsize() * grpc_stream.CHUNK_BYTES < 4 << 20  # its size has not been checked yet
    assert receive(link.site) == data


@pytest.mark.parametrize("direction", ["idle", "upload", "download"])
def test_both_ends_detect_a_frozen_link_and_can_exit(link, direction):
    if direction == "idle":
        link.proxy.is_frozen = True
    else:
        send, receiver = link.ends[direction]
        data = bytes(64 << 20)
        send(data)  # widens gRPC's window, so that the next message fills the socket
        receive(receiver)
        link.proxy.is_frozen = True
        send(data)
    wait_until(lambda: not link.server.is_open() and not link.site.is_open())
    assert not link.server.is_transferring
    for stream in (link.site, link.server):
        with pytest.raises(PeerLost, match="nothing arrived for 1 s"):
            receive(stream)
    start(link.stack.close).result(TIMEOUT_S)
