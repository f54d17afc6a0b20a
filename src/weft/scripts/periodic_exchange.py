"""The exchange of a script's model under `localsgd` and `gossip`."""

from __future__ import annotations

import torch
from torch import nn

from weft.patterns.gossip.mixing import Mixing
from weft.patterns.gossip.pattern import Gossip
from weft.patterns.local_sgd.costs import ROUNDS
from weft.patterns.local_sgd.pattern import LocalSGD
from weft.patterns.local_sgd.periodic_averaging import PeriodicAveraging
from weft.patterns.local_sgd.streaming import StreamingAveraging
from weft.scripts.checksums import checksum_of_samples
from weft.scripts.rendezvous import Rendezvous
from weft.scripts.script_model import ScriptModel


def periodic_exchange(replica: ScriptModel, rendezvous: Rendezvous) -> PeriodicAveraging | Mixing:
    if isinstance(pattern := replica.ctx.pattern, Gossip):
        return Mixing(replica, pattern)
    assert isinstance(pattern, LocalSGD)
    if pattern.is_streaming:
        replica.ctx.groups = {ROUNDS: rendezvous.link(torch.device("cpu"), messages=True)}
        return StreamingAveraging(replica, pattern)
    return PeriodicAveraging(replica, pattern)


def renormed_weights(model: nn.Module) -> set[int]:
    """Return the IDs of the weights of embeddings with ``max_norm``, which a forward pass changes."""
    return {id(each.weight) for each in model.modules() if getattr(each, "max_norm", None)}


def checksum_of_trained(replica: ScriptModel) -> float:
    """Return a checksum of the parameters that only training changes."""
    renormed = renormed_weights(replica.model)
    return checksum_of_samples(p for p in replica.params.values() if id(p) not in renormed)
