"""Pinned imports find what ordinary imports find."""

import importlib
import shutil
import sys
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder
from pathlib import Path

import pytest

from weft.config import TaskRef
from weft.user_code.pinned_sources import pin, read_sources


@pytest.fixture
def launch(tmp_path, monkeypatch):
    """Return a function that writes some files, and pins a task that imports ``pinme.own``."""
    entries = [str(tmp_path / "code"), str(tmp_path / "site-packages"), tmp_path]  # Python ignores a Path
    monkeypatch.setattr(sys, "path", entries + sys.path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))

    def launch(*files, source="VALUE = 1"):
        for name in files:
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(source)
        (tmp_path / "code/task.py").write_text("import pinme.own")
        pin(read_sources(TaskRef("t", f"{tmp_path}/code/task.py:T")))

    yield launch
    pin({})
    for name in ("pinme", "pinme.own", "pinme.other"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    "files",
    [
        ("code/pinme/own.py", "site-packages/pinme/__init__.py"),
        ("code/pinme.py", "site-packages/pinme/__init__.py"),
        ("code/pinme.py", "code/pinme/__init__.py"),
        ("code/pinme.py", f"code/pinme{EXTENSION_SUFFIXES[0]}"),
        ("code/pinme/own.py", "pinme.py"),
    ],
)
def test_the_same_file_wins(launch, files):
    launch(*files)
    assert importlib.util.find_spec("pinme").origin == PathFinder.find_spec("pinme").origin


def test_a_host_without_the_code_keeps_the_installed_part_of_a_namespace(launch, tmp_path):
    launch("code/pinme/own.py", "site-packages/pinme/other.py")
    shutil.rmtree(tmp_path / "code")
    assert [importlib.import_module(f"pinme.{name}").VALUE for name in ("own", "other")] == [1, 1]


def test_a_regenerated_module_is_reported(launch, tmp_path, capsys):
    launch("code/pinme.py")
    (tmp_path / "code/pinme.py").write_text("VALUE = 2")
    assert importlib.import_module("pinme").VALUE == 1
    assert "pinme.py differs" in capsys.readouterr().err


def test_a_package_is_listed_once(launch, monkeypatch):
    listed = []
    glob = Path.glob
    monkeypatch.setattr(Path, "glob", lambda path, pattern: listed.append(path) or glob(path, pattern))
    launch("code/pinme/__init__.py", "code/pinme/own.py", source="from pinme import a, b, c")
    assert len(listed) == 1
