"""The memory that a worker of a split model needs, by purpose. No torch here."""

from __future__ import annotations

from weft.codecs.spec import NONE
from weft.patterns.model_parallel.forecast.model_split import ModelSplit, trainable
from weft.patterns.model_parallel.forecast.replica_compression import compression
from weft.patterns.model_parallel.scaled_facts import activation_bytes


def worker_memory(split: ModelSplit) -> dict[str, int]:
    """Bytes by purpose, on the worker that needs most."""
    workers = (_memory_at(split, place) for place in range(len(split.by_stage_worker)))
    return max(workers, key=lambda purposes: sum(purposes.values()))


def _memory_at(split: ModelSplit, place: int) -> dict[str, int]:
    """``place``: in the pipeline."""
    facts, layout, chosen = split.facts, split.layout, split.chosen
    params = split.by_stage_worker[place]
    trained = split.held_bytes(trainable(params))
    whole = sum(p.nbytes for p in trainable(facts.params))
    activations = activation_bytes(facts, layout.tensor) if chosen is None else chosen.activation_bytes[place]
    memory: dict[str, int] = {}
    if split.codec != NONE and layout.data > 1:
        memory["error feedback"] = compression(split, params).kept_bytes()
    return memory | {
        "parameters": split.held_bytes(params),
        "gathered": _gathered_bytes(split) if layout.sharded > 1 else 0,
        "gradients": trained * (2 if layout.data > 1 else 1) + _added_gradients(split, place),
        "optimizer": facts.optimizer.state_bytes * trained // whole,
        "activations": int(activations) // split.accumulate,
        "buffers": sum(b.nbytes for b in facts.buffers),
    }


def _added_gradients(split: ModelSplit, place: int) -> int:
    """In a pipeline, each gradient of a micro-batch after the first is made beside the sum to which it is added.

    Activations of other micro-batches lie between these, so that the two tensors which the optimizer works in do not fit where the gradients were: three
    times the largest parameter.
    """
    pipeline = split.facts.pipeline
    if split.chosen is None or pipeline is None or pipeline.microbatches <= 1:
        return 0
    return 3 * max((split.held_bytes([p]) for p in trainable(split.by_stage_worker[place])), default=0)


def _gathered_bytes(split: ModelSplit) -> int:
    """Memory for gathered parameters at its peak, in backward: parameters and gradients of what belongs to no block and of the largest block, and the
    buffer through which both are exchanged."""
    facts = split.facts
    in_blocks, largest = sum(facts.sharding.block_bytes.values()), max(facts.sharding.block_bytes.values(), default=0)
    rest = sum(p.nbytes for p in facts.params) - in_blocks
    gathered = largest if split.gathers_twice else in_blocks
    return (2 * rest + gathered + largest + max(rest, largest)) // split.layout.tensor
