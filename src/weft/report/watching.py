"""The server of `weft report --watch`, which serves one page on the loopback address."""

from __future__ import annotations

import contextlib
import re
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from weft.clusters.port_token import is_same_token
from weft.errors import AddressInUse, WeftError
from weft.report.html import hide_secrets
from weft.storage.run_folder import RunFolder

HOST = "127.0.0.1"
#: Other host names are rejected to prevent DNS rebinding. The port differs behind an ssh tunnel.
LOCAL_HOST = re.compile(r"(localhost|127\.0\.0\.1|\[::1\])(:\d+)?", re.IGNORECASE)
CPU_SHARE = 0.05  # of one core, so the page of a long run is rendered less often


def wait_for_start(path: Path, say: Callable[[str], None]) -> None:
    """Wait until the run in ``path`` has passed its preflight, or its launcher has exited."""

    def is_starting() -> bool:
        return RunFolder(path).writer() is not None and not RunFolder.holds_run(path)

    if is_starting():
        say(f"Waiting for the preflight of {path}")
    while is_starting():
        time.sleep(0.2)


class ReportServer(ThreadingHTTPServer):
    """A server for the page about ``folders``. ``render`` takes the nonce that allows the page's script to run."""

    def __init__(self, folders: Sequence[RunFolder], render: Callable[[str], str], port: int) -> None:
        self._folders = folders
        self._render = render
        self._lock = threading.Lock()
        self._state: object = None
        self._due_s = 0.0
        self.page()  # a damaged run fails in the terminal
        try:
            super().__init__((HOST, port), _Handler)
        except OSError as error:
            raise AddressInUse(f"Cannot listen on {HOST}:{port} ({error.strerror}). Choose another --port.") from error
        self.path = f"/{secrets.token_hex(16)}/"  # other users of the host can reach the port
        self.url = f"http://{HOST}:{self.server_port}{self.path}"

    def page(self) -> tuple[str, bytes]:
        """Return the page's ETag and content. Render it again only if a run has changed and ``CPU_SHARE`` allows."""
        with self._lock:
            state = [
                (each.writer(), each.result(), each.events.exists() and each.events.stat().st_size)
                for each in self._folders
            ]
            if state != self._state and time.monotonic() >= self._due_s:
                begin_s = time.thread_time()
                nonce = secrets.token_hex(16)
                self._page = (f'"{nonce}"', hide_secrets(self._render(nonce), *self._folders).encode())
                self._state = state
                self._due_s = time.monotonic() + (time.thread_time() - begin_s) / CPU_SHARE
            return self._page


class _Handler(BaseHTTPRequestHandler):
    server: ReportServer
    timeout = 30

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # the reader has closed the tab
            super().handle()

    def do_GET(self) -> None:
        if not LOCAL_HOST.fullmatch(self.headers.get("Host", "")):
            return self.send_error(HTTPStatus.FORBIDDEN, explain="Open the URL that `weft report` has printed")
        if not is_same_token(self.path.partition("?")[0], self.server.path):
            return self.send_error(HTTPStatus.NOT_FOUND, explain="Open the URL that `weft report` has printed")
        try:
            etag, page = self.server.page()
        except (WeftError, OSError) as error:
            return self.send_error(HTTPStatus.SERVICE_UNAVAILABLE, explain=str(error))
        is_known = self.headers["If-None-Match"] == etag
        self.send_response(HTTPStatus.NOT_MODIFIED if is_known else HTTPStatus.OK)
        self.send_header("Content-Type", "text/html; charset=utf-8")
        self.send_header("Content-Length", str(len(page)))
        self.send_header("Cache-Control", "no-store")
        self.send_header("ETag", etag)
        self.end_headers()
        if not is_known:
            self.wfile.write(page)

    def log_message(self, format: str, *args: object) -> None:
        pass
