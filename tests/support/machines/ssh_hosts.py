"""Test hosts with a real sshd. Each has its own network namespace, and its own disk at the same path."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from weft.clusters import virtual_hosts as virtual

SSHD = "/usr/sbin/sshd"
WAIT_S = 20.0


class SshHost:
    """A host named ``name``. Files below ``disk``, including temporary files and copies of runs, exist only there."""

    def __init__(self, name: str, host: virtual.Host, base: Path) -> None:
        self.name, self.host, self.address, self.base, self.disk = name, host, host.address, base, base / "disk"
        self.env = {"TMPDIR": str(self.disk / "tmp"), "XDG_STATE_HOME": str(self.disk / "state")}
        self.boot()

    def boot(self, before: str = ":") -> None:
        """Start sshd with an empty disk. The shell command ``before`` can mount more in the host's namespace."""
        env = " ".join(f"{name}={value}" for name, value in self.env.items())
        options = {
            "HostKey": self.base / "key",
            "AuthorizedKeysFile": self.base / "key.pub",
            "ListenAddress": self.address,
        }
        options |= {"PidFile": "none", "StrictModes": "no", "UsePAM": "no", "SetEnv": env}
        (config := self.base / f"sshd-{self.name}").write_text("".join(f"{k} {v}\n" for k, v in options.items()))
        script = (
            f"mount -t tmpfs disk {self.disk} && mkdir {self.disk}/tmp && mount -t tmpfs run /run && mkdir /run/sshd "
            f"&& {before} && exec {SSHD} -D -e -f {config}"
        )
        self.sshd = self.host.popen(["unshare", "--mount", "sh", "-c", script], stderr=subprocess.DEVNULL)
        until = time.monotonic() + WAIT_S
        while ":0016 00000000:0000 0A" not in Path(f"/proc/{self.sshd.pid}/net/tcp").read_text():
            assert self.sshd.poll() is None, "sshd has exited"
            assert time.monotonic() < until, "sshd does not listen"
            time.sleep(0.02)

    def path(self, path: str | Path = "") -> Path:
        """Return where this process finds a path of that host. A relative one is on the host's disk."""
        return Path(f"/proc/{self.sshd.pid}/root{self.disk / path}")

    def popen(self, command, env=None, **options) -> subprocess.Popen:
        """Start a command on this host, in the folder ``disk``."""
        env = os.environ | self.env | {"PATH": f"{self.base / 'bin'}:{os.environ['PATH']}"} | (env or {})
        enter = ["nsenter", "--mount", f"--target={self.sshd.pid}", "env", "--default-signal", f"--chdir={self.disk}"]
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True} | options
        return self.host.popen([*enter, *map(str, command)], env=env, **options)

    def weft(self, *arguments, **options) -> subprocess.Popen:
        return self.popen([sys.executable, "-m", "weft", *arguments], **options)

    def processes(self) -> list[psutil.Process]:
        """Return this host's processes, except sshd and the one that keeps the namespace alive."""
        own, found = os.readlink(f"/proc/{self.host._keeper.pid}/ns/net"), []
        for process in psutil.process_iter():
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{process.pid}/ns/net") == own:
                    found.append(process)
        return [process for process in found if process.pid not in (self.sshd.pid, self.host._keeper.pid)]

    def connect(self, is_connected: bool) -> None:
        """Connect this host to the network, or disconnect it."""
        self.host.run(["ip", "link", "set", "eth0", "up" if is_connected else "down"])

    def destroy(self) -> None:
        """Destroy the host with its processes and its disk, without notifying the other hosts."""
        self.connect(False)
        self.host._end()


@contextlib.contextmanager
def ssh_hosts(base: Path, number: int, rate: str | None = None):
    """Yield hosts named a, b, c and so on, which reach each other by name. Skip the test if that is not possible."""
    if reason := virtual.why_not() or ("" if os.geteuid() == 0 and os.path.exists(SSHD) else "needs root and sshd"):
        pytest.skip(reason)
    for folder in ("disk", "bin"):
        (base / folder).mkdir(parents=True)
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", base / "key"], check=True, timeout=WAIT_S)
    (base / "known_hosts").write_text(f"* {(base / 'key.pub').read_text()}")
    (base / "bin" / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {base}/ssh_config "$@"\n')
    (base / "bin" / "ssh").chmod(0o755)
    with virtual.hosts(number, rate) as made:
        named = dict(zip("abcdefgh", made))
        entries = "".join(f"Host {name}\n  HostName {host.address}\n" for name, host in named.items())
        common = f"Host *\n  IdentityFile {base}/key\n  IdentitiesOnly yes\n  UserKnownHostsFile {base}/known_hosts\n"
        (base / "ssh_config").write_text(entries + common)
        yield [SshHost(name, host, base) for name, host in named.items()]
