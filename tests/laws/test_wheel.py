"""The wheel law: built, installed clean, it runs a step of every pattern it lists."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from weft.patterns.registry import PATTERNS

ROOT = Path(__file__).parents[2]
TOLD = {"mesh": ["-o", "tensor=2"], "federated": ["-o", "clients=4"]}  # what these cannot do without
IN_TURN = """
import json, sys, weft, weft.cli

with weft.warm():
    for command in json.loads(sys.argv[1]):
        weft.cli.app(command, standalone_mode=False)
"""


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.multiprocess
def test_the_built_wheel_runs_every_pattern(tmp_path: Path) -> None:
    build = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", str(tmp_path / "dist"), str(ROOT)]
    subprocess.run(build, check=True, capture_output=True, timeout=110)
    (wheel,) = (tmp_path / "dist").glob("*.whl")
    site = tmp_path / "site"
    install = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--no-deps",
        "--no-index",
        "--target",
        str(site),
        str(wheel),
    ]
    subprocess.run(install, check=True, capture_output=True, timeout=110)
    env = os.environ | {"PYTHONPATH": str(site)}

    def python(*arguments: str) -> str:
        done = subprocess.run(
            [sys.executable, *arguments], env=env, cwd=tmp_path, capture_output=True, text=True, timeout=110
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    where = python("-c", "import weft; print(weft.__file__)").strip()
    assert where.startswith(str(site)), "not the wheel's"
    assert (site / "weft" / "py.typed").exists()
    run = ["run", "digits-mlp", "--workers", "2", "--steps", "1", "--json"]
    assert json.loads(python("-m", "weft.cli", *run).splitlines()[-1])["steps"] == 1
    commands = [[*run, "--pattern", name, *TOLD.get(name, [])] for name in PATTERNS]
    results = python("-c", IN_TURN, json.dumps(commands)).splitlines()
    assert [json.loads(line)["steps"] for line in results] == [1] * len(PATTERNS)
