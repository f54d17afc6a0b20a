"""The relay that adds latency to the benchmarks' links."""

import importlib
import os
import select
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from weft.testing.hosts import hosts

ECHO = """
import socket
server = socket.create_server(("", 5000))
print(flush=True)
server.settimeout(20)
connection, _ = server.accept()
connection.settimeout(20)
connection.sendall(connection.makefile("rb").read())
"""
SEND = """
import os, socket, sys
data = os.urandom(100_000)
connection = socket.create_connection((sys.argv[1], 5000), 20)
connection.sendall(data)
connection.shutdown(socket.SHUT_WR)
assert connection.makefile("rb").read() == data
"""


@pytest.fixture
def latency(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(Path(__file__).parents[1] / "bench")
    return importlib.import_module("latency")


@pytest.mark.multiprocess
@pytest.mark.hosts
@pytest.mark.skipif(not os.access("/dev/net/tun", os.W_OK) or os.geteuid() != 0, reason="needs root and TUN devices")
def test_relay_delays_packets_and_sends_them_intact_through_eth0(latency: ModuleType) -> None:
    with hosts(2, rate="10mbit") as (a, b):
        latency.add_latency([a, b], 0.02)
        assert latency.round_trip_s(a, b) >= 0.04  # a lower bound, which holds under any load
        idle = a.popen(["sleep", "infinity"])
        with b.popen([sys.executable, "-c", ECHO], stdout=subprocess.PIPE) as server:
            assert server.stdout is not None
            assert select.select([server.stdout], [], [], 20)[0]
            a.run([sys.executable, "-c", SEND, b.address])
        assert importlib.import_module("on_hosts").bytes_sent(idle.pid) > 100_000
