"""Atomic and durable file writes."""

from __future__ import annotations

import os
from pathlib import Path


def temporary_path(path: Path) -> Path:
    """Return the temporary path at which ``path`` is written before it is renamed."""
    return path.parent / f".{path.name}.part"


def write_atomically(path: Path, data: bytes, durable: bool = False) -> None:
    """Write a file atomically. With ``durable``, the new content survives a power failure once this returns."""
    partial = temporary_path(path)
    try:
        with partial.open("wb") as file:
            file.write(data)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        partial.replace(path)
        if durable:
            fsync_directory(path.parent)
    finally:
        partial.unlink(missing_ok=True)


def fsync_directory(path: Path) -> None:
    """Make new and renamed entries of the directory ``path`` survive a power failure."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
