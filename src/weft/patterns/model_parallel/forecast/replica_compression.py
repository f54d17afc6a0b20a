"""Compression of the gradients that data-parallel replicas exchange. This module does not import torch.

Each worker compresses only the shards that no other worker of its replica holds. Duplicated parameters are sent
uncompressed. A codec considers all of a worker's tensors together, so each worker would select different elements of
such a parameter, and the copies would diverge.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from weft.codecs.spec import AUTO, NONE, parse, usages
from weft.errors import Incompatible
from weft.patterns.facts import ParamFact
from weft.patterns.model_parallel.forecast.model_split import ModelSplit, trainable
from weft.patterns.training.compression_plan import CompressionPlan

COMPRESS: dict[str, Any] = {
    "doc": "fewer bytes for the gradients that copies exchange: none, " + ", ".join(usages(of_gradients=False))
}


def check_codec(compress: str, copies: str, number: int) -> None:
    """Raise Incompatible if the codec cannot be used. ``copies`` names the option that sets ``number`` replicas."""
    if compress == NONE:
        return
    if compress == AUTO:
        raise Incompatible(
            "compress=auto asks what pays on the link of all workers, and here copies of each part exchange on links of their own: choose a "
            f"codec ({', '.join(usages(of_gradients=False))}), or leave it out."
        )
    if parse(compress).choice.needs_momentum:
        raise Incompatible(
            f"compress={compress} takes the momentum over from the optimizer, and here each worker's optimizer keeps that of its part: use "
            "topk:RATIO, which leaves it there."
        )
    if number == 1:
        raise Incompatible(
            f"compress={compress} is for what copies of the model exchange, and there is one: use {copies}=2 or more, or compress=none."
        )


def compression(split: ModelSplit, params: Sequence[ParamFact]) -> CompressionPlan:
    """Return the compression plan for one worker's shards of ``params``."""
    parts = [split.held_part(p) for p in trainable(params) if p.name not in split.held_by_several]
    stays = "each worker's keeps that of its part"
    optimizer = msgspec.structs.replace(split.facts.optimizer, momentum=None, why_no_momentum=stays)
    facts = msgspec.structs.replace(split.facts, params=parts, optimizer=optimizer)
    return CompressionPlan(split.codec, facts)
