"""Counted nouns in messages."""

from __future__ import annotations


def counted(number: int, noun: str) -> str:
    """Format a number with a regular noun: "1 step" or "2 steps"."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
