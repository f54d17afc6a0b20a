"""Selection of the address at which other hosts can reach this one."""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

from weft.errors import ConfigError

ROUTES = Path("/proc/net/route")


def address_of(wanted: str) -> str:
    """Return the IPv4 address of the first interface that matches ``wanted``, a value of GLOO_SOCKET_IFNAME.

    Gloo itself takes a list of names. NCCL's syntax is accepted too, because users often give NCCL_SOCKET_IFNAME and
    this variable the same value. It allows a prefix ("eth" matches eth0), an exact name ("=eth0"), or exclusions
    ("^docker,lo").
    """
    have, outward = addresses(), default_routes()
    if found := matching(wanted, sorted(have, key=lambda name: name not in outward)):
        return have[found[0]]
    raise ConfigError(
        f"GLOO_SOCKET_IFNAME={wanted!r} matches no interface with an IPv4 address. Use one of: "
        f"{', '.join(sorted(have))}."
    )


def matching(wanted: str, names: Sequence[str]) -> list[str]:
    """Return the ``names`` that match ``wanted``, in order of preference."""
    but, wanted = wanted.startswith("^"), wanted.removeprefix("^")
    exactly, wanted = wanted.startswith("="), wanted.removeprefix("=")
    listed = [part.strip() for part in wanted.split(",") if part.strip()]

    def of(part: str) -> list[str]:
        if exactly or (part in names and not but):
            return [name for name in names if name == part]
        return [name for name in names if name.startswith(part)]

    meant = list(dict.fromkeys(name for part in listed for name in of(part)))
    return [name for name in names if name not in meant and name != "lo"] if but else meant


def outward_address() -> str:
    """Return the address of the default route's interface, or else of the only non-loopback interface."""
    have = {name: address for name, address in addresses().items() if not address.startswith("127.")}
    name = next((name for name in default_routes() if name in have), None)
    if name is None and len(have) == 1:
        (name,) = have
    if name is None:
        raise ConfigError(
            "The master address resolves to a loopback address on this host, which other hosts cannot reach. Choose "
            f"a network interface by setting GLOO_SOCKET_IFNAME ({', '.join(sorted(have)) or 'only lo is available'})."
        )
    return have[name]


def default_routes() -> list[str]:
    """Return the interfaces of the default routes, in order of preference."""
    try:
        rows = [line.split() for line in ROUTES.read_text().splitlines()[1:]]
    except OSError:
        return []
    return [row[0] for row in sorted((r for r in rows if r[1] == r[7] == "00000000"), key=lambda row: int(row[6]))]


def addresses() -> Mapping[str, str]:
    """Return the first IPv4 address of each interface that is up."""
    up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    found = {
        name: next((a.address for a in of if a.family == socket.AF_INET), "")
        for name, of in psutil.net_if_addrs().items()
        if name in up
    }
    return {name: address for name, address in found.items() if address}
