"""Clusters that start and supervise a run's processes.

This package must import fast, so that the fork server can start before anything else is loaded.
"""

from __future__ import annotations

import os

from weft.clusters.base import Cluster
from weft.clusters.launchers import torchrun_variables
from weft.errors import ConfigError, UnknownName

PRELOAD = ("weft.runtime.main", "cloudpickle", "encodings.idna")  # modules that every process imports
SCRIPT = "script"  # the cluster name recorded for runs that a script creates with weft.attach
CLUSTERS = ("auto", "local", "torchrun", "inprocess")


def pick_cluster(cluster: Cluster | str) -> Cluster:
    """Return the cluster with this name. A ``Cluster`` instance is returned unchanged.

    "auto" selects "torchrun" if torchrun, srun or mpirun started this process, and "local" otherwise.
    """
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


def pick_transport(cluster: str, link: str, world: int, device: str, apart: bool = False) -> tuple[str, str]:
    """Return the transport that connects the workers, and the reason for choosing it.

    Args:
        link: The transport that the user requested, or "auto".
        apart: Whether the workers share a machine but communicate over a virtual network.

    Raises:
        Incompatible: If the transport cannot work on this cluster.
    """
    place = pick_cluster(cluster)
    if apart and link == "auto" and world > 1:
        return "gloo", "workers communicate over a network"
    transport, why = (link, "requested") if link != "auto" else place.default_transport(world, device)
    place.check(transport)
    return transport, why


def under_torchrun() -> bool:
    """Return True if torchrun, srun or mpirun started this process.

    Raises ConfigError if an unknown launcher started several processes, because each would silently train alone.
    """
    if torchrun_variables(os.environ):
        return True
    if "RANK" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1":
        raise ConfigError(
            f"RANK and WORLD_SIZE indicate that this is process {os.environ['RANK']} of {os.environ['WORLD_SIZE']}, "
            "but torchrun did not start it (TORCHELASTIC_RUN_ID is not set). Launch with torchrun, or use --cluster "
            "local to train in each process independently."
        )
    return False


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
