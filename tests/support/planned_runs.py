"""Tasks for `weft explain --hardware`, and runs of its printed command on simulated GPUs of the same size."""

from __future__ import annotations

import json
import os
import resource
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support import gpus

from weft.events import read_events

TASKS = Path(__file__).with_name("models") / "planned_tasks.py"
GPUS = 4
#: In MB. Each architecture's state takes about 100 MB, so the smallest GPU needs a split model.
SIZES = (70, 130, 260)
ARCHITECTURES = ("Llama", "Gpt2", "Vit")
TIMEOUT_S = 600
LIMIT_BYTES = 2_500_000_000  # for each process that plans a large model


def limit_memory() -> None:
    resource.setrlimit(resource.RLIMIT_DATA, (LIMIT_BYTES, LIMIT_BYTES))


def weft(*arguments: str, **options: Any) -> str:
    command = [sys.executable, "-m", "weft", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, **options)
    assert done.returncode == 0, f"{shlex.join(command)}\n{done.stdout}{done.stderr}"
    return done.stdout


def explain(task: str, *flags: str, **options: Any) -> dict[str, Any]:
    return json.loads(weft("explain", f"{TASKS}:{task}", *flags, "--json", **options))


def plan_and_run(architecture: str, megabytes: int, folder: Path) -> tuple[dict[str, Any], int]:
    """Return the best layout for GPUs of this size, and the peak memory of the run that the plan's command starts."""
    plan = explain(architecture, "--hardware", f"{GPUS}xSimulated:memory={megabytes}MB:tflops=100", "--steps", "3")
    assert plan["command"], plan["advice"]
    assert not plan["missing"]

    _, *arguments = shlex.split(plan["command"])
    variables = os.environ | gpus.environment(GPUS) | {"SIMULATED_GPU_BYTES": str(megabytes * 10**6)}
    weft(*arguments, "--restarts", "0", "--run-dir", str(folder), env=variables)
    values = [event.values for event in read_events(folder / "events.jsonl") if event.kind in ("memory", "usage")]
    return plan["layouts"][0], max(each.get("peak_bytes") or each.get("peak_gpu_bytes", 0) for each in values)
