"""The sections of a run's report page."""

from __future__ import annotations

SECTIONS = [
    "Learning curves",
    "Time breakdown",
    "Communication",
    "CPU and memory",
    "Events",
    "Plan",
    "Configuration",
]
