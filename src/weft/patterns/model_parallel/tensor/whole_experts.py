"""Tensor parallelism for a mixture of experts, in which each worker holds whole experts.

All workers have all tokens, so each runs its own experts on them, and one all-reduce adds the results. A sparse layer
thus communicates like a dense MLP whose two matrices are a pair.
"""

from __future__ import annotations

from typing import cast

from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from weft.patterns.model_parallel.dtensors import full_tensor
from weft.patterns.model_parallel.experts.local_experts import Forward, Routing, run_shards
from weft.patterns.model_parallel.tensor.sharded_ops import full_output, local_input


def sum_local_experts(module: nn.Module, forward: Forward, routing: Routing) -> Tensor:
    weight = cast(DTensor, next(module.parameters()))
    tokens = local_input(routing.tokens, weight, None)
    weights = local_input(routing.weights, weight, None)
    return full_output(run_shards(module, forward, Routing(tokens, full_tensor(routing.indices), weights)), weight)
