"""The division of gradients into buckets that are sent during the backward pass."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from weft import cost
from weft.codecs.spec import NONE, is_compressed
from weft.engine.gradients.compression_plan import CompressionPlan

if TYPE_CHECKING:
    from torch import Tensor

    from weft.config import Config
    from weft.engine.facts import Facts, ParamFact

DDP_BUCKET_BYTES = 25 << 20  # the default of DistributedDataParallel
DDP_FIRST_BUCKET_BYTES = 1 << 20  # so that sending starts early


def plain_bucket_bytes(config: Config, device: str) -> int:
    """Return the size of a bucket without compression."""
    if device == "cuda":
        return DDP_BUCKET_BYTES
    measured = config.measured  # saved with the run, so a resumed run uses the same buckets
    speed = cost.GIGABIT
    if measured and measured.bytes_per_s > 0:
        speed = cost.LinkSpeed(measured.latency_s, measured.bytes_per_s)
    return cost.bucket_bytes(config.workers, speed)


def scale_for_codec(nbytes: int, facts: Facts, compress: str) -> int:
    """Return the uncompressed bucket size whose payload has about ``nbytes`` bytes.

    Buckets grow only up to DDP's size, because a strong codec would otherwise put the whole model into one.
    """
    if compress == NONE:
        return nbytes
    scaled = nbytes * sum(facts.gradient_bytes.values()) // max(1, CompressionPlan(compress, facts).payload_bytes())
    return max(nbytes, min(scaled, DDP_BUCKET_BYTES))


def assign_buckets(
    params: Mapping[str, Tensor | ParamFact], facts: Facts, config: Config, compress: str
) -> list[list[str]]:
    """Return the parameter names of each bucket, in sending order.

    There is always a last bucket, because it carries the losses. It also has the tensors that a codec skips.
    """
    skipped = [name for name, p in params.items() if compress != NONE and not is_compressed(p.shape)]
    names = [name for name, p in params.items() if compress == NONE or is_compressed(p.shape)]
    nbytes = scale_for_codec(plain_bucket_bytes(config, facts.device), facts, compress)
    sizes = [params[name].nbytes for name in names]
    parts = cost.split_buckets(sizes, nbytes)
    if facts.device == "cuda" and compress == NONE and sum(sizes) > nbytes:
        first = cost.split_buckets(sizes, DDP_FIRST_BUCKET_BYTES)[0]
        parts = [first, *cost.split_buckets(sizes[: min(first)], nbytes)]
    *early, last = [[names[k] for k in part] for part in parts] or [[]]
    return [*early, last + skipped]
