"""The sections of a run's report page."""

from __future__ import annotations

SECTIONS = [
    "Learning",
    "Where time went",
    "What travelled",
    "Processor and memory",
    "What happened",
    "The plan",
    "Settings in full",
]
