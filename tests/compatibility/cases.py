"""The calls and commands that the recorder makes, and that the tests repeat. Stored cases depend on these values."""

from __future__ import annotations

import json
from typing import Any

DIGITS_RUN: dict[str, Any] = {
    "task": "digits-mlp",
    "task_options": {"hidden": 16},
    "workers": 2,
    "steps": 150,
    "seed": 1,
    "dtype": "float64",
}
#: Options that leave state of their own in a checkpoint.
PATTERN_OPTIONS: dict[str, dict[str, Any]] = {
    "allreduce": {"compress": "topk:0.1"},
    "localsgd": {"every": 5, "outer": "diloco"},
    "gossip": {"every": 3},
    "sharded": {},
    "tensor": {},
    "pipeline": {},
    "mesh": {"sharded": 2},
    "ps": {"servers": 2},
    "federated": {"clients": 20, "sample": 5, "server": "adam"},
}
COMPARISON: dict[str, Any] = {"patterns": "allreduce", "workers": 1, "steps": 20, "checks": False}
FRAMEWORKS = ("lightning", "trainer")


def script_command(epochs: int) -> list[str]:
    return ["launch", "--workers", "2", "--run-dir", "script", "stored_script.py", str(epochs)]


def printed_weights(output: str) -> list[float]:
    return json.loads(output.partition("WEIGHTS ")[2].splitlines()[0])


def recover_command(framework: str) -> list[str]:
    options = ["--workers", "2", "--recover", "--save-every", "6", "--run-dir", f"recover-{framework}"]
    return ["launch", *options, "framework_script.py", framework]
