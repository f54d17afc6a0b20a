"""The task that `weft doctor` trains with each pattern, and its plain single-process reference."""

from __future__ import annotations

import functools
import time
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import TensorDataset

from weft.clusters.base import ProcessHandle
from weft.finished_run.difference import final_parameters
from weft.task import Parameters, Task
from weft.tools.doctor.checks import (
    CHANNELS_LAST,
    COMPUTES_ON,
    EXAMPLES_PER_WORKER,
    FAULT_BEGINS,
    FAULT_STEP,
    FLOAT16,
    MASKED_ATTENTION,
    STEPS,
    STUCK_COLLECTIVE,
)

WIDTH = 8


@functools.cache
def announce(device: torch.device) -> None:
    """Print the device once per process, so that the report shows where it computed rather than what was planned."""
    if device.type != "meta":
        print(f"{COMPUTES_ON}{device}", flush=True)


class Block(nn.Module):
    def __init__(self, hidden: int, width: int = WIDTH) -> None:
        super().__init__()
        self.up = nn.Linear(width, hidden)
        self.down = nn.Linear(hidden, width)

    def forward(self, x: Tensor) -> Tensor:
        announce(x.device)
        update: Tensor = self.down(F.gelu(self.up(x)))
        return x + update


class MaskedAttention(nn.Module):
    def __init__(self, heads: int) -> None:
        super().__init__()
        self.qkv = nn.ModuleList(nn.Linear(WIDTH, heads * WIDTH) for _ in range(3))
        self.out = nn.Linear(heads * WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Any:
        q, k, v = (layer(x).unflatten(2, (-1, WIDTH)).transpose(1, 2) for layer in self.qkv)
        mask = x[:, None, None, :, 0] > -0.5  # as for padding, each example hides other keys
        return self.out(F.scaled_dot_product_attention(q, k, v, mask).transpose(1, 2).flatten(2))


@dataclass
class SelfTest(Task):
    """Full-batch gradient descent on a residual MLP that ``workers`` workers can split in every way.

    ``case`` adds a first layer for which GPUs have special kernels.
    """

    workers: int = 2
    case: str = ""

    @property
    def loss_factor(self) -> float:
        """In float16, this factor makes the gradients underflow without loss scaling, and never overflow with it."""
        return 2.0**-20 if self.case == FLOAT16 else 1.0

    def model(self) -> nn.Module:
        torch.manual_seed(0)
        model = nn.Sequential(*(Block(4 * self.workers) for _ in range(2 * self.workers)))
        if self.case == MASKED_ATTENTION:
            model.insert(0, MaskedAttention(self.workers))
        if self.case == CHANNELS_LAST:
            model.insert(0, nn.Conv2d(WIDTH, WIDTH, 3, padding=1))
            nn.utils.convert_conv2d_weight_memory_format(model, torch.channels_last)
        return model.double()

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        generator = torch.Generator().manual_seed(0)
        shape = [WIDTH] * {MASKED_ATTENTION: 2, CHANNELS_LAST: 3}.get(self.case, 1)
        x, y = torch.randn(2, EXAMPLES_PER_WORKER * self.workers, *shape, generator=generator, dtype=torch.float64)
        return TensorDataset(x, y), TensorDataset(x, y)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        output = model(batch[0])
        announce(output.device)  # the last pipeline stage may have no block
        return F.mse_loss(output, batch[1]) * self.loss_factor

    def optimizer(self, params: Parameters) -> torch.optim.Optimizer:
        lr = 0.1 / self.workers / self.loss_factor
        # A fused kernel needs each gradient in the memory layout of its parameter.
        return torch.optim.SGD(params, lr=lr, fused=self.case == CHANNELS_LAST or None)


class FailsOnLastWorker(SelfTest):
    """A sharded task whose last worker runs out of memory or gets stuck in a backward pass, depending on ``case``."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss = super().loss(model, batch)
        if self.progress.step == FAULT_STEP and torch.distributed.get_rank() == self.workers - 1:  # noqa: TID251
            loss.register_hook(self._fail)
        return loss

    def _fail(self, gradient: Tensor) -> None:
        print(FAULT_BEGINS, flush=True)
        while self.case == STUCK_COLLECTIVE:
            time.sleep(60)
        raise torch.OutOfMemoryError("The check simulates a full GPU.")


def compare(handle: ProcessHandle) -> None:
    """Report how far a run's final parameters are from those of a plain loop, relative to how far they moved."""
    task = SelfTest(**handle.spec.payload["options"])
    model = task.model()
    batch = task.data()[0].tensors
    nn.utils.convert_conv2d_weight_memory_format(model, torch.contiguous_format)
    params = dict(model.named_parameters())
    optimizer = task.optimizer(Parameters(params))
    initial = parameters_to_vector(params.values()).detach()
    for _ in range(STEPS):
        optimizer.zero_grad()
        task.loss(model, batch).backward()
        optimizer.step()
    trained = final_parameters(handle.spec.payload["folder"])
    expected = parameters_to_vector(params.values()).detach()
    actual = parameters_to_vector(trained[name].flatten() for name in params)
    handle.send({"difference": float((actual - expected).norm() / (expected - initial).norm())})
