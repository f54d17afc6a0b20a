"""TLS with key files: only holders of the same key can connect, and traffic is encrypted."""

from __future__ import annotations

import contextlib
import datetime
import socket
import ssl
import stat
from pathlib import Path

import pytest
import torch
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from tests.support.comm.endpoints import Mesh, in_thread
from tests.support.tiers import rest_full

from weft.comm.collectives import RingLink
from weft.comm.endpoint import Endpoint
from weft.comm.tcp import TcpEndpoint, listen
from weft.comm.tls import SecureSocket, context_of, make_key
from weft.errors import ConfigError, DeadlineExceeded


@pytest.mark.parametrize("numel", rest_full([1000, 3_000_000]))
def test_all_reduce_over_tls(key: str, numel: int) -> None:
    """Large tensors are sent and received at the same time, on every connection."""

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
def test_peer_without_the_key_cannot_connect(tmp_path: Path, key: str, holds: str) -> None:
    other = tmp_path / "other.key"
    make_key(other)
    listeners = [listen(), listen()]
    addresses = {k: sock.getsockname() for k, sock in enumerate(listeners)}
    keys = {0: key, 1: str(other) if holds == "another key" else ""}
    waits = [in_thread(lambda k=k: TcpEndpoint(k, listeners[k], addresses, 1.0, key=keys[k])) for k in (0, 1)]
    for wait in waits:
        with pytest.raises(DeadlineExceeded, match="could not connect to process"):
            wait()


def issue(path: Path, authority: Path) -> str:
    """Write a bundle of a new key, its certificate and the certificate of the ``authority`` that signed it."""
    signer = serialization.load_pem_private_key(authority.read_bytes(), None)
    parent = x509.load_pem_x509_certificate(authority.read_bytes())
    key, pem = ec.generate_private_key(ec.SECP256R1()), serialization.Encoding.PEM
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, path.name)])
    validity = (parent.not_valid_before_utc, parent.not_valid_before_utc + datetime.timedelta(days=3))
    own = x509.CertificateBuilder(parent.subject, name, key.public_key(), x509.random_serial_number(), *validity)
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(secret + own.sign(signer, hashes.SHA256()).public_bytes(pem) + parent.public_bytes(pem))
    return str(path)


@pytest.mark.parametrize("side", ["server", "client"])
@pytest.mark.parametrize(("own", "other"), [("a", "a"), ("a", "b"), ("a", "authority"), ("authority", "a")])
def test_only_the_own_certificate_is_trusted(tmp_path: Path, key: str, side: str, own: str, other: str) -> None:
    keys = {"authority": key, **{name: issue(tmp_path / name, Path(key)) for name in "ab"}}
    accepts_anyone = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT if side == "server" else ssl.PROTOCOL_TLS_SERVER)
    accepts_anyone.check_hostname, accepts_anyone.verify_mode = False, ssl.CERT_NONE
    accepts_anyone.load_cert_chain(keys[other])
    ours, theirs = socket.socketpair()
    theirs.settimeout(30)

    def peer() -> bytes:
        with contextlib.suppress(OSError), accepts_anyone.wrap_socket(theirs, server_side=side == "client") as sock:
            return sock.recv(5)
        return b""

    received = in_thread(peer)
    with contextlib.closing(SecureSocket(ours, keys[own], server_side=side == "server")) as secure:
        secure.settimeout(30)
        with contextlib.nullcontext() if own == other else pytest.raises(ssl.SSLCertVerificationError):
            secure.sendall(b"model")
        if own == other:
            assert received() == b"model"
    assert own == other or received() == b""


def test_traffic_is_encrypted(key: str) -> None:
    """A relay between the two peers sees no plaintext."""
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


def test_key_file_is_private_and_is_not_overwritten(tmp_path: Path) -> None:
    path = tmp_path / "swarm.key"
    make_key(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    before = path.read_bytes()
    with pytest.raises(ConfigError, match="already exists"):
        make_key(path)
    assert path.read_bytes() == before
    with pytest.raises(ConfigError, match="Cannot write"):
        make_key(tmp_path / "nowhere" / "swarm.key")


@pytest.mark.parametrize(("text", "cause"), [("no key", "is not a valid key file"), (None, "cannot be read")])
def test_invalid_key_file_is_rejected(tmp_path: Path, text: str | None, cause: str) -> None:
    path = tmp_path / "swarm.key"
    if text is not None:
        path.write_text(text)
    with pytest.raises(ConfigError, match=cause):
        context_of(str(path), server_side=True)


def test_one_read_returns_all_records_that_have_arrived(key):
    """A launcher reads a joined worker's connection only once per poll."""
    left, right = socket.socketpair()
    with (
        contextlib.closing(SecureSocket(left, key, server_side=False)) as client,
        contextlib.closing(SecureSocket(right, key, server_side=True)) as server,
    ):
        for end in [client, server] * 3:  # the handshake
            with pytest.raises(BlockingIOError):
                end.recv(1)
        for number in range(30):
            client.sendall(bytes([number]))
        client.close()
        assert server.recv(20) == bytes(range(20))
        assert server.recv(20) == bytes(range(20, 30))
        assert server.recv(20) == b""
