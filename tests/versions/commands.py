"""The installed ``weft`` command."""

import os
import re
import subprocess
import sys
from pathlib import Path

TIMEOUT_S = 900
ENVIRONMENT = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}


def shell(command: str, status: int = 0) -> str:
    """Run ``command``, check that it exits with ``status`` and without a Python warning, and return its output."""
    done = subprocess.run(command, shell=True, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT_S)
    output = done.stdout + done.stderr
    assert done.returncode == status, output
    assert not re.search(r"\w+Warning: ", output), output
    return " ".join(output.split())
