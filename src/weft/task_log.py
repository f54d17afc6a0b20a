"""The values that a task passes to ``Task.log``."""

from __future__ import annotations

from typing import Any


def record(name: str, value: Any) -> None:
    """Record a value for the training pass that is running in this thread, if there is one."""
