"""`weft run` starts its fork server before it loads the command line."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.multiprocess

PROGRAM = """
import sys
from weft.__main__ import main

def report(event, args):
    if event == "subprocess.Popen" and "weft.clusters.fork_server" in args[1]:
        print("SERVER", "LATE" if "typer" in sys.modules else "EARLY")

sys.addaudithook(report)
main()
"""


@pytest.mark.parametrize(("option", "status", "servers"), [("--steps=1", 0, 1), ("--stepz=1", 2, 1), ("--help", 0, 0)])
def test_a_run_uses_the_early_server_and_leaves_none_behind(tmp_path, option, status, servers):
    command = [sys.executable, "-c", PROGRAM, "run", "digits-mlp", option]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == status, done.stderr
    assert done.stdout.count("SERVER") == done.stdout.count("SERVER EARLY") == servers
