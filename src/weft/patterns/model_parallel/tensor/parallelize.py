"""Applies PyTorch's tensor parallelism to a model (Shoeybi et al. 2019, arXiv 1909.08053).

Activations between a column-parallel and a row-parallel layer are DTensors. The model's code sees their full shape, and
PyTorch communicates or raises an error if that code needs more than the local shard.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Placement, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.experimental import implicit_replication
from torch.distributed.tensor.parallel import loss_parallel

from weft.patterns.model_parallel.experts.local_experts import replace_forward
from weft.patterns.model_parallel.planning.facts import TensorFacts
from weft.patterns.model_parallel.tensor import dtensor_patches  # importing it patches DTensor
from weft.patterns.model_parallel.tensor.external_kernels import explaining_kernel_errors, guard_addresses
from weft.patterns.model_parallel.tensor.sequence_parallel import as_replicated, install_sequence_hooks
from weft.patterns.model_parallel.tensor.sharded_ops import use_sharded_ops
from weft.patterns.model_parallel.tensor.whole_experts import sum_local_experts

COLUMN: Final = "column"
ROW: Final = "row"
EMBEDDING: Final = "embedding"
HEAD: Final = "head"
EXPERTS: Final = "experts"
UNPAIRED: Final = "unpaired"


def parallelize_model(
    model: nn.Module, facts: TensorFacts, mesh: DeviceMesh, before: Callable[[nn.Module], None] | None = None
) -> None:
    """Replace the parameters of the modules in ``facts.styles`` with sharded DTensors, preserving tied weights.

    Args:
        before: An optional callback that receives each module just before the module is split.
    """
    guard_addresses()
    if mesh.device_type == "cuda":
        dtensor_patches.patch_for_gpus()
    places: dict[int, list[tuple[nn.Module, str]]] = {}
    for module in model.modules():
        for name, p in module.named_parameters(recurse=False):
            places.setdefault(id(p), []).append((module, name))
    hooks = LinearHooks(mesh)
    for name, style in facts.styles.items():
        module = model.get_submodule(name)
        if before is not None:
            before(module)
        placements: dict[str, Placement] = {path: Shard(dim) for path, dim in facts.dims[name].items()}
        if style in (EMBEDDING, UNPAIRED):
            use_sharded_ops(module, facts.dims[name])
        elif style == EXPERTS:
            placements = {path: Shard(0) for path, _ in module.named_parameters()}
            replace_forward(module, sum_local_experts)
        else:
            placements["bias"] = Replicate() if style == ROW else Shard(0)
            module.register_forward_pre_hook(hooks.shard_input if style == ROW else hooks.replicate_input)
            module.register_forward_hook(partial(hooks.place_output, style, name in facts.sequence_sharded_modules))
        for path, p in list(module.named_parameters()):
            if path in placements and not isinstance(p, DTensor):
                # PyTorch makes the shard contiguous, but would keep the DTensor's strides.
                shards = distribute_tensor(p.detach().contiguous(), mesh, [placements[path]], src_data_rank=None)
                sharded = nn.Parameter(shards, p.requires_grad)
                for owner, key in places[id(p)]:
                    setattr(owner, key, sharded)
    install_sequence_hooks(model, facts.entered, facts.sequence_gather_blocks, facts.full_sequence_layers, mesh)


class LinearHooks:
    """The hooks that convert the inputs and outputs of column-parallel layers, row-parallel layers and the head.

    Consecutive layers with the same input share one DTensor, so that its gradient is all-reduced only once.
    """

    def __init__(self, mesh: DeviceMesh) -> None:
        self.mesh = mesh
        self._shared: tuple[object, Tensor, Tensor] | None = None  # a key, the input that it identifies, its DTensor

    def _place(self, x: Tensor, placement: Placement) -> Any:
        placed = as_replicated(x, self.mesh)
        return placed if placed.placements == (placement,) else placed.redistribute(placements=[placement])

    def replicate_input(self, module: nn.Module, args: tuple[Tensor, ...]) -> Any:
        x = args[0]
        if torch.compiler.is_compiling() or x.is_inference():
            return self._place(x, Replicate())
        key = (id(x), x._version, torch.is_grad_enabled())
        if self._shared is None or self._shared[0] != key:
            self._shared = (key, x, self._place(x, Replicate()))
        return self._shared[2]

    def shard_input(self, module: nn.Module, args: tuple[Tensor, ...]) -> Any:
        self._shared = None
        return self._place(args[0], Shard(args[0].ndim - 1))

    def place_output(self, style: str, by_sequence: bool, module: nn.Module, args: Any, output: DTensor) -> Any:
        if style == HEAD:
            self._shared = None
        if by_sequence:
            return self._place(output, Shard(-2))
        # Evaluation gets plain logits, because metrics and text generation may do anything with them.
        if style == ROW or (style == HEAD and not module.training and not torch.is_grad_enabled()):
            return output.full_tensor().clone()  # autograd forbids in-place changes to the original
        return self._place(output, Shard(output.ndim - 1))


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
        if module not in inside:
            continue
        for name, p in list(module.named_parameters(recurse=False)):
            canonical = first[f"{prefix}.{name}" if prefix else name]
            if canonical in names and not isinstance(p, DTensor):
                replicated = DTensor.from_local(p.detach().contiguous(), mesh, [Replicate()], run_check=False)
                module._parameters[name] = output.setdefault(
                    id(p), nn.Parameter(replicated, requires_grad=p.requires_grad)
                )


def columns_of(facts: TensorFacts) -> list[str]:
    """Return the modules that need a replicated input, which are all but the row-parallel layers."""
    return [name for name, style in facts.styles.items() if style != ROW]


@contextmanager
def tensor_parallel_context(facts: TensorFacts | None) -> Iterator[None]:
    """Provide the context for a tensor-parallel forward or backward pass.

    Plain tensors are treated as replicated DTensors. If the head is split, ``loss_parallel`` is also enabled.
    """
    with explaining_kernel_errors(), ExitStack() as inside:
        inside.enter_context(implicit_replication())
        # torch 2.13 cannot compile a linear layer on DTensors with symbolic shapes.
        inside.enter_context(torch._dynamo.config.patch(automatic_dynamic_shapes=False))
        # The fused inference kernels of nn.TransformerEncoder read the weights without calling the split layers.
        inside.callback(torch.backends.mha.set_fastpath_enabled, torch.backends.mha.get_fastpath_enabled())
        torch.backends.mha.set_fastpath_enabled(False)
        if facts is not None and HEAD in facts.styles.values():
            inside.enter_context(loss_parallel())
        yield
