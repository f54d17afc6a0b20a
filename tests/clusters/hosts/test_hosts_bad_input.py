"""Hosts that cannot be used. The command names them, and leaves nothing behind."""

import os
import shutil
import sys
from pathlib import Path

import pytest
from tests.support.machines.ssh_runs import assert_clean, output_of

import weft

pytestmark = [pytest.mark.multiprocess, pytest.mark.hosts]


def rejected(hosts, *options, status=2, env=None):
    """Return the output of a run that must fail, on one line."""
    a = hosts[0]
    output = output_of(a.weft("run", *options, "--run-dir", "run", env=env), status)
    assert "Traceback" not in output
    assert not a.path("run").exists()
    assert_clean(*hosts)
    return " ".join(output.split())


def configure(host, lines):
    path = host.base / "ssh_config"
    path.write_text(f"Host {host.name}\n{lines}\n{path.read_text()}")


@pytest.mark.parametrize(
    ("spoil", "remedy"),
    [
        pytest.param(lambda c: c.connect(False), "`ssh c` works", id="unreachable"),
        pytest.param(lambda c: configure(c, "UserKnownHostsFile /dev/null"), "verify the host's key", id="unknown key"),
        pytest.param(lambda c: configure(c, "PubkeyAuthentication no"), "ssh-copy-id c", id="password"),
    ],
)
def test_ssh_fails(hosts, spoil, remedy):
    spoil(hosts[2])
    output = rejected(hosts, "task.py", "--hosts", "a,b,c")
    assert "Cannot use 1 of 3 hosts: c: " in output
    assert remedy in output


def test_weft_is_missing(hosts):
    for host, flags in zip(hosts, ["", "", "-I -S"]):
        host.path("python").write_text(f'#!/bin/sh\nexec {sys.executable} {flags} "$@"\n')
        host.path("python").chmod(0o755)
    output = rejected(hosts, "task.py", "--hosts", "a,b,c", env={"WEFT_REMOTE_PYTHON": str(host.disk / "python")})
    assert "Cannot use 1 of 3 hosts: c: Weft is not installed" in output


def test_all_version_mismatches_are_reported_at_once(hosts):
    a, b, c = hosts
    shutil.copytree(Path(weft.__file__).parent, b.path("site/weft"))
    b.path("site/weft/version.py").write_text('__version__ = "0.0.1"\n')
    for host in (b, c):
        host.path("site/torch-1.0.dist-info").mkdir(parents=True)
        host.path("site/torch-1.0.dist-info/METADATA").write_text("Name: torch\nVersion: 1.0\n")
    env = {"PYTHONPATH": os.pathsep.join(filter(None, [str(a.disk / "site"), os.environ.get("PYTHONPATH")]))}
    output = rejected(hosts, "task.py", "--hosts", "a,b,c", env=env)
    assert "Cannot use 2 of 3 hosts: b: It has weft 0.0.1" in output
    assert "; torch 1.0 (here: " in output
    assert "c: It has torch 1.0 (here: " in output


@pytest.mark.parametrize("task", ["task.py -t needs=rows.csv", "text --data rows.csv --steps 2"])
def test_a_data_file_is_missing(hosts, task):
    for host in hosts[:2]:
        host.path("rows.csv").write_text("x,y\n" + "".join(f"{k / 7},{k % 2}\n" for k in range(4000)))
    output = rejected(hosts, *task.split(), "--hosts", "a,c")
    assert "rows.csv" in output
    assert "host c" in output.lower()


def test_invalid_names_start_nothing(hosts):
    for names, expected in {
        "a,b,b": "The host b is listed twice",
        f"a,b,{hosts[1].address}": f"The hosts b and {hosts[1].address} are the same machine",
        "-v,b": "The host '-v' is invalid",
        "a,b;true": "The host 'b;true' is invalid",
    }.items():
        assert expected in rejected(hosts, "task.py", f"--hosts={names}")
