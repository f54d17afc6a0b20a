"""The privacy that all runs of a comparison or a study must have, so that none of them exposes the data."""

from __future__ import annotations

from weft.engine.pattern import Pattern


def strongest_protection(*patterns: Pattern) -> str:
    """Return "privacy" if one of the patterns has that option on, or else "secure" if one has that, or else ""."""
    if any(each.common_options.privacy for each in patterns):
        return "privacy"
    return "secure" if any(each.common_options.secure for each in patterns) else ""
