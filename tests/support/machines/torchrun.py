"""Launching commands under torchrun."""

from __future__ import annotations

import subprocess
import sys
import time

from weft.testing.hosts import Host

TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
LIMIT_S = 100.0


def torchrun(*command: str, nproc: int = 2, options: tuple[str, ...] = (), **more: object) -> subprocess.Popen[str]:
    """Start torchrun on one host. --standalone picks a free port."""
    return subprocess.Popen(
        [*TORCHRUN, "--standalone", "--nproc-per-node", str(nproc), *options, *command],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        **more,
    )


def finished(process: subprocess.Popen[str], limit_s: float = LIMIT_S) -> tuple[int, str, str]:
    try:
        out, err = process.communicate(timeout=limit_s)
    except subprocess.TimeoutExpired:
        process.kill()
        raise
    return process.returncode, out, err


def wait_for(condition, process: subprocess.Popen[str] | None = None) -> None:
    """Wait until ``condition()`` is true. Fail if ``process`` exits first."""
    until = time.monotonic() + LIMIT_S
    while not condition():
        assert process is None or process.poll() is None, (process.stderr or process.stdout).read()
        assert time.monotonic() < until, f"the condition was not met within {LIMIT_S} s"
        time.sleep(0.05)


def on_two_hosts(pair: list[Host], arguments_: list[str], *options: str, nproc: int = 1) -> list[subprocess.Popen[str]]:
    return [on_host(pair, k, arguments_, *options, nproc=nproc) for k in range(2)]


def on_host(
    pair: list[Host], k: int, arguments_: list[str], *options: str, nproc: int = 1, nodes: str = "2", **more: object
) -> subprocess.Popen[str]:
    """Start torchrun on host ``k``. Use addresses, because the hosts cannot resolve each other's names."""
    meet = ["--rdzv-backend", "c10d", "--rdzv-endpoint", f"{pair[0].address}:29400", "--rdzv-id", "two"]
    conf = ["--rdzv-conf", f"is_host={int(k == 0)},last_call_timeout=1", "--local-addr", pair[k].address]
    command = [*TORCHRUN, "--nnodes", nodes, "--nproc-per-node", str(nproc), *meet, *conf, *options, *arguments_]
    return pair[k].popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **more)
