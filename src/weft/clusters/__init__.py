"""Where runs run. Quick to import: the fork server is to be under way before anything else."""

from __future__ import annotations

import os

from weft.clusters.base import Cluster
from weft.clusters.launchers import torchrun_variables
from weft.errors import ConfigError, UnknownName

PRELOAD = ("weft.runtime.main", "cloudpickle", "encodings.idna")  # what members import, as every session is told
SCRIPT = "script"  # in the place of a cluster, of a run that a script makes itself (weft.attach)
CLUSTERS = ("auto", "local", "torchrun", "inprocess")


def pick_cluster(cluster: Cluster | str) -> Cluster:
    """``auto``: torchrun where torchrun started this process, else local."""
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
            "the run of a script goes on in that script, which calls run.load(): start it again by `weft launch --run-dir RUN SCRIPT`."
        )
    raise UnknownName.of("cluster", cluster, CLUSTERS)


def pick_transport(cluster: str, link: str, world: int, device: str, apart: bool = False) -> tuple[str, str]:
    """What joins the workers, and why. Raises Incompatible where ``link`` cannot work. ``apart``: see ``Session``."""
    place = pick_cluster(cluster)
    if apart and link == "auto" and world > 1:
        return "gloo", "a network between the workers"
    transport, why = (link, "asked for") if link != "auto" else place.default_transport(world, device)
    place.check(transport)
    return transport, why


def under_torchrun() -> bool:
    """Or srun, or mpirun. ConfigError where somebody else started several processes: each would train alone, and none would know."""
    if torchrun_variables(os.environ):
        return True
    if "RANK" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1":
        raise ConfigError(
            f"the environment says that this is process {os.environ['RANK']} of {os.environ['WORLD_SIZE']} (RANK, WORLD_SIZE), "
            "and TORCHELASTIC_RUN_ID, by which torchrun is known, is not set: start by torchrun, or use --cluster local to "
            "train in this process's own workers alone."
        )
    return False


def rank_here() -> int:
    """The rank of this process among those launched together; 0 if it was started alone or the rank is unknown."""
    try:
        rank = torchrun_variables(os.environ).get("RANK", "0")
    except ConfigError:
        return 0
    return int(rank) if rank.isdecimal() else 0


def follows(cluster: str) -> bool:
    """Whether another process than this one tells the user what happens."""
    return cluster == "torchrun" and rank_here() != 0
