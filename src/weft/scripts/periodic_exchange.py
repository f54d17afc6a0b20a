"""The exchange of a script's model under `localsgd` and `gossip`."""

from __future__ import annotations

from weft.patterns.gossip.mixing import Mixing
from weft.patterns.gossip.pattern import Gossip
from weft.patterns.local_sgd.pattern import LocalSGD
from weft.patterns.local_sgd.periodic_averaging import PeriodicAveraging
from weft.scripts.checksums import checksum_of_samples
from weft.scripts.script_model import ScriptModel


def periodic_exchange(replica: ScriptModel) -> PeriodicAveraging | Mixing:
    if isinstance(pattern := replica.ctx.pattern, Gossip):
        return Mixing(replica, pattern)
    assert isinstance(pattern, LocalSGD)
    return PeriodicAveraging(replica, pattern.every, pattern.outer, compress=pattern.compress)


def checksum_of_trained(replica: ScriptModel) -> float:
    """Return a checksum of the parameters, except for embeddings with ``max_norm``, which a forward pass changes."""
    renormed = {id(each.weight) for each in replica.model.modules() if getattr(each, "max_norm", None)}
    return checksum_of_samples(p for p in replica.params.values() if id(p) not in renormed)
