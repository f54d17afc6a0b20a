"""A private PostgreSQL server on loopback, and a proxy that drops its connections at chosen requests."""

from __future__ import annotations

import contextlib
import os
import secrets
import select
import shutil
import signal
import socket
import socketserver
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests.support.ports import free_port

from weft.machine.linux import die_with_parent

INITDB = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
ACCOUNT = {"user": "nobody"} if os.geteuid() == 0 else {}  # PostgreSQL does not run as root


class Postgres:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.password = secrets.token_hex(8)
        (folder / "password").write_text(self.password)
        if ACCOUNT:
            shutil.chown(folder, **ACCOUNT)
            shutil.chown(folder / "password", **ACCOUNT)
        options = "--no-sync --no-locale -E UTF8 -A md5 -U weft --pwfile password -D data"
        subprocess.run([INITDB, *options.split()], cwd=folder, check=True, timeout=120, **ACCOUNT)
        self.port = free_port()

    def start(self) -> None:
        import psycopg

        program = Path(INITDB).resolve().with_name("postgres")
        self.process = subprocess.Popen(
            [program, "-D", "data", "-F", "-h", "127.0.0.1", "-p", str(self.port), "-k", ""],
            cwd=self.folder,
            preexec_fn=partial(die_with_parent, os.getpid(), signal.SIGQUIT),
            **ACCOUNT,
        )
        until = time.monotonic() + 60
        while time.monotonic() < until and self.process.poll() is None:
            with contextlib.suppress(psycopg.OperationalError):
                self.sql("SELECT 1")
                return
            time.sleep(0.05)
        pytest.fail("PostgreSQL did not start")

    def stop(self) -> None:
        self.process.send_signal(signal.SIGINT)
        self.process.wait(60)

    def url(self, port: int = 0) -> str:
        return f"postgresql+psycopg://weft:{self.password}@127.0.0.1:{port or self.port}/postgres"

    def sql(self, statement: str) -> list[Any]:
        import psycopg

        with psycopg.connect(self.url().replace("+psycopg", ""), autocommit=True, connect_timeout=30) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []


@contextlib.contextmanager
def postgres() -> Iterator[Postgres]:
    pytest.importorskip("psycopg")
    if INITDB is None:
        pytest.skip("PostgreSQL is not installed")
    with tempfile.TemporaryDirectory(prefix="weft-postgres-", dir="/tmp") as folder:  # which any user can reach
        server = Postgres(Path(folder))
        try:
            server.start()
            yield server
        finally:
            server.stop()


@contextlib.contextmanager
def proxy(port: int, drops: Callable[[bytes], bool], delay_s: float = 0.0) -> Iterator[int]:
    """Forward connections to ``port``, and yield the proxy's own port.

    If ``drops(request)`` is True, the client is disconnected, but the server still gets the request after ``delay_s``.
    """

    class Forward(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            client = self.request
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 60) as server:
                while ready := select.select([client, server], [], [], 60)[0]:
                    data = ready[0].recv(1 << 16)
                    if not data:
                        return
                    if ready[0] is server:
                        client.sendall(data)
                        continue
                    if drops(data):
                        client.shutdown(socket.SHUT_RDWR)
                        time.sleep(delay_s)
                    server.sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Forward) as listener:
        listener.daemon_threads = True
        threading.Thread(target=listener.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield listener.server_address[1]
        finally:
            listener.shutdown()
