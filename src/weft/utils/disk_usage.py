"""The size of files and folders."""

from __future__ import annotations

import stat
from pathlib import Path


def size_of(path: Path) -> int:
    """Return the bytes in a file or folder, without following links. What is deleted meanwhile counts as 0."""
    try:
        status = path.lstat()
        return sum(map(size_of, path.iterdir())) if stat.S_ISDIR(status.st_mode) else status.st_size
    except OSError:
        return 0
