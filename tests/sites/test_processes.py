"""Whole federations of real `weft serve` and `weft site` processes, with the task of examples/sites."""

from __future__ import annotations

import contextlib
import json
import os
import runpy
import select
import shlex
import shutil
import socket
import socketserver
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path
from unittest import mock

import psutil
import pytest
import safetensors.torch
from tests.support.command_line import weft_command
from tests.support.ports import free_port
from tests.support.processes import is_running
from tests.support.reference import distance, max_abs_difference

import weft
from weft.comm import tls
from weft.events import learning_rates_of, read_events
from weft.finished_run.difference import final_parameters
from weft.machine.linux import die_with_parent
from weft.testing.hosts import hosts

pytestmark = pytest.mark.multiprocess

ROOT = Path(__file__).parents[2]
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
#: Runs several commands in one process, because each would import torch. gRPC must stay out of the test's process.
COMMANDS = """
import json, sys
from tests.support.command_line import weft_command
results = [weft_command(*arguments) for arguments in json.loads(sys.argv[1])]
print(json.dumps([(done.returncode, " ".join((done.stdout + done.stderr).split())) for done in results]))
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


@pytest.mark.hosts
@pytest.mark.parametrize("secure", [pytest.param(False, marks=pytest.mark.ci), True])
def test_isolated_sites_match_the_simulation(parties, secure):
    with hosts(4) as (server, *others):
        parties.address = f"{server.address}:7700"
        parties.serve(
            *(("-o", "secure=true", "-o", "secure.threshold=3") if secure else ("--quorum", "3")), host=server
        )
        for name, host in zip(SITES, others):
            parties.start(name, "site", parties.site_file(name, model_dir="models"), host=host)
        simulated = parties.simulate()
        parties.finish()

    found, expected = final_parameters(parties.run), final_parameters(simulated.run_dir)
    if secure:  # in each round, each site rounds its update by up to half a step
        assert 0 < max_abs_difference(found, expected) <= ROUNDS * len(SITES) / 2 * weft.Secure().range / 2**31
    else:
        assert distance(found, expected) < 1e-9
    result = json.loads((parties.run / "result.json").read_text())
    assert result["loss"] == pytest.approx(simulated.loss, rel=1e-5 if secure else 1e-9)
    assert result["participation"] == dict.fromkeys(SITES, ROUNDS)
    served_rates, simulated_rates = (
        [pair for event in read_events(Path(run, "events.jsonl")) for pair in learning_rates_of(event)]
        for run in (parties.run, simulated.run_dir)
    )
    assert len(served_rates) == ROUNDS
    assert served_rates == simulated_rates
    assert "cannot verify" not in parties.log("server")
    assert {"shared_attributes", "site_encodings"} <= {*result["verified"]["checked"]}
    assert not result["verified"]["not_checked"]
    assert "compared with the server: SCALES, self.schema" in parties.log("north")
    assert "not compared" not in parties.log("north")
    (saved,) = (parties.root / "west" / "models").iterdir()
    assert distance(safetensors.torch.load_file(saved), found) == 0

    weft_command("report", str(parties.run), check=True)
    assert "updates used" in (parties.run / "report.html").read_text()
    weft_command("export", str(parties.run), check=True)
    assert distance(safetensors.torch.load_file(parties.run / "model.safetensors"), found) == 0


@contextlib.contextmanager
def connect_proxy(target):
    """Run an HTTP proxy on loopback that tunnels only to ``target``. Yield its URL and a list of the tunnels so far."""
    tunnels = []

    class Tunnel(socketserver.StreamRequestHandler):
        timeout = WAIT_S

        def handle(self):
            host, port = target.split(":")
            with contextlib.suppress(OSError):
                request = self.rfile.readline().decode()
                while self.rfile.readline().strip():
                    pass
                with socket.socket() as server:
                    if not request.startswith(f"CONNECT {target} ") or server.connect_ex((host, int(port))):
                        self.wfile.write(b"HTTP/1.1 502 Bad Gateway\r\n\r\n")
                        return
                    tunnels.append(request)
                    self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                    peer = {server: self.request, self.request: server}
                    while (ready := select.select(peer, [], [], WAIT_S)[0]) and (data := ready[0].recv(1 << 16)):
                        peer[ready[0]].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Tunnel) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{proxy.server_address[1]}", tunnels
        finally:
            proxy.shutdown()


def test_the_run_survives_a_killed_site_and_a_killed_server(parties):
    (parties.root / "north" / "hold").write_text("2")
    (parties.root / "south" / "hold").write_text("4")
    with connect_proxy(parties.address) as (proxy, tunnels):
        parties.serve("--quorum", "3")
        parties.wait_for("server", "listening")
        for name in SITES:
            parties.start(name, "site", parties.site_file(name, proxy=proxy if name == "west" else ""))
        simulated = parties.simulate()

        parties.wait_for("north", "holding")  # in round 3
        parties.kill("north")
        (parties.root / "north" / "hold").unlink()
        parties.start("north", "site", "site.toml")

        parties.wait_for("south", "holding")  # in round 5
        parties.wait_for("west", "round 5 of")
        parties.wait_for("server", "step 4: saved")
        parties.kill("server")
        (parties.root / "south" / "hold").unlink()
        parties.start("server", "resume", "run")
        parties.finish()

    assert distance(final_parameters(parties.run), final_parameters(simulated.run_dir)) < 1e-9
    assert "round 5: sending the stored update again" in parties.log("west")
    assert [parties.log(name).count("trained for") for name in SITES] == [ROUNDS] * 3
    assert len(tunnels) >= 2  # to each of the two servers
    verified = json.loads((parties.run / "result.json").read_text())["verified"]
    assert {"restored_weights", "shared_attributes", "site_encodings"} <= {*verified["checked"]}
    assert {"witness_loss", "next_examples"} <= {*verified["not_checked"]}


def test_bad_input_is_explained_and_the_other_sites_continue(parties):
    root, north = parties.root, partial(parties.site_file, "north")
    tls.make_key(root / "north" / "unknown.key", "north")
    with mock.patch.object(tls, "YEARS", -0.001):
        parties.make_key("west")
    parties.serve("--quorum", "1", "--timeout", "10")
    parties.wait_for("server", "listening")
    (root / "roster" / "south.pub").unlink()

    unknown = north("unknown.toml", key="unknown.key")
    cases = [
        ([unknown], 2, "is not in its roster"),
        ([unknown, "--check"], 2, "connection FAILED"),
        ([parties.site_file("south")], 2, "no longer in the server's roster"),
        ([parties.site_file("west")], 2, "expired on"),
        ([north("impostor.toml", server_key="unknown.key.pub")], 2, "does not have the key in 'unknown.key.pub'"),
        ([north("misspelled.toml", min_exampels=5)], 2, "min_examples"),
        ([north("missing.toml", csv="missing.csv")], 2, "missing.csv"),
        ([north("checked.toml", state="checked.state"), "--check"], 0, "local round ok"),
        ([north()], 0, "the run has ended"),
    ]
    script = [sys.executable, "-c", COMMANDS, json.dumps([["site", *arguments] for arguments, _, _ in cases])]
    done = subprocess.run(script, cwd=ROOT, capture_output=True, text=True, timeout=WAIT_S)
    assert done.returncode == 0, done.stderr
    for (_, status, text), (found, output) in zip(cases, json.loads(done.stdout), strict=True):
        assert (found, text in output, "Traceback" in output) == (status, True, False), output
    assert (root / "north" / "checked.state" / "sent.jsonl").read_text() == ""

    parties.finish()
    assert "The certificate of west" in parties.log("server")
    assert "The key of south was removed" in parties.log("server")
