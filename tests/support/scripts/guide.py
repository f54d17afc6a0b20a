"""The results of the example scripts of the guide to attached scripts."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path
from typing import Any

import torch

ROOT = Path(__file__).parents[3]
SHORT = {"classifier": "--epochs 2", "gpt": "--steps 10 --no-amp", "accelerate": "--epochs 2"}


def path_of(name: str, when: str) -> Path:
    return ROOT / "examples" / "scripts" / f"{name}_{when}.py"


def trained(name: str, when: str, arguments: str, dtype: torch.dtype = torch.float64) -> tuple[Any, float]:
    """Run an example, and return its parameters and the last metric that it prints."""
    torch.set_default_dtype(dtype)
    sys.argv = [name, *arguments.split()]
    names = runpy.run_path(str(path_of(name, when)), run_name="__main__")
    if name == "gpt":
        return names["model"].state_dict(), names["run"].mean(names["loss"].item()) if "run" in names else names[
            "loss"
        ].item()
    return names["model"].state_dict(), names["correct"] if "correct" in names else int(names["hits"].sum())
