"""Lists of names in messages."""

from __future__ import annotations

from collections.abc import Sequence


def abbreviate_names(names: Sequence[str]) -> str:
    shown = ", ".join(names[:3])
    if len(names) > 3:
        return f"{shown} and {len(names) - 3} more"
    return shown
