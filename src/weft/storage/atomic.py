"""Atomic and durable file writes."""

from __future__ import annotations

import os
from pathlib import Path
from typing import BinaryIO


class NotPrivate(OSError):
    """The file system does not keep other users from reading a file."""


def temporary_path(path: Path) -> Path:
    """Return the temporary path at which ``path`` is written before it is renamed."""
    return path.parent / f".{path.name}.part"


def write_atomically(path: Path, data: bytes, durable: bool = False, private: bool = False) -> None:
    """Write a file atomically.

    Args:
        durable: Whether the new content must survive a power failure once this returns.
        private: Whether only the owner may ever read it. Raises NotPrivate if the file system ignores that.
    """
    partial = temporary_path(path)
    try:
        with _create_private(partial) if private else partial.open("wb") as file:
            file.write(data)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        partial.replace(path)
        if durable:
            fsync_directory(path.parent)
    finally:
        partial.unlink(missing_ok=True)


def _create_private(path: Path) -> BinaryIO:
    path.unlink(missing_ok=True)  # an existing file would keep its mode and its readers
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    if os.fstat(fd).st_mode & 0o044:
        os.close(fd)
        raise NotPrivate
    return open(fd, "wb")


def fsync_directory(path: Path) -> None:
    """Make new and renamed entries of the directory ``path`` survive a power failure."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
