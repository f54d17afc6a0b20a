"""A task whose computing is simulated: each layer waits, as a host waits for its GPU. Eight hosts then fit on two cores.

Parameters, gradients, activations, the optimizer and all traffic are real. Like a transformer, the model is a stack of
blocks with two residual branches each, and one batch's activations between two blocks have a sixteenth of the size of
the parameters. For BERT-base with 64 sequences of 128 tokens, that is a fourteenth.

The wait is proportional to the number of examples, so small micro-batches cost no more per example than large ones.
If the variable PACED_SLOWDOWN_FILE names a file, each wait is multiplied by the number that the file holds at that time.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import weft

BLOCKS, BRANCHES = 16, 2
TOKENS, WIDTH, HIDDEN = 128, 16, 16
BATCH = 64
STEP_S = 3.2  # one worker's forward and backward pass of a batch
FORWARD_SHARE = 1 / 3
ACTIVATION_BYTES = 4 * BATCH * TOKENS * WIDTH
PARAMETER_BYTES = 4 * BLOCKS * BRANCHES * 2 * TOKENS * WIDTH * HIDDEN

HIDDEN_UNIT_S = STEP_S / (BLOCKS * BRANCHES * BATCH * HIDDEN)
MAX_OVERSLEPT_S = 0.005
SLOWDOWN_FILE = "PACED_SLOWDOWN_FILE"


def slowdown() -> float:
    """Return how many times as long this host takes. A cached value would be state that a restart loses."""
    path = os.environ.get(SLOWDOWN_FILE)
    return float(Path(path).read_text()) if path else 1.0


def local_numel(tensor: Tensor) -> int:
    """Return the number of elements on this worker, which holds only a slice of a DTensor."""
    return int(getattr(tensor, "_local_tensor", tensor).numel())


class Clock:
    """Sleeps, and shortens the next sleep if this one took too long, as a GPU goes on with its queue meanwhile."""

    overslept_s = 0.0

    @classmethod
    def sleep(cls, seconds: float) -> None:
        until = time.perf_counter() + slowdown() * seconds - cls.overslept_s
        time.sleep(max(0.0, until - time.perf_counter()))
        cls.overslept_s = min(MAX_OVERSLEPT_S, time.perf_counter() - until)


class Wait(torch.autograd.Function):
    """An identity that takes time for each hidden unit, so that every way of splitting the work also splits the time."""

    @staticmethod
    def forward(ctx: Any, hidden: Tensor) -> Tensor:
        Clock.sleep(FORWARD_SHARE * HIDDEN_UNIT_S * local_numel(hidden))
        return hidden.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        Clock.sleep((1 - FORWARD_SHARE) * HIDDEN_UNIT_S * local_numel(gradient))
        return gradient


class Branch(nn.Module):
    """Two linear layers that treat a sequence as one vector, which keeps the real arithmetic negligible."""

    def __init__(self) -> None:
        super().__init__()
        self.up = nn.Linear(TOKENS * WIDTH, HIDDEN, bias=False)
        self.down = nn.Linear(HIDDEN, TOKENS * WIDTH, bias=False)

    def forward(self, x: Tensor) -> Tensor:  # (batch, tokens, width)
        hidden = Wait.apply(self.up(x.flatten(1)))
        return self.down(hidden).view_as(x)


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first = Branch()
        self.second = Branch()

    def forward(self, x: Tensor) -> Tensor:
        x = torch.add(x, self.first(x), alpha=0.1)
        return torch.add(x, self.second(x), alpha=0.1)


class Paced(weft.Task):
    def model(self) -> nn.Module:
        return nn.Sequential(*(Block() for _ in range(BLOCKS)))

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"*.up": "column", "*.down": "row"}  # Weft cannot pair layers across a custom autograd function

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        x = torch.randn(17 * BATCH, TOKENS, WIDTH, generator=torch.Generator().manual_seed(0))
        y = x.roll(1, dims=1)
        return TensorDataset(x[BATCH:], y[BATCH:]), TensorDataset(x[:BATCH], y[:BATCH])

    def loss(self, model: nn.Module, batch: Sequence[Tensor]) -> Tensor:
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.AdamW(params, lr=1e-4, fused=True)
