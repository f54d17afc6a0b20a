"""Whole federations of real `weft serve` and `weft site` processes, with the task of examples/sites."""

from __future__ import annotations

import contextlib
import json
import select
import socket
import socketserver
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import safetensors.torch
from tests.support.command_line import weft_command
from tests.support.patterns.site_processes import (
    ROOT,
    ROUNDS,
    SITES,
    WAIT_S,
)
from tests.support.reference import distance, max_abs_difference

import weft
from weft.comm import tls
from weft.events import learning_rates_of, read_events
from weft.finished_run.difference import final_parameters
from weft.testing.hosts import hosts

pytestmark = pytest.mark.multiprocess

#: Runs several commands in one process, because each would import torch. gRPC must stay out of the test's process.
COMMANDS = """
import json, sys
from tests.support.command_line import weft_command
results = [weft_command(*arguments) for arguments in json.loads(sys.argv[1])]
print(json.dumps([(done.returncode, " ".join((done.stdout + done.stderr).split())) for done in results]))
"""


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
    parties.serve("--quorum", "1", "--deadline", "10")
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
