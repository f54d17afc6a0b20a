"""Lookup of the source line that called a collective, for use in error messages."""

from __future__ import annotations

import os
import sys
from types import CodeType

_HERE = os.path.dirname(os.path.abspath(__file__)) + os.sep
_PACKAGES = os.path.dirname(os.path.dirname(os.path.dirname(_HERE))) + os.sep  # the directory that contains weft
_SKIPPED = (
    _HERE,
    os.path.dirname(os.__file__) + os.sep + "contextlib.py",
    os.path.join(_PACKAGES, "weft", "patterns", "custom", "worker.py"),  # it only forwards the user's collectives
)

_is_ours: dict[CodeType, bool] = {}
_sites: dict[tuple[CodeType, int], str] = {}
MAX_SITES = 10_000  # bounds the cache if code objects are created repeatedly


def call_site() -> str:
    """Return the file and line of the nearest caller outside ``weft.comm``, such as "train.py:12"."""
    frame = sys._getframe(1)
    while True:
        code = frame.f_code
        ours = _is_ours.get(code)
        if ours is None:
            ours = _is_ours[code] = code.co_filename.startswith(_SKIPPED)
        if not ours or frame.f_back is None:
            break
        frame = frame.f_back
    key = (code, frame.f_lasti)
    site = _sites.get(key)
    if site is None:
        if len(_sites) >= MAX_SITES:
            _sites.clear()
            _is_ours.clear()
        site = _sites[key] = f"{_short(code.co_filename)}:{frame.f_lineno}"
    return site


def _short(path: str) -> str:
    """Return ``path`` relative to the working directory or to the directory that contains weft, if possible."""
    for start in (os.getcwd() + os.sep, _PACKAGES):
        if path.startswith(start):
            return path[len(start) :]
    return path
