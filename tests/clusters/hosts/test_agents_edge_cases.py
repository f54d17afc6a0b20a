"""Runs on several hosts whose files differ, and the copy that one of them keeps."""

import shutil
import signal
import sys
import time

import msgspec
import psutil
import pytest
from tests.support.machines.ssh_runs import TASK, Run, assert_clean, assert_equals_one_host, output_of

from weft.clusters.agents.kept_copy import KeptCopy
from weft.config import Config, TaskRef
from weft.job import validation
from weft.storage.run_folder import ORIGIN, RunFolder
from weft.user_code.pinned_sources import read_sources
from weft.utils.run_origin import Origin

ON_SHARDS = """
from weft.data import Shards

def convert(columns):
    return torch.tensor(columns["x"])[:, None].expand(-1, 6).double(), torch.tensor(columns["y"])[:, None].double()

Portable.data = lambda self: (Shards("data.csv", batch_transform=convert, split=2),) * 2
"""


def test_imported_files_are_found_without_importing_them(tmp_path):
    files = {
        "task.py": "import torch, a\ndef model():\n    from nets.deep import b",
        "a.py": "import task, broken",
        "broken.py": "def",
        "nets/deep/__init__.py": "",
        "nets/deep/b.py": "from .. import c\nfrom .d import Name",
        "nets/deep/d.py": "",
        "nets/c.py": "",
        "unused.py": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    wanted = {str(tmp_path / name) for name in files.keys() - {"unused.py"}}
    for place in ("task", tmp_path / "task.py"):
        assert read_sources(TaskRef("t", f"{place}:T"), str(tmp_path)).keys() == wanted


def test_a_duplicate_of_the_run_folder_does_not_count_as_shared(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    folder = RunFolder.create(tmp_path / "run")
    folder.write(ORIGIN, Origin(id="same"))
    with folder.locked():
        assert KeptCopy.unless_shared(str(folder.path), "same") is None
    with KeptCopy.unless_shared(str(folder.path), "same") as copy:
        assert copy.folder.path.is_relative_to(tmp_path / "state")


def test_the_settings_of_a_copy_are_valid_on_one_host(tmp_path):
    config = Config(task=TaskRef(name="t"), pattern="ps", workers=2, min_workers=2, cluster="hosts", hosts="a:1,b:1")
    validation.check(config)
    with KeptCopy(tmp_path / "state" / "copies" / "run") as copy:
        copy.write_settings(msgspec.to_builtins(config), {})
        validation.check(copy.folder.config())


@pytest.mark.multiprocess
@pytest.mark.hosts
def test_hosts_get_the_code_and_variables_of_the_launcher_and_wait_while_it_is_suspended(hosts):
    a, b, _ = hosts
    a.path("helper.py").write_text("import os\nassert os.environ['TOKEN'] == os.environ['PYTORCH_X'] == 'sec' + 'ret'")
    b.path("helper.py").write_text("raise ValueError('stale')")  # and c has none
    a.path("task.py").write_text(f"{TASK.read_text()}\nimport helper")
    run = Run(a, "--hosts b,c --env TOKEN --steps 100", brake=True, env={"TOKEN": "secret", "PYTORCH_X": "secret"})
    run.train(2)
    assert not any("secret" in str(each.cmdline()) for each in psutil.Process(run.process.pid).children())
    run.process.send_signal(signal.SIGSTOP)
    time.sleep(7)
    run.process.send_signal(signal.SIGCONT)
    run.finish()
    assert not run.events("failed")
    assert not any("secret" in path.read_text() for path in run.folder.glob("*.json*"))
    assert_clean(*hosts)


@pytest.mark.multiprocess
@pytest.mark.hosts
@pytest.mark.parametrize(("last", "status"), [(0, 0), (1, 2)])
def test_shards_are_compared_by_content(hosts, last, status):
    a, b, _ = hosts
    a.path("task.py").write_text(TASK.read_text() + ON_SHARDS)
    for host, y in ((a, 0), (b, last)):
        host.path("data.csv").write_text("x,y\n" + "".join(f"{k / 100},{k % 3}\n" for k in range(99)) + f"1,{y}\n")
    assert ("checksum mismatch" in Run(a, "--hosts a,b").finish(status)) == bool(status)


@pytest.mark.multiprocess
@pytest.mark.hosts
def test_resume_needs_neither_the_key_file_nor_the_current_directory_on_other_hosts(hosts):
    a, b, _ = hosts
    output_of(a.weft("key", "secret"))
    shutil.copy(TASK, b.path("needed"))
    run = Run(a, f"--hosts b:2 --key {a.disk}/secret -t needs=needed --steps 60", brake=True)
    run.train(2)
    run.process.send_signal(signal.SIGINT)
    output_of(run.process, status=130)
    run.brake.unlink()
    output_of(a.popen(["env", "--chdir=run", sys.executable, "-m", "weft", "resume", "."]))
    assert_equals_one_host(run.folder, "-w 2 --steps 60")
    assert_clean(*hosts)


@pytest.mark.multiprocess
@pytest.mark.hosts
def test_the_copy_on_another_host_keeps_a_secret_private(hosts):
    a, b, _ = hosts
    a.path("task.py").write_text(TASK.read_text().replace('needs: str = ""', 'needs: str = "", hf_token: str = ""'))
    run = Run(a, "--hosts a,b --steps 100 -t hf_token=made-up-0123456789", brake=True)
    run.wait_until(lambda: run.events("copied"))
    (copy,) = b.path().glob("state/weft/copies/*")
    files = [path for path in copy.rglob("*.*") if path.is_file() and not path.name.startswith(".")]
    holders = [path for path in files if b"made-up-0123456789" in path.read_bytes()]
    assert [(path.name, path.stat().st_mode & 0o777) for path in holders] == [("secret-options.json", 0o600)]
    run.finish()
    assert_clean(*hosts)
