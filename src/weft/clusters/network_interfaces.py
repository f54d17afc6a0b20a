"""Selection of the address at which other hosts can reach this one."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

from weft.errors import ConfigError

ROUTES = Path("/proc/net/route")
SITE_NCCL_CONF = "/etc/nccl.conf"


def address_of(wanted: str) -> str:
    """Return the IPv4 address of the first interface that matches ``wanted``, a value of GLOO_SOCKET_IFNAME.

    Gloo itself takes a list of names. NCCL's syntax is accepted too, because users often give NCCL_SOCKET_IFNAME and
    this variable the same value. It allows a prefix ("eth" matches eth0), an exact name ("=eth0"), or exclusions
    ("^docker,lo").
    """
    have = addresses()
    outward = default_routes()
    if matches := matching(wanted, sorted(have, key=lambda name: name not in outward)):
        return have[matches[0]]
    raise ConfigError(
        f"GLOO_SOCKET_IFNAME={wanted!r} matches no interface with an IPv4 address. Use one of: "
        f"{', '.join(sorted(have))}."
    )


def matching(wanted: str, names: Sequence[str]) -> list[str]:
    """Return the ``names`` that match ``wanted``, in order of preference."""
    but = wanted.startswith("^")
    wanted = wanted.removeprefix("^")
    exactly = wanted.startswith("=")
    wanted = wanted.removeprefix("=")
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
            "This host knows itself only by a loopback address, which other hosts cannot reach. Choose "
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
    by_interface = {
        name: next((a.address for a in of if a.family == socket.AF_INET), "")
        for name, of in psutil.net_if_addrs().items()
        if name in up
    }
    return {name: address for name, address in by_interface.items() if address}


def is_loopback(host: str) -> bool:
    return host.startswith("127.") or host in ("::1", "localhost")


def route_to(host: str) -> str:
    """Return the address of the interface through which this machine reaches ``host``. Raise OSError if it cannot."""
    family, kind, _, _, target = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        probe.connect(target)  # sends nothing: the kernel only chooses the route
        return str(probe.getsockname()[0])


def own_address(known: str, environ: Mapping[str, str] = os.environ) -> str:
    """Return the address at which the other hosts can reach this one, given an address that is ``known`` to be its own.

    GLOO_SOCKET_IFNAME takes precedence. Instead of a loopback address, that of the default route's interface is used.
    """
    if wanted := environ.get("GLOO_SOCKET_IFNAME"):
        return address_of(wanted)
    return outward_address() if is_loopback(known) else known


def nccl_variables(address: str) -> dict[str, str]:
    """Return the environment that makes NCCL use the interface with ``address``, unless the user has chosen one."""
    if is_loopback(address) or is_set_for_nccl("NCCL_SOCKET_IFNAME"):
        return {}
    return {"NCCL_SOCKET_IFNAME": f"={name}"} if (name := interface_of(address)) else {}


def is_set_for_nccl(name: str) -> bool:
    """Return True if the environment sets the variable ``name``, or one of the files that NCCL reads on this host."""
    users_file = os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    for path in (users_file, SITE_NCCL_CONF):
        with contextlib.suppress(OSError), open(path, errors="replace") as lines:
            if any(line.startswith(f"{name}=") for line in lines):
                return True
    return name in os.environ


def interface_of(address: str) -> str:
    """Return the name of the interface that has ``address``, or "" if there is none."""
    return next((name for name, of in psutil.net_if_addrs().items() if any(a.address == address for a in of)), "")


def listen_on_free_port(address: str) -> socket.socket:
    """Return a socket that listens on a free port of ``address``."""
    return socket.create_server(
        (address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET, backlog=4096
    )
