"""The built wheel, installed in an empty directory, runs a step of every pattern."""

from __future__ import annotations

import importlib.metadata
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import weft
from weft.patterns.registry import PATTERNS

ROOT = Path(__file__).parents[1]
REQUIRED_OPTIONS = {"mesh": ["-o", "tensor=2"], "federated": ["-o", "clients=4"]}
IN_TURN = """
import json, sys, weft, weft.cli

print(weft.__file__)
with weft.warm():
    for command in json.loads(sys.argv[1]):
        weft.cli.app(command, standalone_mode=False)
"""


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_the_built_wheel_runs_every_pattern(tmp_path: Path) -> None:
    site = tmp_path / "site"

    def python(*arguments: str | Path) -> str:
        env = os.environ | {"PYTHONPATH": str(site)}
        done = subprocess.run(
            [sys.executable, *arguments], env=env, cwd=tmp_path, capture_output=True, text=True, timeout=250
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    python("-m", "build", "--wheel", "--no-isolation", "--outdir", "dist", ROOT)
    (wheel,) = (tmp_path / "dist").glob("*.whl")
    python("-m", "pip", "install", "--no-deps", "--no-index", "--no-compile", "--target", site, wheel)
    assert (site / "weft" / "py.typed").exists()
    assert [each.version for each in importlib.metadata.distributions(path=[str(site)])] == [weft.__version__]
    run = ["run", "digits-mlp", "--workers", "2", "--steps", "1", "--json"]
    commands = [[*run, "--pattern", name, *REQUIRED_OPTIONS.get(name, [])] for name in PATTERNS]
    imported_from, *results = python("-c", IN_TURN, json.dumps(commands)).splitlines()
    assert Path(imported_from).is_relative_to(site)
    assert [json.loads(line)["steps"] for line in results] == [1] * len(PATTERNS)
