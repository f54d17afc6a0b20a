"""Testing utilities: fault injection, simulated hosts, and a conformance suite for links.

``hosts`` simulates a network of hosts on one machine, and ``weft.testing.conformance`` tests a custom ``Link``.

Example:
    >>> weft.run("digits", workers=4, faults=[kill(rank=2, step=5)])
"""

from weft.comm.fault_injection import (
    Fault,
    FaultyLink,
    corrupt,
    delay,
    drop,
    freeze,
    kill,
    out_of_memory,
    raise_error,
    skip,
    slow,
    slow_loading,
    throttle,
)
from weft.testing.hosts import Host, hosts

__all__ = [
    "Fault",
    "FaultyLink",
    "Host",
    "corrupt",
    "delay",
    "drop",
    "freeze",
    "hosts",
    "kill",
    "out_of_memory",
    "raise_error",
    "skip",
    "slow",
    "slow_loading",
    "throttle",
]
