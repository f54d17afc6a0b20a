"""Forecast of the memory per worker in a model-parallel run. This module does not import torch."""

from __future__ import annotations

from weft.codecs.spec import NONE
from weft.engine.facts import ParamFact
from weft.patterns.model_parallel.planning.model_split import IN_FLIGHT_BYTES, ModelSplit, trainable
from weft.patterns.model_parallel.planning.replica_compression import compression
from weft.patterns.model_parallel.planning.scaled_facts import activation_bytes

#: The most that a CPU worker with sharded parameters holds besides its tensors. It is fitted to a 30M Llama.
OVERHEAD_BYTES = 32 << 20


def worker_memory(split: ModelSplit, transport: str) -> dict[str, int]:
    """Predict the memory of the worker that needs the most, in bytes per category (parameters, gradients, etc.)."""
    workers = (_memory_at(split, place, transport) for place in range(len(split.params_by_pipeline_rank)))
    return max(workers, key=lambda purposes: sum(purposes.values()))


def _memory_at(split: ModelSplit, place: int, transport: str) -> dict[str, int]:
    """Predict the memory of a worker with pipeline rank ``place``, in bytes per category."""
    facts = split.facts
    layout = split.layout
    chosen = split.chosen
    params = split.params_by_pipeline_rank[place]
    trained = split.held_bytes(trainable(params))
    trainable_bytes = sum(p.nbytes for p in trainable(facts.params))
    activations = activation_bytes(facts, layout.tensor) if chosen is None else chosen.activation_bytes[place]
    activations += facts.recomputed_bytes / (facts.pipeline.microbatches if facts.pipeline else 1)
    temporaries = _added_gradients(split, place)
    if facts.device == "cpu" and layout.sharded * layout.tensor > 1:
        # Frozen models measure higher.
        temporaries += min(OVERHEAD_BYTES, facts.param_bytes // 4 - trainable_bytes // 8)
    memory: dict[str, int] = {}
    if split.codec != NONE and layout.data > 1:
        memory["error feedback"] = compression(split, params).kept_bytes()
    return memory | {
        "parameters": split.held_bytes(params),
        "gathered": _gathered_bytes(split) if layout.sharded > 1 else 0,
        "gradients": trained * (2 if layout.data > 1 and not split.sums_in_place(transport) else 1),
        "optimizer": facts.optimizer.state_bytes * trained // trainable_bytes,
        "activations": int(activations) // (1 if split.facts.pipeline else split.facts.memory_parts(split.accumulate)),
        "temporaries": temporaries,
        "buffers": sum(b.nbytes for b in facts.buffers),
    }


def _added_gradients(split: ModelSplit, place: int) -> int:
    """Estimate the extra bytes needed to accumulate gradients over a pipeline's micro-batches.

    The estimate is three times the largest parameter: one new gradient next to the running sum, plus two optimizer
    temporaries, which cannot reuse that memory because it is fragmented.
    """
    pipeline = split.facts.pipeline
    if split.chosen is None or pipeline is None or pipeline.microbatches <= 1:
        return 0
    return 3 * max((split.held_bytes([p]) for p in trainable(split.params_by_pipeline_rank[place])), default=0)


def _gathered_bytes(split: ModelSplit) -> int:
    """Estimate the peak bytes that FSDP needs for gathered parameters and their gradients during the backward pass.

    The estimate covers the largest block, the parameters outside any block, and the communication buffer. Without
    resharding, it includes the parameters of all blocks, because they stay gathered. On GPUs, the next block's
    all-gather and the previous block's reduce-scatter are in flight at the same time. Between hosts, CPUs have the next
    all-gather in flight, and several small blocks in each direction.
    """
    facts = split.facts

    def sizes(params: list[ParamFact]) -> tuple[int, int, int]:
        """Return the bytes of ``params`` in all blocks, in the largest block, and outside any block."""
        blocks = [sum(p.nbytes for p in params if p.name.startswith(f"{name}.")) for name in facts.sharding.block_bytes]
        return sum(blocks), max(blocks, default=0), sum(p.nbytes for p in params) - sum(blocks)

    in_blocks, largest, rest = sizes(facts.gathered_params)
    all_gradients, block_gradients, rest_gradients = sizes(trainable(facts.params))
    gathered = largest if split.reshard_after_forward else in_blocks
    if facts.device != "cpu":
        gathered += largest + block_gradients
    buffer = max(rest, largest, rest_gradients, block_gradients)
    nbytes = (rest + gathered + rest_gradients + block_gradients + buffer) // split.layout.tensor
    if split.overlaps_on_cpu:
        nbytes += max(largest // split.layout.tensor, min(IN_FLIGHT_BYTES, in_blocks))
        nbytes += min(IN_FLIGHT_BYTES, all_gradients + rest_gradients)
    return nbytes
