"""Plans the compression of the gradients that data-parallel replicas exchange. This module does not import torch.

If several workers of a replica hold the same parameter, its gradient is sent uncompressed. A codec selects elements
across all of a worker's tensors, so these workers would select different elements and their copies would diverge.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from weft.codecs.spec import AUTO, NONE, parse, usages
from weft.engine.facts import ParamFact
from weft.engine.gradients.compression_plan import CompressionPlan
from weft.errors import Incompatible
from weft.patterns.model_parallel.planning.model_split import ModelSplit, trainable

COMPRESS: dict[str, Any] = {
    "doc": f"Compression of the gradients that replicas exchange: none, {', '.join(usages(of_gradients=False))}."
}


def check_codec(compress: str, copies: str, number: int) -> None:
    """Raise Incompatible if the codec cannot be used with a split model.

    Args:
        compress: The value of the ``compress`` option.
        copies: The name of the option that sets the number of replicas, for the error message.
        number: The number of replicas.
    """
    if compress == NONE:
        return
    if compress == AUTO:
        raise Incompatible(
            "compress=auto is not supported when the model is split across workers. Choose a codec explicitly "
            f"({', '.join(usages(of_gradients=False))}), or remove the option."
        )
    if parse(compress).choice.needs_momentum:
        raise Incompatible(
            f"compress={compress} needs to take over the optimizer's momentum, but here each worker's optimizer keeps "
            "the momentum of its own shard. Use topk:RATIO, which leaves the momentum in the optimizer."
        )
    if number == 1:
        raise Incompatible(
            f"compress={compress} applies to traffic between replicas of the model, but there is only one. Use "
            f"{copies}=2 or more, or compress=none."
        )


def compression(split: ModelSplit, params: Sequence[ParamFact]) -> CompressionPlan:
    """Return the compression plan for one worker's shards of ``params``."""
    parts = [split.held_part(p) for p in trainable(params) if p.name not in split.duplicated_params]
    stays = "each worker's optimizer keeps the momentum of its own shard"
    optimizer = msgspec.structs.replace(split.facts.optimizer, momentum=None, why_no_momentum=stays)
    facts = msgspec.structs.replace(split.facts, params=parts, optimizer=optimizer, hosts=split.replica_hosts)
    return CompressionPlan(split.codec, facts)
