"""Added latency between virtual hosts, from a relay in user space that works for every port.

Each host routes its packets for the other hosts into a TUN device. Its relay holds them, and then sends them unchanged
through eth0, so the rate limit and the byte counters still apply.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import socket
import statistics
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

if TYPE_CHECKING:
    from weft.testing.hosts import Host

DEVICE = "delay0"
TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
SO_SNDBUFFORCE = 32
CLOSED_PORT = 9
TIMEOUT_S = 20.0


def add_latency(members: Sequence[Host], one_way_s: float) -> None:
    """Delay every IPv4 packet between the hosts. The relays end with their hosts."""
    for host in members:
        others = [other.address for other in members if other is not host]
        command = [sys.executable, __file__, "relay", str(one_way_s), host.address, *others]
        output = host.popen(command, stdout=subprocess.PIPE).stdout
        assert output is not None
        with output:
            if not select.select([output], [], [], TIMEOUT_S)[0] or not output.readline():
                raise SystemExit(f"The relay on {host.address} did not start. It needs root and /dev/net/tun.")


def round_trip_s(source: Host, destination: Host) -> float:
    """Measure the median round-trip time between two hosts."""
    return float(source.run([sys.executable, __file__, "probe", destination.address]).stdout)


def _probe(address: str) -> float:
    """Time refused TCP connections, which take one round trip and need no server."""
    seconds = []
    for _ in range(5):
        begun = time.perf_counter()
        with contextlib.suppress(ConnectionRefusedError):
            socket.create_connection((address, CLOSED_PORT), TIMEOUT_S).close()
        seconds.append(time.perf_counter() - begun)
    return statistics.median(seconds)


def _divert(address: str, others: Sequence[str]) -> int:
    """Route the packets for ``others`` into a new TUN device, and return its file descriptor."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
    commands = [f"link set {DEVICE} txqueuelen 10000 mtu {psutil.net_if_stats()['eth0'].mtu} up"]
    commands += [f"route add {other} dev {DEVICE} src {address}" for other in others]
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True, timeout=TIMEOUT_S)
    # Replies arrive on eth0, which strict reverse-path filtering would now reject.
    Path("/proc/sys/net/ipv4/conf/eth0/rp_filter").write_text("2")
    return device


def _relay(delay_s: float, address: str, others: Sequence[str]) -> None:
    device = _divert(address, others)
    wire = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
    wire.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
    wire.setsockopt(socket.SOL_SOCKET, SO_SNDBUFFORCE, 2**26)  # only the link's queue may drop packets
    print("ready", flush=True)
    held: deque[tuple[float, bytes]] = deque()  # (due time, packet)
    while True:
        timeout_s = max(0.0, held[0][0] - time.monotonic()) if held else None
        if select.select([device], [], [], timeout_s)[0]:
            packet = os.read(device, 2**16)
            if packet[0] >> 4 == 4:  # IPv4
                held.append((time.monotonic() + delay_s, packet))
        while held and held[0][0] <= time.monotonic():
            _, packet = held.popleft()
            wire.sendto(packet, (socket.inet_ntoa(packet[16:20]), 0))


if __name__ == "__main__":
    if sys.argv[1] == "relay":
        _relay(float(sys.argv[2]), sys.argv[3], sys.argv[4:])
    else:
        print(_probe(sys.argv[2]))
