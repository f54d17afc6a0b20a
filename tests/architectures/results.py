"""The stored results of the sweep."""

from __future__ import annotations

import fcntl
import json
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

RESULTS = Path(__file__).with_name("results.json")
#: The pattern of each mode with its options, and whether it trains LoRA adapters.
MODES = {
    "sharded": ("sharded", {}, False),
    "lora": ("sharded", {}, True),
    "experts": ("sharded", {"experts": 2}, False),
    "tensor": ("tensor", {}, False),
    "pipeline": ("pipeline", {}, False),
}

EQUAL = "equal"
UNCHECKED = "unchecked"  # it trains, but the comparison cannot decide
REJECTED = "rejected"
DIFFERS = "differs"  # and Weft says so
SILENT = "silent"  # it differs, and Weft does not say so
CRASHED = "crashed"
HUNG = "hung"
UNUSABLE = "unusable"  # the plain loop fails too
DENSE = "dense"  # the mode needs a mixture of experts
FORBIDDEN = (SILENT, CRASHED, HUNG)


class Outcome(NamedTuple):
    """How a run ended.

    Attributes:
        reason: For an equal run, why the check of its blocks could not decide.
        held: The percentage of the parameters that one worker holds, if it has trained.
    """

    kind: str
    reason: str = ""
    held: int = 0


@dataclass
class Results:
    """The outcomes by model and mode, and the reason for each model that could not be shrunk."""

    versions: dict[str, str] = field(default_factory=dict)
    hardware: str = ""
    not_shrunk: dict[str, str] = field(default_factory=dict)
    runs: dict[str, dict[str, Outcome]] = field(default_factory=dict)

    @classmethod
    def load(cls, path: Path = RESULTS) -> Results:
        if not path.exists():
            return cls()
        results = cls(**json.loads(path.read_text()))
        for modes in results.runs.values():
            modes.update({mode: Outcome(*values) for mode, values in modes.items()})
        return results

    def text(self) -> str:
        """Return JSON with a line per model, which keeps diffs small."""

        def by_line(table: dict) -> str:
            lines = [f"  {json.dumps(name)}: {json.dumps(table[name], sort_keys=True)}" for name in sorted(table)]
            return "{\n" + ",\n".join(lines) + "\n }"

        parts = {
            "versions": json.dumps(self.versions),
            "hardware": json.dumps(self.hardware),
            "not_shrunk": by_line(self.not_shrunk),
            "runs": by_line(self.runs),
        }
        return "{\n" + ",\n".join(f' "{key}": {text}' for key, text in parts.items()) + "\n}\n"


def store(new: Results, path: Path) -> None:
    """Add ``new`` to the file, which several sweeps may share. Results for other library versions are dropped."""
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        results = Results.load(path)
        if results.versions != new.versions:
            results = Results(new.versions)
        results.hardware = new.hardware
        for name, reason in new.not_shrunk.items():
            results.runs.pop(name, None)
            results.not_shrunk[name] = reason
        for name, modes in new.runs.items():
            results.not_shrunk.pop(name, None)
            results.runs.setdefault(name, {}).update(modes)

        staged = path.with_suffix(".tmp")
        staged.write_text(results.text())
        staged.replace(path)
    finally:
        os.close(folder)
