"""Simulated hosts on one machine, for network tests: ``with hosts(2, rate="100mbit") as (a, b): ...``."""

from weft.clusters.virtual_hosts import END_S, Host, hosts, sweep, why_not
from weft.errors import ConfigError

__all__ = ["END_S", "ConfigError", "Host", "hosts", "sweep", "why_not"]
