"""The versions that must be equal on all hosts of a run."""

from __future__ import annotations

import ast
import contextlib
import hashlib
import importlib.metadata
import platform
from collections.abc import Sequence
from pathlib import Path

from weft.version import __version__

GREETING = b"weft agent "  # starts the line with the versions, which any release must be able to read


def versions() -> dict[str, str]:
    """Return this host's versions. Builds of one torch release, and patch releases of Python, count as equal."""
    try:
        torch = importlib.metadata.version("torch").partition("+")[0]
    except importlib.metadata.PackageNotFoundError:
        torch = "not installed"
    return {
        "weft": f"{__version__}, code {digest_of(sorted(Path(__file__).parents[2].rglob('*.py')))}",
        "torch": torch,
        "python": ".".join(platform.python_version_tuple()[:2]),
    }


def imported_files(module: str, folder: Path) -> dict[str, str]:
    """Return the digests of the files in ``folder`` that ``module`` imports, directly or not, by path.

    ``module`` is a dotted name or the path of a file, which is itself left out. Nothing is imported.
    """

    def files_of(name: str, base: Path) -> list[Path]:
        parts = [part for part in name.split(".") if part]
        stems = [base.joinpath(*parts[:count]) for count in range(1, len(parts) + 1)]
        return [path for stem in stems for path in (Path(f"{stem}.py"), stem / "__init__.py") if path.is_file()]

    found = [Path(module)] if module.endswith(".py") else files_of(module, folder)
    for path in found:  # which grows meanwhile
        with contextlib.suppress(OSError, SyntaxError, ValueError, IndexError):  # the real import reports it
            for node in ast.walk(ast.parse(path.read_bytes())):
                if isinstance(node, ast.Import | ast.ImportFrom):
                    level, package = getattr(node, "level", 0), getattr(node, "module", None) or ""
                    base = path.parents[level - 1] if level else folder
                    for alias in node.names:
                        found += [new for new in files_of(f"{package}.{alias.name}", base) if new not in found]
    return {str(path): digest_of([path]) for path in found if str(path) != module}


def digest_of(paths: Sequence[Path]) -> str:
    found = hashlib.sha256()
    for path in paths:
        try:
            found.update(path.name.encode() + b"\0" + path.read_bytes() + b"\0")
        except OSError:
            return "cannot be read"
    return found.hexdigest()[:12] if paths else "not found"
