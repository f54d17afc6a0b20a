"""The undo journal restores files that are changed through hard links or in new folders."""

import subprocess
import sys

import pytest

from weft.scripts.file_guard import undo

pytestmark = pytest.mark.multiprocess

GUARD = """
import os, pathlib, shutil, sys
from weft.scripts.file_guard import FileGuard
sys.addaudithook(FileGuard(pathlib.Path(sys.argv[1])))
"""
SCRIPTS = {
    "link": "os.link('model', 'latest')",
    "write through a link": "os.link('model', 'latest'); open('latest', 'w').close()",
    "replace with a link": "os.remove('best'); os.link('model', 'best')",
    "clear a missing folder": "shutil.rmtree('runs/a', ignore_errors=True); os.makedirs('runs/a')",
    "create parents": "pathlib.Path('runs/a').mkdir(parents=True)",
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_undo_restores_the_folder(tmp_path, name):
    work = tmp_path / "work"
    journal = tmp_path / "check" / "journal"
    work.mkdir()
    journal.mkdir(parents=True)
    files = {"model": "newest weights", "best": "best weights"}
    for file, text in files.items():
        (work / file).write_text(text)

    subprocess.run([sys.executable, "-c", GUARD + SCRIPTS[name], journal], cwd=work, check=True, timeout=100)
    undo(journal)
    assert {path.name: path.is_file() and path.read_text() for path in work.iterdir()} == files
