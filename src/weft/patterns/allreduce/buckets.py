"""The division of gradients into buckets that are sent during the backward pass."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from weft import cost
from weft.codecs.spec import NONE, is_compressed
from weft.engine.gradients.compression_plan import CompressionPlan

if TYPE_CHECKING:
    from torch import Tensor

    from weft.config import Config
    from weft.engine.facts import Facts, ModelFacts, ParamFact
    from weft.engine.machines import Machines

DDP_BUCKET_BYTES = 25 << 20  # the default of DistributedDataParallel
DDP_FIRST_BUCKET_BYTES = 1 << 20  # so that sending starts early
PIPELINED_BUCKET_BYTES = 4 << 20
TAPER = 8  # the size of a full bucket, over that of the first and last ones


def encode_order(names: Sequence[str], model: ModelFacts) -> str:
    """Return the parameters ``names`` in the format of ``Config.gradient_order``."""
    index_of = {p.name: k for k, p in enumerate(model.params)}
    runs: list[list[int]] = []
    for index in (index_of[name] for name in names):
        if runs and runs[-1][-1] == index + 1:
            runs[-1].append(index)
        else:
            runs.append([index])
    return " ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else f"{run[0]}" for run in runs)


def in_ready_order(names: Collection[str], model: ModelFacts, order: str) -> list[str]:
    """Sort ``names`` by the recorded ``order``. Those that it lacks follow, with the last layers first."""
    indices: list[int] = []
    for run in order.split():
        first, _, last = run.partition("-")
        indices += range(int(first), int(last or first) - 1, -1)
    recorded = [model.params[k].name for k in indices if k < len(model.params)]
    return [name for name in dict.fromkeys([*recorded, *reversed(list(names))]) if name in names]


def is_pipelined(machines: Machines, config: Config, compress: str) -> bool:
    """Return True if several buckets are in flight at once on a CPU, so that latency does not leave the link idle."""
    return bool(config.gradient_order) and (machines.device, compress, config.collective) == (
        "cpu",
        NONE,
        cost.AUTO,
    )


def plain_bucket_bytes(config: Config, device: str) -> int:
    """Return the size of a bucket without compression."""
    if device == "cuda":
        return DDP_BUCKET_BYTES
    speed = config.measured.speed if config.measured else None  # saved, so a resumed run uses the same buckets
    return cost.bucket_bytes(config.workers, speed or cost.GIGABIT)


def scale_for_codec(nbytes: int, model: ModelFacts, compress: str) -> int:
    """Return the uncompressed bucket size whose payload has about ``nbytes`` bytes.

    Buckets grow only up to DDP's size, because a strong codec would otherwise put the whole model into one.
    """
    if compress == NONE:
        return nbytes
    scaled = (
        nbytes * sum(model.gradient_bytes.values()) // max(1, CompressionPlan(compress, model.params).payload_bytes())
    )
    return max(nbytes, min(scaled, DDP_BUCKET_BYTES))


def tapered_buckets(sizes: Sequence[int], full: int) -> list[range]:
    """Group tensors like ``cost.split_buckets``, but in smaller buckets toward both ends of the backward pass.

    The link is idle until the first bucket is complete, and no computing hides the last one. So the sizes double up to
    ``full``, and then halve again.
    """
    parts: list[range] = []
    end = len(sizes)
    sent, held, left = 0, 0, sum(sizes)
    for k in reversed(range(len(sizes))):
        held += sizes[k]
        if held >= max(full // TAPER, min(full, sent, left // 2)) or k == 0:
            parts.append(range(k, end))
            end = k
            sent, held, left = sent + held, 0, left - held
    return parts


def assign_buckets(
    params: Mapping[str, Tensor | ParamFact], facts: Facts, config: Config, compress: str
) -> list[list[str]]:
    """Return the parameter names of each bucket, in sending order.

    There is always a last bucket, because it carries the losses. It also has the tensors that a codec skips.
    """
    skipped = [name for name, p in params.items() if compress != NONE and not is_compressed(p.shape)]
    included = {name: p for name, p in params.items() if compress == NONE or is_compressed(p.shape)}
    names = in_ready_order(included, facts.model, config.gradient_order or "")[::-1]
    nbytes = scale_for_codec(plain_bucket_bytes(config, facts.machines.device), facts.model, compress)
    sizes = [params[name].nbytes for name in names]
    parts = cost.split_buckets(sizes, nbytes)
    if facts.machines.device == "cuda" and compress == NONE and sum(sizes) > nbytes:
        first = cost.split_buckets(sizes, DDP_FIRST_BUCKET_BYTES)[0]
        parts = [first, *cost.split_buckets(sizes[: min(first)], nbytes)]
    elif facts.machines.device == "cpu" and config.gradient_order:
        if is_pipelined(facts.machines, config, compress):  # the buckets in flight hide each other's latency
            nbytes = min(nbytes, max(PIPELINED_BUCKET_BYTES, round(cost.LATENCY_FRACTION * nbytes)))
        parts = tapered_buckets(sizes, nbytes)
    *early, last = [[names[k] for k in part] for part in parts] or [[]]
    return [*early, last + skipped]
