"""Runs of an installed Weft under every pattern.

``make test-latest`` executes this file to train the README's task. It may import only Weft and its required packages.
"""

from __future__ import annotations

import re
import runpy
import subprocess
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path

import torch

import weft
from weft.finished_run.difference import final_parameters
from weft.patterns.registry import PATTERNS

README = Path(__file__).parents[2] / "README.md"
REQUIRED_OPTIONS = {"mesh": ["-o", "tensor=2"], "federated": ["-o", "clients=4"]}
MAX_ERROR = 0.15  # the best linear model has a mean squared error above 0.4
TIMEOUT_S = 600


def commands(task: str, *options: str) -> dict[str, list[str]]:
    """Return the arguments of the ``weft`` command that runs ``task`` on two workers, for each pattern."""
    run = ["run", task, "--workers", "2", *options]
    return {name: [*run, "--pattern", name, *REQUIRED_OPTIONS.get(name, [])] for name in PATTERNS}


def sine_error(task: weft.Task, run_dir: Path) -> float:
    """Return the mean squared error of the model that a run has saved."""
    model = task.model()
    model.load_state_dict(final_parameters(run_dir))
    x = torch.linspace(-6, 6, 1000)[:, None]
    return (model(x) - x.sin()).square().mean().item()


def train_readme_task(folder: Path) -> list[str]:
    """Train the README's task in ``folder`` under every pattern, and return the patterns that failed."""
    (source,) = re.findall(r"```python\n(# sine\.py\n.*?)```", README.read_text("utf-8"), re.DOTALL)
    (folder / "sine.py").write_text(source)
    task = runpy.run_path(str(folder / "sine.py"))["Sine"]()
    program = Path(sys.executable).with_name("weft")

    failed = []
    for name, arguments in commands("sine.py", "--epochs", "20").items():
        command = [program, *arguments, "--run-dir", name]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=TIMEOUT_S)
        output = done.stdout + done.stderr
        error = sine_error(task, folder / name) if done.returncode == 0 else float("nan")
        print(f"{name:<10} exit status {done.returncode}, mean squared error {error:.4f}", flush=True)
        # A new version of a dependency often warns about what a later one breaks.
        if not error < MAX_ERROR or re.search(r"\w+Warning: ", output):
            print(output, flush=True)
            failed.append(name)
    return failed


def main() -> None:
    if not Path(weft.__file__).is_relative_to(sys.prefix):
        sys.exit(f"Weft was imported from {weft.__file__}, and not from the installed wheel.")
    print(f"Python {sys.version.split()[0]}, torch {version('torch')}, NumPy {version('numpy')}", flush=True)
    with tempfile.TemporaryDirectory(prefix="weft-latest-") as folder:
        if failed := train_readme_task(Path(folder)):
            sys.exit(f"These patterns failed, printed a warning or did not train: {', '.join(failed)}.")


if __name__ == "__main__":
    main()
