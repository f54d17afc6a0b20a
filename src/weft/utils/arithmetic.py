"""Integer arithmetic."""

from typing import Any, TypeVar

Integers = TypeVar("Integers", bound=Any)


def ceil_div(dividend: Integers, divisor: int | Integers) -> Integers:
    """Divide integers or arrays of them and round up, without the rounding error of floats."""
    return -(-dividend // divisor)  # type: ignore[no-any-return]
