"""Access to what each release stored.

A release's folder is a copy of a user's working directory. It has one subfolder per case, the programs that the cases
ran, and ``expected/``, which holds the results that the release itself computed.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

RELEASES = Path(__file__).parent / "releases"
#: Stands for the working directory in stored files.
PROJECT = "/home/user/project"
#: Marks an empty folder, which Git would not store.
EMPTY = ".gitkeep"
#: The distance from a release's own result that counts as rounding, in float64.
TOLERANCE = 1e-9


def releases_with(case: str, tiers: Mapping[str, str] | None = None) -> list[Any]:
    """Return a pytest parameter for each release that stored ``case``. ``tiers`` moves some of them to another tier."""
    names = sorted(path.parent.name for path in RELEASES.glob(f"*/{case}"))
    tiers = tiers or {}
    assert names, f"No release stored {case}."
    assert tiers.keys() <= set(names), f"Only {names} stored {case}."
    return [pytest.param(name, marks=getattr(pytest.mark, tiers[name]) if name in tiers else ()) for name in names]


def restore(release: str, case: str, project: Path) -> Path:
    """Copy a case and the release's programs into ``project``, as if they had been stored there."""
    shutil.copytree(RELEASES / release / case, project / case, ignore=shutil.ignore_patterns(EMPTY))
    for program in (RELEASES / release).glob("*.py"):
        shutil.copy(program, project)
    replace_text(project / case, PROJECT, str(project))
    return project / case


def replace_text(folder: Path, old: str, new: str) -> None:
    """Replace a string in all text files. Binary files have lengths and checksums that this would invalidate."""
    for path in filter(Path.is_file, folder.rglob("*")):
        content = path.read_bytes()
        if b"\0" not in content:
            path.write_bytes(content.replace(old.encode(), new.encode()))


def expected_file(release: str, name: str) -> Path:
    return RELEASES / release / "expected" / name


def expected_json(release: str, case: str) -> Any:
    return json.loads(expected_file(release, f"{case}.json").read_text())
