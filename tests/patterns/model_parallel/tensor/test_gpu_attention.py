"""The attention kernels of GPUs run on each worker's heads. Meta tensors check their shapes without a GPU."""

from __future__ import annotations

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard

from weft.comm.process_group_backend import process_groups
from weft.patterns.model_parallel.simulated_peers import SimulatedPeers
from weft.patterns.model_parallel.tensor.parallelize import tensor_parallel_context


@pytest.mark.parametrize(
    ("kernel", "mask_heads", "is_learned"),
    [("cudnn", 1, False), ("cudnn", 8, False), ("efficient", 8, False), ("efficient", 8, True), ("flash", 0, False)],
)
def test_outputs_and_gradients_are_sharded_by_heads(kernel, mask_heads, is_learned):
    attention = getattr(torch.ops.aten, f"_scaled_dot_product_{kernel}_attention")
    with process_groups(SimulatedPeers(2)), tensor_parallel_context(None):
        mesh = init_device_mesh("cpu", (2,))
        half = torch.empty(2, 4, 16, 16, dtype=torch.bfloat16, device="meta")
        inputs = [DTensor.from_local(half, mesh, [Shard(1)]).requires_grad_() for _ in range(3)]
        mask = half.new_empty(2, mask_heads, 16, 16)
        if is_learned:
            mask = DTensor.from_local(mask, mesh, [Replicate()]).requires_grad_()
        output = attention(*inputs, *([mask, True] if mask_heads else []))[0]
        gradients = torch.autograd.grad(output, inputs + [mask] * is_learned, output.detach())
    for tensor in (output, *gradients):
        assert (tensor.shape, tensor.placements) == ((2, 8, 16, 16), (Shard(1),))
