"""Starts the fork server of `weft run` first, so that it imports torch while the command line is loaded and parsed."""

from __future__ import annotations

import atexit
import contextlib
import os
from collections.abc import Sequence

from weft.clusters.fork_server_client import ForkServerClient
from weft.clusters.launchers import torchrun_variables
from weft.errors import WeftError

NOT_LOCAL = ("-h", "--help", "--hosts", "--cluster")  # with these options, a run may need no fork server, or another

_servers: list[ForkServerClient] = []


def start_early(arguments: Sequence[str], preload: Sequence[str]) -> None:
    """Start a fork server if these arguments describe a local run. The run itself reports any error."""
    with contextlib.suppress(WeftError, OSError):
        if not any(word.startswith(NOT_LOCAL) for word in arguments) and not torchrun_variables(os.environ):
            _servers.append(ForkServerClient(preload))
            atexit.register(_servers[0].kill)


def take_early_server(preload: Sequence[str]) -> ForkServerClient | None:
    """Return the server of ``start_early``, if there is one. The caller must close it."""
    if not _servers or not _servers[0].wake(preload):
        return None
    atexit.unregister(_servers[0].kill)
    return _servers.pop()
