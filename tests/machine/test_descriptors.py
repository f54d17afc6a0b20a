"""Processes with more than 1,024 open files."""

from __future__ import annotations

import os
import resource
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from weft.clusters.message_pipe import Pipe
from weft.comm.tls import make_key, secured

MANY = 1100


@pytest.fixture
def many_open_files() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < 2 * MANY:
        pytest.skip(f"the hard limit on open files is {hard}")
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * MANY), hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        for _ in range(MANY):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        yield


@pytest.mark.usefixtures("many_open_files")
@pytest.mark.parametrize("encrypted", [False, True])
def test_a_pipe_works_on_a_high_descriptor(tmp_path: Path, encrypted: bool) -> None:
    """The message exceeds the socket's buffer, so that the sender has to wait, too."""
    key, message = str(tmp_path / "key") * encrypted, bytes(4 << 20)
    make_key(tmp_path / "key")
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        sender = Pipe(secured(socket.create_connection(server.getsockname()), key, server_side=False))
        receiver = Pipe(secured(server.accept()[0], key, server_side=True))
        with closing(sender), closing(receiver):
            assert receiver.fileno() > 1023
            sender.sock.settimeout(30)
            sent, received = pool.submit(sender.send, message), []
            while not received:
                assert receiver.ready(30)
                received = receiver.read()
            sent.result(30)
            assert received == [message]
            assert not receiver.ready(0)


def test_no_source_file_calls_select() -> None:
    source = Path(__file__).parents[2] / "src"
    assert [path for path in source.rglob("*.py") if "select.select(" in path.read_text()] == []


@pytest.mark.multiprocess
@pytest.mark.parametrize(("limits", "expected"), [("40:", ""), ("80:80", "but the hard limit is 80")])
def test_a_run_raises_the_soft_limit_or_names_the_hard_one(tmp_path, limits, expected):
    command = ["prlimit", f"--nofile={limits}", sys.executable, "-m", "weft", "run", "digits-mlp"]
    command += ["--workers", "10", "--steps", "1", "--link", "gloo", "--restarts", "0"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert bool(done.returncode) == bool(expected), done.stderr
    assert expected in " ".join(done.stderr.split())
