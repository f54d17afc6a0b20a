"""Encrypted, mutually authenticated connections between processes that hold the same key file.

The file contains a private key and a self-signed certificate. Both sides present that certificate and accept no other,
so no certificate authority or hostname check is needed. Connections use TLS 1.3 through Python's ssl module.
"""

from __future__ import annotations

import datetime
import os
import re
import socket
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import cast

from weft.errors import ConfigError, reject_urls
from weft.machine.descriptors import wait_ready
from weft.machine.linux import descriptor_path, memory_file

YEARS = 10
PARTY_NAME = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}"
PUBLIC_SUFFIX = ".pub"
PARTY_HOST = "party.weft.invalid"  # the host name in every named certificate, which is pinned and needs no real one
RECORD_BYTES = 16 << 10  # maximum plaintext size of a TLS record
CERTIFICATE = re.compile(r"^-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL | re.MULTILINE)


def make_key(path: Path, name: str | None = None) -> None:
    """Write a new key file that only its owner can read. Raise ConfigError if it exists or cannot be written.

    With a ``name``, the key belongs to one site or server, and its certificate is also written to a .pub file.
    """
    reject_urls(file=path)
    secret = new_key(name)
    try:
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(secret)
        if name:
            Path(f"{path}{PUBLIC_SUFFIX}").write_bytes(secret[secret.index(b"-----BEGIN CERTIFICATE") :])
    except FileExistsError:
        raise ConfigError(
            f"{path} already exists, and replacing it would lock out everyone who has the old key. Use another name, "
            "or remove the file."
        ) from None
    except OSError as error:
        raise ConfigError(f"Cannot write {path}: {error.strerror}.") from error


def new_key(name: str | None = None) -> bytes:
    """Return the content of a new key file: a private key, followed by its self-signed certificate."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    if name is not None and not re.fullmatch(PARTY_NAME, name):
        raise ConfigError(
            f"--name {name!r} is invalid. Use up to 63 ASCII letters, digits, and the characters - _ and ."
        )
    key = ec.generate_private_key(ec.SECP256R1())
    serial = x509.random_serial_number()
    attributes = [x509.NameAttribute(x509.NameOID.COMMON_NAME, name or "weft")]
    if name:  # TLS looks up trusted certificates by their subject, so each needs its own
        attributes.append(x509.NameAttribute(x509.NameOID.SERIAL_NUMBER, f"{serial:x}"))
    now = datetime.datetime.now(datetime.UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name(attributes))
        .issuer_name(x509.Name(attributes))
        .public_key(key.public_key())
        .serial_number(serial)
        .not_valid_before(now - datetime.timedelta(days=1))  # allows for clock skew
        .not_valid_after(now + datetime.timedelta(days=365 * YEARS))
        .add_extension(x509.BasicConstraints(ca=not name, path_length=None if name else 0), critical=True)
    )
    if name:
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(PARTY_HOST)]), critical=False)
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return secret + certificate


@contextmanager
def key_in_memory(key: bytes) -> Iterator[str]:
    """Yield a path at which this user's processes can read ``key``, without storing it on any disk."""
    try:
        fd = memory_file("weft-key", secret=True)
    except OSError as error:
        raise ConfigError(
            f"Cannot keep the run's TLS key in memory: memfd_create failed ({error.strerror}), and there is no "
            "writable tmpfs. Mount one at /dev/shm."
        ) from error
    with open(fd, "wb", buffering=0) as file:
        os.fchmod(fd, 0o600)
        file.write(key)
        yield descriptor_path(fd)


class _PinnedContext(ssl.SSLContext):
    certificate: bytes  # DER


class _PinnedSocket(ssl.SSLSocket):
    """A socket whose handshake fails unless the peer presents the same certificate as this side."""

    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        # OpenSSL also accepts certificates that ours has signed.
        if self.getpeercert(binary_form=True) != cast(_PinnedContext, self.context).certificate:
            raise ssl.SSLCertVerificationError("the peer has a different key file")


@cache
def context_of(path: str, server_side: bool) -> ssl.SSLContext:
    """Return a TLS context that trusts only the first certificate in the key file at ``path``.

    Raises:
        ConfigError: If the file cannot be read or is not a valid key file.
    """
    reject_urls(key=path)
    context = _PinnedContext(ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the certificate need not be self-signed
    context.sslsocket_class = _PinnedSocket
    try:
        context.load_cert_chain(path)
        leaf, *_ = CERTIFICATE.findall(Path(path).read_text("latin-1"))
        context.certificate = ssl.PEM_cert_to_DER_cert(leaf)
        context.load_verify_locations(cadata=context.certificate)
    except (OSError, ValueError) as error:
        why = (
            "is not a valid key file"
            if isinstance(error, ssl.SSLError | ValueError)
            else f"cannot be read: {error.strerror}"
        )
        raise ConfigError(f"key={path!r} {why}. Check the path, or create a key file with `weft key FILE`.") from error
    return context


class SecureSocket:
    """A minimal TLS socket that is non-blocking except in ``sendall``. The handshake happens during the first I/O."""

    def __init__(self, sock: socket.socket, key: str, server_side: bool) -> None:
        sock.setblocking(False)
        self._timeout_s = 0.0
        self._verified = False
        self._ssl = context_of(key, server_side).wrap_socket(
            sock, server_side=server_side, do_handshake_on_connect=False
        )
        #: Whether TLS must receive data before it can send more.
        self.awaits_read = False
        self.fileno = self._ssl.fileno
        self.close = self._ssl.close
        self.setsockopt = self._ssl.setsockopt
        self.getsockname = self._ssl.getsockname
        self.getpeername = self._ssl.getpeername
        self.pending = self._ssl.pending

    def setblocking(self, flag: bool) -> None:
        """Do nothing, because this socket is always non-blocking."""

    def settimeout(self, seconds: float) -> None:
        """Set the timeout of ``sendall``."""
        self._timeout_s = seconds

    def _verify(self) -> None:
        """Run the handshake explicitly, because an implicit one would skip the certificate comparison."""
        if not self._verified:
            self._ssl.do_handshake()
            self._verified = True

    def recv_into(self, buffer: memoryview | bytearray) -> int:
        try:
            self._verify()
            return self._ssl.recv_into(buffer)
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise BlockingIOError from None

    def recv(self, most: int) -> bytes:
        """Return up to ``most`` of the bytes that have arrived. A TLS read stops at the end of a record."""
        try:
            self._verify()
            record = self._ssl.recv(most)
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise BlockingIOError from None
        data = bytearray(record)
        with suppress(OSError):  # the next call reports a broken connection
            while record and len(data) < most:
                record = self._ssl.recv(most - len(data))
                data += record
        return bytes(data)

    def sendmsg(self, views: Sequence[memoryview]) -> int:
        """Send as much of ``views`` as possible without blocking, and return the number of bytes sent."""
        sent = 0
        for view in views:
            while len(view):
                try:
                    count = self._send(view[:RECORD_BYTES])
                except BlockingIOError:
                    if sent:
                        return sent
                    raise
                sent = sent + count
                view = view[count:]
        return sent

    def _send(self, view: memoryview) -> int:
        self.awaits_read = False
        try:
            self._verify()
            return self._ssl.send(view)
        except ssl.SSLWantReadError:
            self.awaits_read = True
            raise BlockingIOError from None
        except ssl.SSLWantWriteError:
            raise BlockingIOError from None

    def sendall(self, data: bytes) -> None:
        left = memoryview(data)
        until = time.monotonic() + self._timeout_s
        while len(left):
            try:
                left = left[self._send(left[:RECORD_BYTES]) :]
            except BlockingIOError:
                wait_s = until - time.monotonic()
                if wait_s <= 0:
                    raise TimeoutError(
                        "timed out while sending, because the peer is not reading from the connection"
                    ) from None
                wait_ready([self], wait_s, write=not self.awaits_read)


Stream = socket.socket | SecureSocket


def secured(sock: socket.socket, key: str, server_side: bool) -> Stream:
    """Wrap ``sock`` in TLS with the key file ``key``, or return it unchanged if ``key`` is empty."""
    return SecureSocket(sock, key, server_side) if key else sock
