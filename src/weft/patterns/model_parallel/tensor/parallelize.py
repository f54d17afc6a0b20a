"""Applies PyTorch's tensor parallelism to a model (Shoeybi et al. 2019, arXiv 1909.08053).

Activations between a column-parallel and a row-parallel layer are DTensors. The model's code sees their full shape, and
PyTorch communicates or raises an error if that code needs more than the local shard.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Final

from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.distributed.tensor.experimental import implicit_replication
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    ParallelStyle,
    RowwiseParallel,
    loss_parallel,
    parallelize_module,
)

from weft.patterns.facts import TensorFacts
from weft.patterns.model_parallel.tensor import dtensor_patches  # importing it patches DTensor
from weft.patterns.model_parallel.tensor.sequence_parallel import install_sequence_hooks

COLUMN: Final = "column"
ROW: Final = "row"
EMBEDDING: Final = "embedding"
HEAD: Final = "head"
KINDS: dict[str, type[nn.Module]] = {COLUMN: nn.Linear, ROW: nn.Linear, EMBEDDING: nn.Embedding, HEAD: nn.Linear}


def parallelize_model(
    model: nn.Module, facts: TensorFacts, mesh: DeviceMesh, before: Callable[[nn.Module], None] | None = None
) -> None:
    """Replace the parameters of the modules in ``facts.styles`` with sharded DTensors, preserving tied weights.

    Args:
        before: An optional callback that receives each module just before the module is split.
    """
    if mesh.device_type == "cuda":
        dtensor_patches.patch_for_gpus()
    places: dict[int, list[tuple[nn.Module, str]]] = {}
    for module in model.modules():
        for name, p in module.named_parameters(recurse=False):
            places.setdefault(id(p), []).append((module, name))
    shared = [each for each in places.values() if len(each) > 1]
    modules = dict(model.named_modules())
    for name, style in facts.styles.items():
        if before is not None:
            before(modules[name])
        for p in modules[name].parameters(recurse=False):
            p.data = p.data.contiguous()  # PyTorch makes the shard contiguous, but would keep the DTensor's strides
        buffers = dict(modules[name]._buffers)
        parallelize_module(modules[name], mesh, style_of(style, name in facts.spread), src_data_rank=None)
        modules[name]._buffers.update(buffers)  # PyTorch converts buffers to DTensors, which links cannot send
    if facts.spread:
        install_sequence_hooks(model, columns_of(facts), facts.entered, facts.joined, mesh)
    for (first, first_name), *others in shared:
        for module, name in others:
            setattr(module, name, getattr(first, first_name))


def replicate_parameters(
    model: nn.Module, part: nn.Module, names: Collection[str], first: Mapping[str, str], mesh: DeviceMesh
) -> None:
    """Convert parameters to replicated DTensors, so that PyTorch can combine their gradients across workers.

    Args:
        part: The submodule of ``model`` whose parameters are considered.
        names: The canonical names of the parameters to convert.
        first: A map from each parameter name to its canonical name. Tied parameters share one canonical name.
    """
    output: dict[int, nn.Parameter] = {}
    inside = set(part.modules())
    for prefix, module in model.named_modules():
        for name, p in list(module.named_parameters(recurse=False)) if module in inside else ():
            known = first[f"{prefix}.{name}" if prefix else name]
            if known in names and not isinstance(p, DTensor):
                whole = DTensor.from_local(p.detach().contiguous(), mesh, [Replicate()], run_check=False)
                module._parameters[name] = output.setdefault(id(p), nn.Parameter(whole, requires_grad=p.requires_grad))


def columns_of(facts: TensorFacts) -> list[str]:
    """Return the modules that need a replicated input: column-parallel layers, embeddings and the head."""
    return [name for name, style in facts.styles.items() if style != ROW]


def style_of(style: str, spread: bool = False) -> ParallelStyle:
    """Return PyTorch's ``ParallelStyle`` for the style name ``style``.

    Args:
        spread: Whether a row-parallel layer shards its output along the sequence, for sequence parallelism.
    """
    if style == ROW and spread:
        return RowwiseParallel(output_layouts=Shard(-2), use_local_output=False)
    if style == ROW:
        return RowwiseParallel()
    if style == EMBEDDING:
        return RowwiseParallel(input_layouts=Replicate())
    return ColwiseParallel(output_layouts=Shard(-1), use_local_output=False)  # COLUMN or HEAD


@contextmanager
def tensor_parallel_context(facts: TensorFacts | None) -> Iterator[None]:
    """Provide the context for a tensor-parallel forward or backward pass.

    Plain tensors are treated as replicated DTensors. If the head is split, ``loss_parallel`` is also enabled.
    """
    with ExitStack() as inside:
        inside.enter_context(implicit_replication())
        if facts is not None and HEAD in facts.styles.values():
            inside.enter_context(loss_parallel())
        yield
