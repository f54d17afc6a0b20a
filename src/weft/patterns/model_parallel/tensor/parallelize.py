"""Cuts a model's matrices over workers, by torch's tensor parallelism (Shoeybi et al. 2019, 1909.08053).

Between two matrices that are cut a tensor is a DTensor: the model's own code sees the whole shape, and torch exchanges, or refuses, where that code needs
more than a worker has.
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
from weft.patterns.model_parallel.tensor import dtensor_patches  # noqa: F401  (its import corrects DTensor, on which all here relies)
from weft.patterns.model_parallel.tensor.sequence_parallel import keep_in_parts

COLUMN: Final = "column"
ROW: Final = "row"
EMBEDDING: Final = "embedding"
HEAD: Final = "head"
KINDS: dict[str, type[nn.Module]] = {COLUMN: nn.Linear, ROW: nn.Linear, EMBEDDING: nn.Embedding, HEAD: nn.Linear}


def cut(
    model: nn.Module, facts: TensorFacts, mesh: DeviceMesh, before: Callable[[nn.Module], None] | None = None
) -> None:
    """Replaces the parameters of modules that have a style by DTensors, of which each worker holds a part. Shared parameters stay shared. ``before`` is
    called with each module that is about to be cut."""
    places: dict[int, list[tuple[nn.Module, str]]] = {}
    for module in model.modules():
        for name, p in module.named_parameters(recurse=False):
            places.setdefault(id(p), []).append((module, name))
    shared = [each for each in places.values() if len(each) > 1]
    modules = dict(model.named_modules())
    for name, style in facts.styles.items():
        if before is not None:
            before(modules[name])
        buffers = dict(modules[name]._buffers)
        parallelize_module(modules[name], mesh, style_of(style, name in facts.spread), src_data_rank=None)
        modules[name]._buffers.update(buffers)  # torch makes them DTensors, which the links cannot exchange
    if facts.spread:
        keep_in_parts(model, columns_of(facts), facts.entered, facts.joined, mesh)
    for (first, first_name), *others in shared:
        for module, name in others:
            setattr(module, name, getattr(first, first_name))


def make_whole(
    model: nn.Module, part: nn.Module, names: Collection[str], first: Mapping[str, str], mesh: DeviceMesh
) -> None:
    """Replaces the parameters of ``part`` that have one of ``names`` by DTensors of which every worker holds the whole, so that torch completes their
    gradients. ``first``: by each name in ``model``, the first of its names."""
    made: dict[int, nn.Parameter] = {}
    inside = set(part.modules())
    for prefix, module in model.named_modules():
        for name, p in list(module.named_parameters(recurse=False)) if module in inside else ():
            known = first[f"{prefix}.{name}" if prefix else name]
            if known in names and not isinstance(p, DTensor):
                whole = DTensor.from_local(p.detach(), mesh, [Replicate()], run_check=False)
                module._parameters[name] = made.setdefault(id(p), nn.Parameter(whole, requires_grad=p.requires_grad))


def columns_of(facts: TensorFacts) -> list[str]:
    """Modules that are given a whole input: the first of each pair, embeddings and the head."""
    return [name for name, style in facts.styles.items() if style != ROW]


def style_of(style: str, spread: bool = False) -> ParallelStyle:
    """``spread``: each worker keeps a part of the sequence of what a row returns."""
    if style == ROW and spread:
        return RowwiseParallel(output_layouts=Shard(-2), use_local_output=False)
    if style == ROW:
        return RowwiseParallel()
    if style == EMBEDDING:
        return RowwiseParallel(input_layouts=Replicate())
    return ColwiseParallel(output_layouts=Shard(-1), use_local_output=False)  # a column's or the head's


@contextmanager
def computing(facts: TensorFacts | None) -> Iterator[None]:
    """The context of forward and backward of a model that is cut: plain tensors count as whole on every worker."""
    with ExitStack() as inside:
        inside.enter_context(implicit_replication())
        if facts is not None and HEAD in facts.styles.values():
            inside.enter_context(loss_parallel())
        yield
