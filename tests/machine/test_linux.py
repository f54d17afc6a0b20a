"""The Linux calls and their fallbacks, as functions and in whole runs."""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest
from tests.support.machines.limited_linux import (
    OPTIONAL_FUNCTIONS,
    OPTIONAL_NAMES,
    limit_kernel,
    old_python_environment,
)
from tests.support.patterns.joining import events_of
from tests.support.reference import Regression, distance, train_reference

from weft.comm.tls import key_in_memory
from weft.errors import ConfigError
from weft.finished_run.difference import final_parameters
from weft.machine import linux
from weft.machine.descriptors import wait_ready

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 60
needs_seccomp = pytest.mark.skipif(os.uname().machine != "x86_64", reason="the seccomp filter is for x86-64")


@pytest.fixture
def old_build(monkeypatch):
    """Simulate a Python and a glibc that lack the calls, on a kernel that has them."""
    for name in OPTIONAL_NAMES:
        monkeypatch.delattr(os, name, raising=False)
    monkeypatch.setattr(linux, "_functions", {"syscall": linux._functions["syscall"]})


@pytest.fixture
def sandbox(monkeypatch):
    """Simulate a kernel that denies the calls."""
    deny = Mock(side_effect=OSError(errno.EPERM, "Operation not permitted"))
    for name in OPTIONAL_FUNCTIONS:
        monkeypatch.setattr(os, name, deny, raising=False)
    monkeypatch.setattr(linux, "_call", deny)


@pytest.fixture
def empty_proc(monkeypatch, tmp_path):
    monkeypatch.setattr(linux, "PROC", tmp_path)
    return tmp_path


def wait_until(condition):
    until = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.01)


