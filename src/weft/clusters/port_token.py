"""The token that a client must present at a port to which separately started programs connect.

Every user of a host can reach its loopback ports. Their tokens are therefore in files that only the owner can read.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import platform
import secrets
import tempfile
from pathlib import Path

from weft.clusters.network_interfaces import is_loopback
from weft.errors import ConfigError
from weft.storage.atomic import write_atomically

VARIABLE = "WEFT_TOKEN"  # replaces the random tokens, for clients that cannot read the files
REMEDY = f"Connect as the user who started the run, or set {VARIABLE} to the same value on both sides."


class PortToken:
    """The server's side. Close it to delete the file.

    Args:
        address: The result of the listening socket's ``getsockname``.
        key: The run's key file. TLS then admits only its holders, so no token is needed.

    Attributes:
        path: The file with the token. It is None with a key, and for a port that --insecure has opened to the network.
    """

    def __init__(self, address: tuple[str, int], key: str = "") -> None:
        self.path: Path | None = None
        self._token = "" if key else os.environ.get(VARIABLE, "")
        if not key and is_loopback(address[0]):
            self._token = self._token or secrets.token_hex(16)
            self.path = _store(self._token, address)

    def admits(self, token: str) -> bool:
        return not self._token or is_same_token(token, self._token)

    def close(self) -> None:
        """Delete the file. Call this before the port is closed, because the port's next user writes the same file."""
        if self.path is not None:
            with contextlib.suppress(OSError):
                self.path.unlink()
            self.path = None


def token_for(address: tuple[str, int]) -> str:
    """Return the token to present at ``address``, the result of ``getpeername``, or "" if this user has none."""
    for path in _paths(address):
        with contextlib.suppress(OSError):
            return path.read_text("latin-1")
    return os.environ.get(VARIABLE, "")


def is_same_token(given: object, token: str) -> bool:
    return hmac.compare_digest(str(given).encode(errors="replace"), token.encode(errors="replace"))


def _paths(address: tuple[str, int]) -> list[Path]:
    """Return the places for a port's file. A container may have no writable home, and hosts may share one."""
    state = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"))
    folders = [state.absolute() / "weft" / "tokens", Path(tempfile.gettempdir(), f"weft-tokens-{os.getuid()}")]
    return [folder / f"{platform.node()}-{address[0]}-{address[1]}" for folder in folders]


def _store(token: str, address: tuple[str, int]) -> Path:
    paths = _paths(address)
    for path in paths:
        with contextlib.suppress(OSError):
            path.parent.mkdir(0o700, parents=True, exist_ok=True)
            write_atomically(path, token.encode(), private=True)
            return path
    raise ConfigError(
        f"Cannot write the token of port {address[1]} to a private file in {paths[0].parent} or {paths[1].parent}. "
        "It keeps other users of this machine out of the run. Set XDG_STATE_HOME to a folder of your own."
    )
