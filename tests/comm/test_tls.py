"""Key files: whoever holds the same one gets in, nobody else; and what travels cannot be read."""

from __future__ import annotations

import contextlib
import socket
import stat
from pathlib import Path

import pytest
import torch
from tests.support.endpoints import Mesh, in_thread
from tests.support.tiers import rest_full

from weft.comm.collectives import RingLink
from weft.comm.endpoint import Endpoint
from weft.comm.tcp import TcpEndpoint, listen
from weft.comm.tls import context_of, make_key
from weft.errors import ConfigError, DeadlineExceeded


@pytest.mark.parametrize("numel", rest_full([1000, 3_000_000]))
def test_sums_are_the_same(key: str, numel: int) -> None:
    """Large ones leave and come at the same time, on every connection."""

    def total(endpoint: Endpoint) -> float:
        values = torch.full((numel,), float(endpoint.member + 1))
        link = RingLink(endpoint, endpoint.member, 4)
        for _ in range(3):
            link.all_reduce([values])
        assert values.unique().numel() == 1
        return float(values[0])

    waits = [in_thread(lambda e=e: total(e)) for e in Mesh(4, key=key).members]
    assert {wait() for wait in waits} == {10.0 * 4 * 4}


@pytest.mark.smoke
@pytest.mark.parametrize("holds", rest_full(["another key", "none"]))
def test_nobody_else_gets_in(tmp_path: Path, key: str, holds: str) -> None:
    other = tmp_path / "other.key"
    make_key(other)
    listeners = [listen(), listen()]
    addresses = {k: sock.getsockname() for k, sock in enumerate(listeners)}
    keys = {0: key, 1: str(other) if holds == "another key" else ""}
    waits = [in_thread(lambda k=k: TcpEndpoint(k, listeners[k], addresses, 1.0, key=keys[k])) for k in (0, 1)]
    for wait in waits:
        with pytest.raises(DeadlineExceeded, match="no connection with member"):
            wait()


def test_what_travels_cannot_be_read(key: str) -> None:
    """By one that stands between two members and passes on what they send."""
    listeners, between = [listen(), listen()], socket.create_server(("127.0.0.1", 0))
    seen = bytearray()
    own = {k: sock.getsockname() for k, sock in enumerate(listeners)}

    def pass_on() -> None:
        first, _ = between.accept()
        second = socket.create_connection(own[1])
        sockets = {first: second, second: first}
        for sock in sockets:
            sock.settimeout(0.02)
        while True:
            for source, target in sockets.items():
                try:
                    data = source.recv(1 << 16)
                except TimeoutError:
                    continue
                except ConnectionResetError:  # it closed with the other's goodbye unread
                    return
                if not data:
                    return
                seen.extend(data)
                with contextlib.suppress(ConnectionError):
                    target.sendall(data)

    passing = in_thread(pass_on)
    reach = [in_thread(lambda: TcpEndpoint(0, listeners[0], own | {1: between.getsockname()}, 10.0, key=key))]
    reach.append(in_thread(lambda: TcpEndpoint(1, listeners[1], own, 10.0, key=key)))
    first, second = (wait() for wait in reach)
    secret = torch.arange(1000, dtype=torch.float64)
    ends = [in_thread(lambda e=e: RingLink(e, e.member, 2).all_reduce([secret.clone()])) for e in (first, second)]
    for end in ends:
        end()
    first.close()
    second.close()
    passing()
    assert len(seen) > secret.nbytes
    assert secret.numpy().tobytes()[:64] not in seen
    assert b"WEFT" not in seen


def test_a_key_file_is_its_owners_and_is_not_overwritten(tmp_path: Path) -> None:
    path = tmp_path / "swarm.key"
    make_key(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    before = path.read_bytes()
    with pytest.raises(ConfigError, match="is there already"):
        make_key(path)
    assert path.read_bytes() == before
    with pytest.raises(ConfigError, match="cannot be written"):
        make_key(tmp_path / "nowhere" / "swarm.key")


@pytest.mark.parametrize(("text", "cause"), [("no key", "is no key file"), (None, "cannot be read")])
def test_files_that_are_no_key(tmp_path: Path, text: str | None, cause: str) -> None:
    path = tmp_path / "swarm.key"
    if text is not None:
        path.write_text(text)
    with pytest.raises(ConfigError, match=cause):
        context_of(str(path), server_side=True)
