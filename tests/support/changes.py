"""Finds the tests near a change, for `make test-changed`."""

from __future__ import annotations

import ast
import functools
import subprocess
from pathlib import Path

import pytest

#: For each folder of whole runs, the packages and modules whose changes it is the most likely to catch.
WHOLE_RUNS = {
    "clusters/hosts": ["clusters/agents"],
    "laws/data": ["data", "engine/feed"],
    "laws/data_parallel": ["patterns/allreduce", "patterns/local_sgd", "engine/gradients", "codecs", "comm"],
    "laws/federated": ["patterns/federated"],
    "laws/gossip": ["patterns/gossip"],
    "laws/hooks": ["task.py", "engine/evaluation", "engine/training"],
    "laws/memory": ["driver/planning/fitting"],
    "laws/model_parallel": ["patterns/model_parallel"],
    "laws/models": ["engine/model", "engine/preflight", "engine/step"],
    "laws/optimizers": ["engine/optimizers"],
    "laws/parameter_server": ["patterns/parameter_server"],
    "laws/pretrained": ["engine/model"],
    "laws/resume": ["resilience/checkpoint", "engine/attributes", "engine/state"],
    "trainer": ["job/task_defaults.py", "internals/trainer.py"],
}


def changed_files(commit: str, root: Path) -> list[Path]:
    """Return the Python files of the source and the tests that differ from ``commit``, including untracked ones."""
    names = []
    for arguments in ["diff", "--name-only", commit], ["ls-files", "--others", "--exclude-standard"]:
        command = ["git", *arguments, "--", "src/weft/*.py", "tests/*.py"]
        done = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=60)
        if done.returncode:
            raise pytest.UsageError(f"--changed-since needs a commit of this repository. {done.stderr}")
        names += done.stdout.splitlines()
    return [Path(name) for name in names]


def nearby_tests(changed: Path, root: Path) -> set[Path]:
    """Return the test files and the folders of tests that are near a changed file. All paths are relative to root."""
    if changed.is_relative_to("tests"):
        if changed.name.startswith("test_"):
            return {changed}
        return {changed.parent} if changed.name == "conftest.py" else importers(changed, root)
    module = changed.relative_to("src/weft")
    mirrors = ["tests" / package for package in module.parents[:-1] if (root / "tests" / package).is_dir()]
    innermost = mirrors[:1]
    runs = [Path("tests", folder) for folder, parts in WHOLE_RUNS.items() if any(map(module.is_relative_to, parts))]
    return {*innermost, *runs, *importers("weft" / module, root)}


def importers(module: Path, root: Path) -> set[Path]:
    """Return the test files that import the module directly."""
    name = ".".join(module.with_suffix("").parts)
    return {path.relative_to(root) for path in root.glob("tests/**/test_*.py") if name in imported_names(path)}


@functools.cache
def imported_names(path: Path) -> set[str]:
    names = set()
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            names.add(node.module)
            names.update(f"{node.module}.{alias.name}" for alias in node.names)
    return names
