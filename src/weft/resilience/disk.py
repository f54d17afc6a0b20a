"""Disk helpers that turn write failures into errors with the size, the free space and a remedy."""

from __future__ import annotations

import errno
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from weft.errors import CheckpointError, remedy_for
from weft.utils.formatting import format_bytes


def check_writable(root: Path, nbytes: int) -> None:
    """Raise CheckpointError unless ``root`` is writable and has room for ``nbytes``."""
    with writing(root, nbytes):
        root.mkdir(parents=True, exist_ok=True)
        probe = root / f".saving-probe-{secrets.token_hex(4)}"
        probe.mkdir()
        probe.rmdir()
        if free_bytes(root) < nbytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@contextmanager
def writing(path: Path, nbytes: int = 0) -> Iterator[None]:
    """Convert an OSError from writing ``nbytes`` to ``path`` into a CheckpointError."""
    free = 0
    try:
        free = free_bytes(path)  # measure it before a partial file uses it up
        yield
    except OSError as error:
        size = f"{format_bytes(nbytes)} to write, " if nbytes else ""
        remedy = remedy_for(error) or "Choose another run folder, or check the disk"
        raise CheckpointError(
            f"Cannot write {path}: {error.strerror} ({size}{format_bytes(free)} free). {remedy}."
        ) from error


def free_bytes(path: Path) -> int:
    return shutil.disk_usage(next(p for p in (path, *path.absolute().parents) if p.exists())).free
