"""The command `weft` in the test's own process, whose fork server has imported torch already."""

from __future__ import annotations

import contextlib
import io
import subprocess
import sys
from pathlib import Path
from unittest import mock

from weft.cli import app
from weft.cli.exit_status import exit_status_of


def weft_command(*arguments: str, cwd: Path | None = None, check: bool = False) -> subprocess.CompletedProcess[str]:
    """Return exit status and output, like ``subprocess.run``.

    Tests of signals, pipes or the environment need a real process instead.
    """
    out, err = io.StringIO(), io.StringIO()
    with (
        mock.patch.object(sys, "argv", ["weft", *arguments]),
        mock.patch.object(sys, "path", list(sys.path)),
        contextlib.chdir(cwd or Path.cwd()),
        contextlib.redirect_stdout(out),
        contextlib.redirect_stderr(err),
    ):
        status = exit_status_of(app)
    assert status == 0 or not check, err.getvalue()
    return subprocess.CompletedProcess(["weft", *arguments], status, out.getvalue(), err.getvalue())


def target(task_class: type) -> str:
    """Return the argument by which a command names this task."""
    return f"{task_class.__module__}:{task_class.__name__}"
