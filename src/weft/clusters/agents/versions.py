"""The versions that must be equal on all hosts of a run."""

from __future__ import annotations

import functools
import hashlib
import importlib.metadata
import platform
from collections.abc import Sequence
from pathlib import Path

from weft.version import __version__

GREETING = b"weft agent "  # starts the line with the versions, which any release must be able to read


@functools.cache
def versions() -> dict[str, str]:
    """Return this host's versions. Builds of one torch release, and patch releases of Python, count as equal.

    The result is computed once, because a process keeps the code that it has imported.
    """
    try:
        torch = importlib.metadata.version("torch").partition("+")[0]
    except importlib.metadata.PackageNotFoundError:
        torch = "not installed"
    return {
        "weft": f"{__version__}, code {digest_of(sorted(Path(__file__).parents[2].rglob('*.py')))}",
        "torch": torch,
        "python": ".".join(platform.python_version_tuple()[:2]),
    }


def digest_of(paths: Sequence[Path]) -> str:
    digest = hashlib.sha256()
    for path in paths:
        try:
            digest.update(path.name.encode() + b"\0" + path.read_bytes() + b"\0")
        except OSError:
            return "cannot be read"
    return digest.hexdigest()[:12] if paths else "not found"
