"""A trial sees the user's files, behaves as it would in a plain copy of them, and changes none."""

import os
import shutil
import subprocess
import sys

import pytest

from weft.scripts.isolation import collect_outputs

pytestmark = pytest.mark.multiprocess

ENTER = (
    "import sys; from weft.scripts.isolation import Mirror; sys.argv[1:] = Mirror({outputs!r}).enter(sys.argv[1:])\n"
)
LARGE = "x" * (2 << 20)  # too large to be copied up front
SCRIPTS = {
    "overwrite": "open('out/model.bin', 'w').write('new'); open('large.bin', 'w').write('new')",
    "append": "open('large.bin', 'a').write('more'); open('out/deep/log.txt', 'a').write('more')",
    "makedirs": "os.makedirs('out/deep/new', exist_ok=True); open('out/deep/new/a', 'w').write('a')",
    "rotate": "shutil.rmtree('data'); os.rename('out', 'data'); open('data/model.bin', 'a').write('!')",
    "replace": "open('t', 'w').write('new'); os.replace('t', 'out/model.bin'); os.remove('large.bin')",
    "rename and append": "os.rename('large.bin', 'old.bin'); open('old.bin', 'a').write('!')",
    "parent": "open('../beside.txt', 'a').write('more')",
    "argument": "open(sys.argv[1].partition('=')[2] + '/model.bin', 'w').write('new')",
    "user's link": "open('link/model.bin', 'w').write('new'); os.remove('out/model.bin')",
    "subprocess": "os.makedirs('out', exist_ok=True); os.system('echo new > out/small.txt; echo new > fresh.txt')",
    "shell removes": "os.system('rm -r out/*'); import subprocess; subprocess.run(['rm', '-r', 'data/a'])",
    "spawn": "import multiprocessing as m; p = m.get_context('spawn').Process(target=os.truncate, "
    "args=('out/model.bin', 1)); p.start(); p.join()",
    "chdir": "os.chdir('out/deep'); open('log.txt', 'w').write('new'); os.chdir('../..')",
    "resolve": "(pathlib.Path('link/model.bin').resolve().parent / 'model.bin').write_text('new')",
    "touch": "pathlib.Path('out/model.bin').touch(); os.chmod('large.bin', 0o600); os.remove('out/model.bin')",
    "safetensors": "import numpy, safetensors.numpy; safetensors.numpy.save_file({'a': numpy.ones(1)}, 'out/model.bin')",
    "torch": "import pickle, torch; pickle.loads(pickle.dumps(torch.save))(1, 'out/model.bin')",
}
SHOW = "\nprint(sorted((str(p), p.stat().st_size) for p in pathlib.Path().rglob('*') if p.is_file() and 'link' not in p.parts))"


def contents(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture
def home(tmp_path):
    files = {"out/model.bin": LARGE, "large.bin": LARGE, "out/small.txt": "s", "out/deep/log.txt": "l", "data/a/b": "b"}
    for name, text in (files | {"../beside.txt": "b"}).items():
        (path := tmp_path / "home" / "work" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    (tmp_path / "home" / "work" / "link").symlink_to("out")
    return tmp_path / "home"


def run(code, home):
    command = [sys.executable, "-c", f"import os, pathlib, shutil, sys\n{code}", f"--out={home}/work/out"]
    return subprocess.run(command, cwd=home / "work", capture_output=True, text=True, timeout=100)


@pytest.mark.parametrize("name", [pytest.param(n, marks=[pytest.mark.smoke] * (n == "rotate")) for n in SCRIPTS])
def test_a_trial_changes_only_its_own_copy(tmp_path, home, monkeypatch, name):
    before, outputs = contents(home), tmp_path / "trial" / "outputs"
    stamps = [(path, path.stat().st_ctime_ns) for path in home.rglob("*")]
    expected = run(SCRIPTS[name] + SHOW, plain := shutil.copytree(home, tmp_path / "plain", symlinks=True))
    found = run(ENTER.format(outputs=str(outputs)) + SCRIPTS[name] + SHOW, home)
    assert (found.returncode, found.stdout) == (0, expected.stdout), found.stderr
    monkeypatch.chdir(home / "work")
    collect_outputs(outputs)
    assert contents(home) == before
    assert [(path, path.stat().st_ctime_ns) for path, _ in stamps] == stamps
    assert os.listdir(outputs.parent) == ["outputs"] * outputs.exists()
    written = {text for path, text in contents(plain).items() if before.get(path) != text}
    assert set(contents(outputs).values()) == written


def test_a_fixed_absolute_path_is_rejected(tmp_path, home):
    os.utime(target := home / "work" / "large.bin")
    code = ENTER.format(outputs=str(tmp_path / "trial" / "outputs")) + f"open({str(target)!r}, 'w')"
    done = run("import tempfile; tempfile.tempdir = '/dev/shm'\n" + code, home)
    assert f"The script writes to {target}" in done.stderr
    assert target.read_text() == LARGE


FORKS = """
import multiprocessing, threading, time
def log():
    while True: open('log', 'a').close()
threading.Thread(target=log, daemon=True).start()
for _ in range(20): multiprocessing.Process(target=time.sleep, args=(120,), daemon=True).start()
open('model', 'w')
"""


def test_forking_while_a_thread_writes_does_not_block_later_writes(tmp_path, home):
    assert run(ENTER.format(outputs=str(tmp_path / "trial" / "outputs")) + FORKS, home).returncode == 0


UNLISTED = """
scandir, access = os.scandir, os.access  # permissions do not apply to root
os.access = lambda path, mode: path != {home!r} and access(path, mode)
def refuse(path):
    if path == {home!r}: raise PermissionError
    return scandir(path)
os.scandir = refuse
"""


def test_a_parent_folder_need_not_be_readable(tmp_path, home):
    code = UNLISTED.format(home=str(home)) + ENTER.format(outputs=str(tmp_path / "trial" / "outputs"))
    assert run(code + "print(open('out/small.txt').read())", home).stdout == "s\n"


def test_a_cache_variable_may_start_with_a_tilde(tmp_path, home, monkeypatch):
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("HF_HOME", "~/work/data")
    code = "import tempfile; tempfile.tempdir = '/dev/shm'\n"  # otherwise all of tmp_path is a temporary folder
    code += ENTER.format(outputs=str(tmp_path / "trial" / "outputs"))
    done = run(code + "pathlib.Path(os.environ['HF_HOME'], 'a/b').expanduser().write_text('new')", home)
    assert done.returncode == 0, done.stderr
    assert (home / "work/data/a/b").read_text() == "new"
