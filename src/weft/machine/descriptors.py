"""Helpers for file descriptors, which also work in processes that have thousands of them."""

from __future__ import annotations

import os
import resource
import select
from collections.abc import Iterable
from typing import TYPE_CHECKING, TypeVar

from weft.errors import ConfigError

if TYPE_CHECKING:
    from _typeshed import FileDescriptorLike

File = TypeVar("File", bound="FileDescriptorLike")
MAX_POLL_MS = 2**31 - 1  # poll() takes a C int
USUAL_FILES = 64  # standard streams, logs, checkpoints and the like


def wait_ready(files: Iterable[File], timeout_s: float, write: bool = False) -> list[File]:
    """Wait until any of ``files`` is readable or disconnected, and return the ready ones, or [] on a timeout.

    If ``write`` is True, wait for writability instead. Unlike ``select.select``, this supports descriptors above 1023.
    """
    by_number = {file if isinstance(file, int) else file.fileno(): file for file in files}
    poll = select.poll()
    for number in by_number:
        poll.register(number, select.POLLOUT if write else select.POLLIN)
    return [by_number[number] for number, _ in poll.poll(min(max(0.0, timeout_s) * 1000, MAX_POLL_MS))]


def nonblocking_pipe() -> tuple[int, int]:
    """Return the read and write ends of a new pipe, both non-blocking."""
    read, write = os.pipe()
    os.set_blocking(read, False)
    os.set_blocking(write, False)
    return read, write


def allow_open_files(count: int = 1 << 16) -> None:
    """Raise this process's soft limit on open files to ``count``, as far as the hard limit permits."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < count:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(count, hard), hard))


def require_open_files(count: int, purpose: str) -> None:
    """Make room for ``count`` descriptors besides the usual ones. Raise ConfigError if the hard limit is too low."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = count + USUAL_FILES
    if hard < needed:
        raise ConfigError(
            f"{purpose} takes about {needed:,} open files in one process, but the hard limit is {hard:,}. Raise it "
            "(ulimit -Hn, LimitNOFILE in systemd, or --ulimit nofile in Docker), or use fewer processes."
        )
    if soft < 2 * needed:
        allow_open_files()
