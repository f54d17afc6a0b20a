"""The checks of ``make test-oldest`` and ``make test-latest``, which run on an installed wheel without pytest.

``python -m tests.versions.check required`` needs only Weft's required packages, and ``extras`` also the optional ones.
Further arguments select checks by the start of their name. A Python warning counts as a failure, because it often
announces what a later version breaks.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import sys
import tempfile
import traceback
import warnings
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path

from tests.versions import libraries, training

import weft

CHECKS = {"required": training.CHECKS | libraries.REQUIRED, "extras": libraries.EXTRAS}


def run_check(check: Callable[[], str | None], folder: Path) -> str:
    """Run ``check`` in the new directory ``folder``, and return its remark."""
    folder.mkdir()
    with contextlib.chdir(folder), warnings.catch_warnings(record=True) as caught:
        remark = check()
    assert not caught, [str(each) for each in caught]
    for log in folder.rglob("*.log"):
        assert not re.search(r"\w+Warning: ", log.read_text()), log.read_text()
    return remark or "ok"


def main(group: str, *selected: str) -> None:
    print(f"Python {sys.version.split()[0]}, torch {version('torch')}, {Path(weft.__file__).parent}", flush=True)
    failed = []
    with tempfile.TemporaryDirectory(prefix="weft-versions-") as root, weft.warm():
        shutil.copytree(Path(__file__).with_name("user"), Path(root, "user"))
        for number, (name, check) in enumerate(CHECKS[group].items()):
            if not name.startswith(selected or ""):
                continue
            try:
                print(f"{name:<28} {run_check(check, Path(root, str(number)))}", flush=True)
            except Exception:
                print(f"{name:<28} FAILED\n{traceback.format_exc()}", flush=True)
                failed.append(name)
    if failed:
        sys.exit(f"Failed: {', '.join(failed)}.")


if __name__ == "__main__":
    main(*sys.argv[1:])
