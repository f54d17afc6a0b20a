"""Describes a model without values, as the preflight describes a real one."""

from __future__ import annotations

from torch import nn

from weft.cost import AUTO
from weft.engine.facts import (
    BufferFact,
    Casting,
    ModelFacts,
    ParamFact,
)
from weft.engine.model.batch_placement import requested_casting
from weft.engine.model.block_kinds import identical_blocks
from weft.engine.model.deferred_init import all_tensors
from weft.engine.model.experts import count_experts, find_experts
from weft.engine.model.parameters import check_not_compiled
from weft.engine.model.quantized_layers import check_not_quantized
from weft.engine.model.running_buffers import batch_norm_statistics, has_batch_norm
from weft.engine.preflight.dtypes import dominant_dtype
from weft.errors import Incompatible
from weft.utils.dtype_names import dtype_name

KEPT_BLOCKS = 3  # of each kind, in an abridged model


def casting_for(model: nn.Module, asked: str) -> Casting:
    """Cast the inputs to the model's main dtype. Unless ``--dtype`` is set, the model keeps its dtypes."""
    if asked != AUTO:
        return requested_casting(asked, model)
    return Casting(dtype=dtype_name(dominant_dtype(model)), model=[name for name, _ in all_tensors(model)])


def describe_model(model: nn.Module) -> ModelFacts:
    tables = (each for each in model.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag))
    sparse = {table.weight for table in tables if table.sparse}
    running = batch_norm_statistics(model)
    buffers = [BufferFact(name, dtype_name(b.dtype), b.nbytes, name in running) for name, b in model.named_buffers()]
    return ModelFacts(
        params=[
            ParamFact(name, tuple(p.shape), dtype_name(p.dtype), p.nbytes, p.requires_grad, p in sparse)
            for name, p in model.named_parameters()
        ],
        buffers=buffers,
        has_batch_norm=has_batch_norm(model),
        has_plain_batch_norm=has_batch_norm(model, counts_sync=False),
        experts={name: count_experts(module) for name, module in find_experts(model).items()},
    )


def why_not_split(model: nn.Module, name: str) -> str:
    try:
        check_not_quantized(model, name)
        check_not_compiled(model, name, in_place=False)
    except Incompatible as error:
        return error.message
    return ""


def preflight_bytes(model: nn.Module, blocks: dict[str, nn.Module]) -> int:
    """Return the parameters and gradients of an abridged model, which keeps a few of each kind of block."""
    kinds = identical_blocks(blocks, treatment_of=lambda name: None)
    skipped = {p for names in kinds for name in names[KEPT_BLOCKS:] for p in blocks[name].parameters()}
    return sum(p.nbytes * (1 + p.requires_grad) for p in model.parameters() if p not in skipped)
