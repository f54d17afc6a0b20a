"""The version of a script's code, for the record of its run."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from weft.config import TaskRef
from weft.job.task_source import source_of
from weft.scripts.spec import ScriptSpec
from weft.user_code.pinned_sources import INSTALLED, read_sources
from weft.utils.run_record import CodeVersion, code_version


def script_version(spec: ScriptSpec | None) -> CodeVersion:
    """Describe the script that ``spec`` launches, or without a spec, the one that this process runs."""
    file = spec.command[0] if spec else getattr(sys.modules["__main__"], "__file__", "")
    if spec and spec.is_module:
        folders = [os.getcwd(), *sys.path]
        file = str(source_of(f"{file}.__main__", folders) or source_of(file, folders))

    # In a notebook, or with an installed program, the user's project is the working directory.
    if not os.path.isfile(file) or INSTALLED.search(file):
        return code_version(Path(), ())
    return code_version(Path(file), read_sources(TaskRef(name="", target=f"{file}:")).values())
