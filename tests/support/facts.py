"""Synthetic preflight ``Facts`` for a model of identical blocks, with round numbers."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from weft.driver.planning.memory import shortage_of
from weft.engine.facts import Facts, FamilyFacts, ModelFacts, OptimizerFacts, ParamFact
from weft.engine.machines import Machines, WorkerResources
from weft.patterns.model_parallel.planning.facts import ItemFact, PipelineFacts, ShardingFacts, TensorFacts

MB = 1 << 20
NUM_BLOCKS = 8


def facts_of(
    *,
    share_s: float = 1.6,
    tensor: int = 0,
    microbatches: int = 0,
    output_bytes: int = MB,
    activation_bytes: int = 160 * MB,
    per_host: int = 4,
    **changes: Any,
) -> Facts:
    """Return the facts of a model with eight 10 MB weight matrices, trained with AdamW.

    Args:
        share_s: One worker's forward and backward time for a local batch.
        tensor: The tensor-parallel degree.
        microbatches: The number of micro-batches per local batch.
        per_host: How many of the eight workers run on each host.
    """
    params = [
        ParamFact(f"blocks.{k}.weight", (1024, 2560), "float32", 10 * MB, trainable=True, sparse=False)
        for k in range(NUM_BLOCKS)
    ]
    pieces = max(1, microbatches) * NUM_BLOCKS
    items = [
        ItemFact(
            name=f"blocks.{k}",
            forward_s=share_s / pieces / 3,
            input_gradient_s=share_s / pieces / 3,
            weight_gradient_s=share_s / pieces / 3,
            output_bytes=output_bytes,
            activation_bytes=activation_bytes // pieces,
        )
        for k in range(NUM_BLOCKS)
    ]
    uses = {p.name: [k] for k, p in enumerate(params)}
    known = {
        "params": params,
        "train_examples": 1000,
        "test_examples": 10,
        "optimizer": OptimizerFacts(state_bytes=2 * NUM_BLOCKS * 10 * MB),
        "activation_bytes": activation_bytes,
        "cores": 8.0,
        "hosts": [list(range(k, k + per_host)) for k in range(0, 8, per_host)],
        "step_s": share_s + 0.1,
        "optimizer_s": 0.1,
    }
    family = [ShardingFacts(block_bytes={f"blocks.{k}": 10 * MB for k in range(NUM_BLOCKS)})]
    if tensor:
        family.append(
            TensorFacts(
                styles={},
                parameters=[p.name for p in params],
                all_reduce_bytes=8 * output_bytes,
                exchanges=2 * NUM_BLOCKS,
                degree=tensor,
                compute_s=share_s / tensor,
                activation_bytes=activation_bytes // tensor,
            )
        )
    if microbatches:
        family.append(PipelineFacts(items=items, uses=uses, examples=1, microbatches=microbatches))
    return changed(make_facts().with_family(*family), **known | changes)


def make_facts(**fields: Any) -> Facts:
    """Return the facts of a model without parameters, ``changed`` by ``fields``."""
    return changed(Facts(model=ModelFacts(params=[]), machines=Machines()), **fields)


def changed(facts: Facts, gpu_memory_left: int = 0, **fields: Any) -> Facts:
    """Return ``facts`` with other values. Each of the ``fields`` goes to the part that has it."""
    facts = facts.with_family(*(fields.pop(name) for name in [*fields] if isinstance(fields[name], FamilyFacts)))
    for name in ("model", "machines", "data", "task", "profile", "findings"):
        part = getattr(facts, name)
        own = {field: fields.pop(field) for field in part.__struct_fields__ if field in fields}
        facts = replace(facts, **{name: replace(part, **own)})

    machines = facts.machines
    if gpu_memory_left:
        machines = replace(machines, workers=[WorkerResources(gpu_bytes=gpu_memory_left)])
    if machines.hosts:
        machines = machines.placed(machines.hosts, machines.between_hosts)
    return replace(facts, machines=machines, **fields)


def limit_free_memory(patch: pytest.MonkeyPatch, nbytes: int) -> None:
    """Make the launcher check a run against ``nbytes`` of free memory."""

    def limited(pattern: Any, facts: Facts, *rest: Any) -> Any:
        return shortage_of(pattern, changed(facts, memory_left=nbytes), *rest)

    patch.setattr("weft.driver.planning.choices.shortage_of", limited)
