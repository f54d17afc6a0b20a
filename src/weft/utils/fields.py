"""Declaration of options as dataclass fields."""

from dataclasses import field
from typing import TypeVar

T = TypeVar("T")


def option_field(default: T, doc: str) -> T:
    """Return a dataclass field with the help text that the command line and docs/options.md show."""
    return field(default=default, metadata={"doc": doc})
