"""Clusters that start and supervise a run's processes.

This package must import fast, so that the fork server can start before anything else is loaded.
"""

from __future__ import annotations

import os

from weft.clusters.base import Cluster
from weft.clusters.launchers import torchrun_variables
from weft.errors import ConfigError, Incompatible, UnknownName

PRELOAD = ("weft.runtime.main", "cloudpickle", "encodings.idna")  # modules that every process imports
SCRIPT = "script"  # the cluster name recorded for runs that a script creates with weft.attach
HOSTS = "hosts"
WITH_AGENTS = ("torchrun", HOSTS)  # the clusters that can span several hosts
CLUSTERS = ("auto", "local", "torchrun", "inprocess")


def pick_cluster(cluster: Cluster | str, hosts: object = None) -> Cluster:
    """Return the cluster with this name. A ``Cluster`` instance is returned unchanged.

    "auto" selects "torchrun" if an external launcher started this process, and "local" otherwise. If the user
    has listed ``hosts``, it selects the cluster that reaches them.
    """
    if hosts:
        name = cluster.name if isinstance(cluster, Cluster) else cluster
        if name not in ("auto", HOSTS) or under_torchrun():
            other = f"--cluster {name}" if name not in ("auto", HOSTS) else "the launcher that started this process"
            raise Incompatible(f"--hosts starts its own processes, so it conflicts with {other}. Use only one of them.")
        cluster = HOSTS
    if cluster == HOSTS:
        from weft.clusters.ssh import Hosts

        return Hosts()
    if isinstance(cluster, Cluster):
        return cluster
    if cluster == "auto":
        cluster = "torchrun" if under_torchrun() else "local"
    if cluster == "local":
        from weft.clusters.local import Local

        return Local()
    if cluster == "torchrun":
        from weft.clusters.torchrun import Torchrun

        return Torchrun()
    if cluster == "inprocess":
        from weft.clusters.inprocess import InProcess

        return InProcess()
    if cluster == SCRIPT:
        raise ConfigError(
            "This run was created by a script, so only that script can resume it, by calling run.load(). Start the "
            "script again with `weft launch --run-dir RUN SCRIPT`."
        )
    raise UnknownName.of("cluster", cluster, CLUSTERS)


def under_torchrun() -> bool:
    """Return True if an external launcher, such as torchrun, srun or mpirun, started this process."""
    return bool(torchrun_variables(os.environ))


def rank_here() -> int:
    """Return the rank that torchrun, srun or mpirun assigned to this process, or 0 if there is none."""
    try:
        rank = torchrun_variables(os.environ).get("RANK", "0")
    except ConfigError:
        return 0
    return int(rank) if rank.isdecimal() else 0


def is_follower(cluster: str) -> bool:
    """Return True if ``cluster`` is "torchrun" and this process is not rank 0. Only rank 0 reports progress."""
    return cluster == "torchrun" and rank_here() != 0
