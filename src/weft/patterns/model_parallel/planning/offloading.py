"""The plan of ``offload=true``, under which a worker's shards stay in host memory and its CPU updates them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from weft.config import Config
from weft.cost import ADD_BYTES_PER_S
from weft.engine.facts import Facts, ParamFact
from weft.errors import Incompatible
from weft.patterns.model_parallel.planning.facts import ShardingFacts
from weft.patterns.model_parallel.planning.model_split import ModelSplit, trainable
from weft.utils.formatting import format_bytes
from weft.utils.manual_pages import with_page

COPY_BYTES_PER_S = 12e9  # assumed between pinned memory and a GPU. PCIe 3.0 x16 has a limit of 15.75e9.


def check(split: ModelSplit, config: Config) -> None:
    """Raise Incompatible if the run cannot offload its state."""
    facts = split.facts
    if facts.machines.device == "cpu":
        text = (
            "offload=true needs GPUs, but this run uses the CPU, where the state is in host memory anyway. Use "
            "--device cuda, or -o offload=false."
        )
        raise Incompatible(with_page(text, "sharded"))
    if config.cluster == "inprocess":
        raise Incompatible(
            "offload=true is not supported with --cluster inprocess, because FSDP needs a process of its own. Use "
            "--cluster local."
        )
    if sparse := [p.name for p in facts.model.params if p.sparse]:
        raise Incompatible(
            f"offload=true does not support the sparse gradients of {', '.join(sparse)}, because FSDP cannot offload "
            "them. Make them dense (sparse=False), or use --pattern ps."
        )


def host_memory(split: ModelSplit) -> dict[str, int]:
    """Return the bytes that one worker keeps in host memory, by purpose."""
    if not split.layout.offloads:
        return {}
    params = split.facts.model.params
    return {
        "parameters": pinned_bytes(split, params),
        "gradients": pinned_bytes(split, trainable(params)),
        "optimizer": split.facts.optimizer.state_bytes // split.layout.sharded,
    }


def pinned_bytes(split: ModelSplit, params: Sequence[ParamFact]) -> int:
    """Return the size of the shards in pinned memory, where torch rounds each allocation up to a power of two."""
    sizes = (split.held_part(p).nbytes for p in params)
    return sum(1 << (nbytes - 1).bit_length() for nbytes in sizes if nbytes)


def copied_bytes(split: ModelSplit) -> int:
    """Return the bytes that one worker copies to and from its GPU in a step."""
    params = split.facts.model.params
    in_blocks = split.held_bytes(ShardingFacts.of(split.facts).in_blocks(params))
    rest = split.held_bytes(params) - in_blocks

    # The parameters outside the blocks are gathered once, and each pass copies them back in case it has changed them.
    gathers = 2 if split.reshard_after_forward else 1
    per_pass = gathers * in_blocks + rest + split.held_bytes(trainable(params))
    return rest + split.facts.passes_per_step(split.accumulate) * per_pass


def copying_s(split: ModelSplit) -> float:
    """Return the time of a step's copies, if none of them overlaps with computing."""
    return copied_bytes(split) / COPY_BYTES_PER_S


def optimizer_s(facts: Facts) -> float:
    """Return a lower bound on a CPU's optimizer step for the full model, which has to pass over all of its state."""
    return (2 * facts.model.trainable_bytes + facts.optimizer.state_bytes) / ADD_BYTES_PER_S


def notes(split: ModelSplit) -> Iterator[str]:
    if split.layout.offloads:
        yield (
            "The parameters, gradients and optimizer state stay in host memory, and the optimizer runs on the CPU. A "
            f"worker copies {format_bytes(copied_bytes(split))} per step to and from its GPU, which takes "
            f"{1000 * copying_s(split):,.0f} ms at an assumed {format_bytes(COPY_BYTES_PER_S)}/s."
        )
