"""The versions of installed libraries, read without importing them."""

from __future__ import annotations

import re
import sys


def installed_version(library: str) -> str:
    if version := getattr(sys.modules.get(library), "__version__", None):
        return str(version)
    import importlib.metadata  # slow to import, and every helper process imports this module

    try:
        return importlib.metadata.version(library)
    except importlib.metadata.PackageNotFoundError:
        return "(unknown version)"


def is_older(library: str, version: str) -> bool:
    """Return True if ``library`` is known to be older than ``version``. A nightly build counts as its release."""
    installed = _major_and_minor(installed_version(library))
    return bool(installed) and installed < _major_and_minor(version)


def _major_and_minor(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
