"""URL detection for path arguments."""

from __future__ import annotations

import re


def is_url(location: object) -> bool:
    """Return True for a URL, also after ``pathlib.Path`` has turned its "://" into ":/"."""
    return bool(re.match(r"[a-zA-Z][\w+:-]+:/", str(location)))