@pytest.mark.parametrize("system", ["native", "old_build", "sandbox"])
def test_file_operations_have_the_same_effect_on_every_system(system, request, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(linux, "CHUNK_BYTES", 1000)
    if system != "native":
        request.getfixturevalue(system)

    with open(linux.memory_file("test"), "r+b", buffering=0) as file:
        fd = file.fileno()
        path = Path(linux.descriptor_path(fd))
        assert os.readlink(path).startswith(str(tmp_path) if system == "sandbox" else "/memfd:test")
        assert not os.get_inheritable(fd)
        assert list(tmp_path.iterdir()) == []

        file.write(b"abcdef")
        linux.extend_file(fd, 20_500)
        linux.drop_cached_pages(fd)
        assert os.fstat(fd).st_blocks * 512 >= 20_500
        assert path.read_bytes() == b"abcdef" + bytes(20_500)

        buffer = bytearray(3)
        assert linux.read_into(fd, memoryview(buffer), offset=2) == 3
        assert buffer == b"cde"
        assert linux.read_into(fd, memoryview(buffer), offset=30_000) == 0

    (tmp_path / "link").symlink_to("elsewhere")
    (tmp_path / "folder" / "content").mkdir(parents=True)
    linux.replace_link(str(tmp_path / "link"), str(tmp_path / "folder"))
    assert os.listdir(tmp_path) == ["link"]
    assert os.listdir(tmp_path / "link") == ["content"]

    read, write = linux.packet_pipe()
    with open(read, "rb", buffering=0) as reader, open(write, "wb", buffering=0) as writer:
        writer.write(b"a")
        writer.write(b"b")
        assert reader.read(10) == (b"a" if system == "native" else b"ab")


def test_a_key_never_reaches_a_disk_without_memfd(sandbox, monkeypatch):
    with key_in_memory(b"secret") as path:
        assert Path(path).read_bytes() == b"secret"
        assert os.stat(path).st_nlink == 0
        assert os.stat(path).st_mode & 0o777 == 0o600
        assert os.stat(path).st_dev == os.stat("/dev/shm").st_dev

    # A disk is mounted over the tmpfs.
    mounts = [SimpleNamespace(mountpoint="/dev/shm", fstype=kind) for kind in ("tmpfs", "ext4")]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
    with pytest.raises(ConfigError, match="no writable tmpfs"), key_in_memory(b"secret"):
        pass


def test_missing_proc_files_have_defaults(empty_proc, sandbox):
    assert linux.run_queue_time_s() == 0
    assert linux.allowed_cpus() == os.cpu_count()
    assert linux.boot_id().startswith(os.uname().nodename)
    assert linux.pid_namespace_id().startswith(linux.boot_id())
    assert linux.start_time(os.getpid()) == ""
    assert not linux.has_exited(os.getpid())


def test_shared_memory_is_measured_without_smaps_rollup(empty_proc):
    (empty_proc / "self").mkdir()
    (empty_proc / "self/smaps").symlink_to("/proc/self/smaps")
    size = 32 << 20
    before = linux.proportional_shared_bytes()
    with mmap.mmap(-1, size) as shared, mmap.mmap(-1, size, mmap.MAP_PRIVATE) as private:
        shared.write(bytes(size))
        private.write(bytes(size))
        assert linux.proportional_shared_bytes() - before == pytest.approx(size, rel=0.1)


@pytest.mark.ci
@pytest.mark.multiprocess
def test_process_state_follows_a_process_with_an_unusual_name(tmp_path):
    program = tmp_path / os.fsdecode(b"a) Z \xff")
    program.symlink_to("/bin/sh")
    with subprocess.Popen([program], stdin=subprocess.PIPE) as process:
        try:
            assert not linux.has_exited(process.pid)
            assert int(linux.start_time(process.pid)) >= int(linux.start_time(os.getpid())) > 0
            process.send_signal(signal.SIGSTOP)
            wait_until(lambda: linux.process_state(process.pid) == "T")
        finally:
            process.kill()
        wait_until(lambda: linux.has_exited(process.pid))
        assert linux.process_state(process.pid) == "Z"
    assert linux.has_exited(process.pid)


PARENT = """
import os, subprocess
from weft.machine.linux import die_with_parent

parent = os.getpid()
child = subprocess.Popen(["sleep", "600"], preexec_fn=lambda: die_with_parent(parent), start_new_session=True)
print(child.pid, flush=True)
child.wait()
"""


@needs_seccomp
@pytest.mark.ci
@pytest.mark.multiprocess
def test_a_stopped_child_dies_with_its_parent_without_prctl():
    with subprocess.Popen([sys.executable, "-c", PARENT], stdout=subprocess.PIPE, preexec_fn=limit_kernel) as parent:
        try:
            assert wait_ready([parent.stdout], TIMEOUT_S)
            child = psutil.Process(int(parent.stdout.readline()))
            (watchdog,) = child.children()
            child.suspend()
        finally:
            parent.kill()
    wait_until(lambda: not any(map(is_running, (child, watchdog))))


def is_running(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


KILLED_WORKER = """
import signal, sys, weft
from tests.support.strikes import AtSteps, Slow, send

observer = AtSteps({70: send(signal.SIGKILL, 1)})
weft.run(Slow(), workers=2, steps=120, batch=25, dtype="float64", link=sys.argv[1], run_dir=sys.argv[2], observer=observer)
"""


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("limited", "link"),
    [
        ("python", "shm"),
        pytest.param("kernel", "shm", marks=needs_seccomp),
        pytest.param("kernel", "gloo", marks=needs_seccomp),
    ],
)
def test_a_run_recovers_from_a_killed_worker_without_the_optional_calls(tmp_path, limited, link):
    run_dir = tmp_path / "run"
    options = {"env": old_python_environment(tmp_path)} if limited == "python" else {"preexec_fn": limit_kernel}
    subprocess.run([sys.executable, "-c", KILLED_WORKER, link, run_dir], cwd=ROOT, check=True, timeout=250, **options)

    (restart,) = events_of(run_dir, "restarted")
    assert restart.values["from_step"] > 0
    assert distance(final_parameters(run_dir), train_reference(Regression(), steps=120, batch=25)) < 1e-9


#: Calls and files that only weft.machine.linux may use. Ruff's banned-api cannot see strings, and comm/ is exempt from it.
LINUX_ONLY = re.compile(
    r"\b(os\.|signal\.|from (os|signal) import .*)"
    r"(memfd_|MFD_|pidfd_|P_PIDFD|eventfd|EFD_|timerfd_|setns|unshare|CLONE_|pipe2|O_DIRECT\b|O_TMPFILE|O_PATH|preadv"
    r"|pwritev|RWF_|posix_f|POSIX_FADV|sched_[gs]et|copy_file_range|splice|getrandom|\w+xattr)"
    r"|CDLL\((None|.libc\.)"
    r"|/proc/.*(stat|smaps|clear_refs|boot_id)"
)


def test_only_the_linux_module_uses_optional_calls():
    found = [
        f"{path.relative_to(ROOT)}: {line.strip()}"
        for path in (ROOT / "src").rglob("*.py")
        if path != ROOT / "src/weft/machine/linux.py"
        for line in path.read_text().splitlines()
        if LINUX_ONLY.search(line)
    ]
    assert found == [], "Use weft.machine.linux, or add the call to it with a fallback."
