"""Undisturbed commands with ``--hosts``, on hosts with a real sshd and separate disks."""

import contextlib
import json
import sys

import pytest
from tests.support.machines.ssh_runs import Run, assert_clean, assert_equals_one_host, output_of
from tests.support.tiers import rest_full

from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.multiprocess, pytest.mark.hosts]

#: Prints the destination port and the first two bytes of each direction of each TCP connection of its host.
CAPTURE = """
import socket
capture, seen = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(3)), set()
capture.setsockopt(socket.SOL_SOCKET, 33, 1 << 26)  # SO_RCVBUFFORCE, so that no packet is dropped
capture.bind(("eth0", 3))
print(flush=True)
while True:
    packet, (_, protocol, *_) = capture.recvfrom(128)
    if protocol == 0x800 and packet[9] == socket.IPPROTO_TCP and (flow := packet[12:24]) not in seen:
        if data := packet[20 + 4 * (packet[32] >> 4) : int.from_bytes(packet[2:4])]:
            seen.add(flow)
            if 22 not in (int.from_bytes(packet[20:22]), int.from_bytes(packet[22:24])):
                print(data[:2].hex(), flush=True)
"""
SEND_PLAINTEXT = """
import contextlib, socket, sys
with socket.create_connection(sys.argv[1:], timeout=60) as sock, contextlib.suppress(ConnectionResetError):
    sock.sendall(bytes(64))
    print(sock.recv(2).hex())
"""
TLS_HANDSHAKE, TLS_ALERT = "1603", "1503"


@contextlib.contextmanager
def openings_on(host):
    """Yield a set that receives the first bytes of all the host's connections, except those of ssh."""
    found = set()
    with host.popen([sys.executable, "-c", CAPTURE]) as capture:
        try:
            assert capture.stdout.readline() == "\n"
            yield found
        finally:
            capture.kill()
        found.update(capture.stdout.read().split())


@pytest.mark.ci
@pytest.mark.parametrize(
    ("names", "options"),
    rest_full(
        [
            ("a,b", "-w 2 -p ps -o servers=2 -o replicas=2"),
            ("a:2,b:2", "-w 4 -p allreduce"),
            ("a,b", "-w 2 -p localsgd -o every=3 --save-every 6"),
            ("a,b", "-w 2 -p sharded"),
            ("a,b", "-w 2 -p tensor"),
            ("a,b", "-w 2 -p pipeline"),
            ("a,b", "-w 4 -p mesh -o tensor=2 -o pipeline=2"),
            ("a,b", "-w 2 -p federated -o clients=4 -o rounds=3"),
            ("a,b", "-w 2 -p gossip"),
        ]
    ),
)
def test_every_pattern_equals_one_host_and_uses_only_tls(hosts, names, options):
    with openings_on(hosts[1]) as openings:
        output = Run(hosts[0], f"--hosts {names} {options}").finish()
    assert "Host b runs worker" in output
    assert openings == {TLS_HANDSHAKE}
    assert_equals_one_host(hosts[0].path("run"), options)
    assert_clean(*hosts)


def test_gloo_needs_insecure_and_is_not_encrypted(hosts):
    a, b, _ = hosts
    assert "--insecure" in Run(a, "--hosts a,b --link gloo").finish(2)
    with openings_on(b) as openings:
        Run(a, "--hosts a,b --link gloo --insecure").finish()
    assert openings - {TLS_HANDSHAKE}
    assert_equals_one_host(a.path("run"), "-w 1")
    assert_clean(*hosts)


def test_a_launcher_that_is_not_listed_gets_the_model_and_the_trace(hosts, tmp_path):
    """With --verbose, it also shows the logs of the remote agents, on stderr only."""
    a, b, _ = hosts
    a.path("hosts.txt").write_text("b\nc  # a comment\n")
    log = tmp_path / "stderr"
    with log.open("w") as stderr:
        output = Run(a, "--hosts @hosts.txt --trace --verbose", stderr=stderr).finish()
    assert f"Host b: The agent at {b.address} executes 'start'" in log.read_text()
    assert "The agent at" not in output
    assert_equals_one_host(a.path("run"), "-w 1")
    spans = [each for each in json.loads(a.path("run/trace.json").read_text())["traceEvents"] if each["ph"] == "X"]
    assert len({span["pid"] for span in spans}) == 2
    assert_clean(*hosts)


def test_hosts_without_workers_run_the_servers(hosts):
    output = Run(hosts[0], "--hosts a,b:0,c:0 -p ps -o servers=2 -o staleness=2").finish()
    assert "Host b runs server" in output
    assert "Host c runs server" in output
    assert all(tensor.isfinite().all() for tensor in final_parameters(hosts[0].path("run")).values())
    assert_clean(*hosts)


@pytest.mark.parametrize(
    ("command", "expected"),
    [("probe task.py", "int8"), ("compare task.py -p allreduce,localsgd:every=3,ps --rounds 1", "Local SGD")],
)
def test_probe_and_compare_use_the_network(hosts, command, expected):
    with openings_on(hosts[1]) as openings:
        output = output_of(hosts[0].weft(*command.split(), "--hosts", "a,b"))
    assert expected in output
    assert "failed" not in output
    assert openings == {TLS_HANDSHAKE}
    assert_clean(*hosts)


def test_no_port_of_a_run_answers_plaintext(hosts):
    """Without a key, a process would greet each new connection with a HELLO frame."""
    a, b, c = hosts
    run = Run(a, "--hosts a,b -p ps -o servers=2 --steps 200", brake=True)
    run.train()
    for host in (a, b):
        listening = host.host.run(["ss", "-Hltn", "not src 127.0.0.1 and sport != 22"]).stdout
        ports = [line.split()[3].rpartition(":")[2] for line in listening.splitlines()]
        assert ports
        for port in ports:
            reply = c.host.run([sys.executable, "-c", SEND_PLAINTEXT, host.address, port]).stdout.strip()
            assert reply in ("", TLS_ALERT)
    run.finish()
    assert_equals_one_host(run.folder, "-w 1 --steps 200")
