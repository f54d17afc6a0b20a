"""A server and its sites as real processes."""

from __future__ import annotations

import contextlib
import json
import os
import runpy
import shlex
import shutil
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import psutil
import pytest
from tests.support.ports import free_port
from tests.support.processes import is_running

import weft
from weft.comm import tls
from weft.machine.linux import die_with_parent

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "examples" / "sites"
SITES = ("north", "south", "west")
ROUNDS, WAIT_S = 6, 200
WEFT = (sys.executable, "-X", "faulthandler", "-m", "weft")  # a crash in native code leaves a trace in the log
#: Blocks in mid-round once the site has sent as many updates as its file `hold` specifies, until that file is removed.
HOLDING = """
    def loss(self, model, batch, loss=loss):
        import pathlib, time

        hold, sent = pathlib.Path("hold"), pathlib.Path("own.state/sent.jsonl")
        if hold.exists() and sent.read_text().count('"Update"') == int(hold.read_text()):
            print("holding", flush=True)
            while hold.exists():
                time.sleep(0.05)
        return loss(self, model, batch)
"""


def wait_until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


class Parties:
    """A folder for the server and for each site, and their processes."""

    def __init__(self, root, stack):
        self.root, self.stack, self.processes = root, stack, {}
        self.run = root / "server" / "run"
        self.address = f"127.0.0.1:{free_port()}"
        with contextlib.chdir(root):
            runpy.run_path(str(EXAMPLE / "make_data.py"))
        (root / "tumors.py").write_text((EXAMPLE / "tumors.py").read_text() + HOLDING)
        (root / "roster").mkdir()
        for name in ("server", *SITES):
            (root / name).mkdir()
            self.make_key(name)
        for name in SITES:
            (root / f"{name}.csv").rename(root / name / "records.csv")

    def make_key(self, name):
        (key := self.root / name / "own.key").unlink(missing_ok=True)
        tls.make_key(key, name)
        shutil.copy(f"{key}.pub", self.root / "roster" / f"{name}.pub")

    def site_file(self, name, file="site.toml", csv="records.csv", **changes):
        keys = {"server": self.address, "server_key": "../roster/server.pub", "key": "own.key", "roster": "../roster"}
        keys |= {"task": "../tumors.py", "task_options.csv": csv, "share_metrics": ["loss", "accuracy"]} | changes
        (path := self.root / name / file).write_text("".join(f"{k} = {json.dumps(v)}\n" for k, v in keys.items()))
        return str(path)

    def start(self, name, *arguments, host=None):
        """Start `weft` in a party's folder. On a virtual ``host``, the other parties' folders are hidden from it."""
        command, popen = (
            [*WEFT, *arguments],
            partial(subprocess.Popen, preexec_fn=partial(die_with_parent, os.getpid())),
        )
        if host is not None:
            others = [f"../{other}" for other in ("server", *SITES) if other != name]
            steps = [f"mount -t tmpfs hidden {other} && test ! -e {other}/own.key" for other in others]
            script = " && ".join([*steps, f"exec {shlex.join(command)}"])
            command, popen = ["unshare", "--mount", "sh", "-c", script], host.popen
        with (self.root / f"{name}.log").open("a") as log:
            self.processes[name] = process = popen(command, cwd=self.root / name, stdout=log, stderr=log)
        self.stack.callback(process.wait, WAIT_S)
        self.stack.callback(process.kill)

    def serve(self, *options, host=None):
        where = ("--roster", "../roster", "--key", "own.key", "--listen", self.address, "--run-dir", "run")
        job = ("../tumors.py", "-o", f"rounds={ROUNDS}", "--dtype", "float64")
        self.start("server", "serve", *job, *where, *options, host=host)

    def log(self, name):
        return (self.root / f"{name}.log").read_text()

    def wait_for(self, name, text):
        wait_until(lambda: text in self.log(name) or any(p.poll() for p in self.processes.values()))
        assert text in self.log(name)

    def kill(self, name):
        """Kill a party's main process, and wait until its children have died with it."""
        process = self.processes.pop(name)
        children = psutil.Process(process.pid).children(recursive=True)
        process.kill()
        process.wait(WAIT_S)
        wait_until(lambda: not any(map(is_running, children)))

    def finish(self):
        processes = self.processes.values()
        wait_until(lambda: all(p.poll() == 0 for p in processes) or any(p.poll() for p in processes))
        assert [p.poll() for p in processes] == [0] * len(processes)

    def simulate(self):
        job = {"task_options": {"csv": str(self.root / "*" / "records.csv")}, "dtype": "float64"}
        job |= {"cluster": "inprocess", "workers": 1, "run_dir": self.root / "simulated"}
        return weft.run(str(EXAMPLE / "tumors.py"), weft.Federated(rounds=ROUNDS), **job)


@pytest.fixture
def parties(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with contextlib.ExitStack() as stack:
        yield Parties(tmp_path, stack)
    for log in tmp_path.glob("*.log"):  # pytest shows this after a failure
        print(f"--- {log.name}\n{log.read_text()}")
