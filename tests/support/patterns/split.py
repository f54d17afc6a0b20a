"""Tasks and runs for the model-parallel patterns."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from tests.support.reference import (
    NarrowLM,
    Ragged,
    Regression,
)
from torch import Tensor, nn

import weft
from weft.engine.pattern import Pattern
from weft.finished_run.difference import final_parameters

STEPS = 5


class Wide(Regression):
    """An MLP without a tensor plan: column/row pairs, an unpaired Linear and a LayerNorm.

    Dropout is applied both to sharded activations within a pair and to replicated ones outside it.
    """

    dropout = 0.0

    def model(self) -> nn.Module:
        return WideNet(self.dropout)


class WideNet(nn.Module):
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.first, self.norm, self.second = nn.Linear(6, 8), nn.LayerNorm(8), nn.Linear(8, 4)
        self.gated = Gated(dropout)
        self.dropout = dropout

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = F.dropout(self.norm(torch.tanh(self.first(x))), self.dropout, self.training)
        return self.gated(torch.tanh(self.second(x)))


class Gated(nn.Module):
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.gate, self.up, self.down = nn.Linear(4, 12), nn.Linear(4, 12), nn.Linear(12, 1)
        self.scale = nn.Parameter(torch.ones(12))  # replicated, but multiplies a sharded activation
        self.dropout = dropout

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.down(F.dropout(torch.sigmoid(self.gate(x)) * self.up(x) * self.scale, self.dropout, self.training))


class WithDropout(Wide):
    dropout = 0.3


def train(path: Path, task: weft.Task, pattern: Pattern, workers: int, **settings: Any) -> dict[str, torch.Tensor]:
    settings = {"dtype": "float64", "steps": STEPS, "batch": 24, "seed": 3, "cluster": "local"} | settings
    result = weft.run(task, workers=workers, pattern=pattern, run_dir=path, **settings)
    return final_parameters(result.run_dir)


class ScalarOfShard(Regression):
    """Reduces a sharded activation to a Python scalar, which must have the unsharded value on every worker."""

    def model(self) -> nn.Module:
        return ScalarOfShardNet()

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"up": "column", "down": "row"}  # the automatic plan would not shard this pair, because of the reduction


class ScalarOfShardNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(6, 8), nn.Linear(8, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        h = torch.tanh(self.up(x))
        return self.down(h / (1 + h.detach().pow(2).mean().item()) if h.abs().sum() > 0 else h)


class Counted(Ragged, Wide):
    """The task defines its own loss weights, which are not example counts."""


class HalfFrozen(Counted):
    """All parameters of one pipeline stage are frozen."""

    def model(self) -> nn.Module:
        layers = [nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1)]
        for layer in layers[:3]:
            layer.requires_grad_(False)
        return nn.Sequential(*layers)


class SGDLM(NarrowLM):
    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.1)


class WithAdamW(Wide):
    """AdamW with weight decay and the given implementation flags."""

    def __init__(self, **how: bool) -> None:
        super().__init__("adamw")
        self.how = how

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.AdamW(params, lr=0.01, weight_decay=0.1, **self.how)


class Compressible(Regression):
    """Weight matrices of 4096 elements, so that even half of one is large enough to compress."""

    def model(self) -> nn.Module:
        return CompressibleNet()

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"blocks.*.up": "column", "blocks.*.down": "row"}


class CompressibleNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.start, self.end = nn.Linear(6, 32), nn.Linear(32, 1)
        self.blocks = nn.ModuleList([Pair() for _ in range(4)])

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.start(x)
        for block in self.blocks:
            x = block(x)
        return self.end(x)


class Pair(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(32, 128), nn.Linear(128, 32)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.down(torch.tanh(self.up(x)))


LENGTH = 5  # splits unevenly among two or three workers, and leaves the last of four empty


class Layer(nn.Module):
    """A pair of layers with a LayerNorm before and after it, a replicated gate, and dropout on its output."""

    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.before, self.after = nn.LayerNorm(4), nn.LayerNorm(4)
        self.up, self.down = nn.Linear(4, 12), nn.Linear(12, 4)
        self.gate = nn.Parameter(torch.linspace(0.5, 1.5, 4))
        self.dropout = dropout

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        made = self.down(F.gelu(self.up(self.before(x))))
        x = x + F.dropout(made, self.dropout, self.training) * self.gate
        return self.after(x + F.normalize(x, dim=-1))


class ShortSequences(Regression):
    def __init__(self, optimizer: str = "sgd", dropout: float = 0.0) -> None:
        super().__init__(optimizer)
        self.dropout = dropout

    def model(self) -> nn.Module:
        return SequenceNet(self.dropout)

    def evaluate(self, model: nn.Module, batch: Any) -> Any:
        with torch.inference_mode():  # composite operators are dispatched undecomposed in this mode
            return super().evaluate(model, batch)


class SequenceNet(nn.Module):
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.first = nn.Linear(6, 4 * LENGTH)
        self.layers = nn.ModuleList(Layer(dropout) for _ in range(3))
        self.end = nn.Linear(4, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x).view(len(x), LENGTH, 4)
        for layer in self.layers:
            x = layer(x)
        return self.end(x[:, 0] + x.mean(1))


STACK_WIDTH = 96


class Stack(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(6, STACK_WIDTH)
        self.blocks = nn.ModuleList(nn.Linear(STACK_WIDTH, STACK_WIDTH) for _ in range(5))
        self.last = nn.Linear(STACK_WIDTH, 1)

    def forward(self, x, order=range(5)):
        x = self.first(x)
        for k in order:
            x = x + torch.tanh(self.blocks[k](x))
        return self.last(x)


class Stacked(Regression):
    def model(self):
        return Stack()

    def blocks(self, model):
        return list(model.blocks)

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=1e-3, momentum=0.9, weight_decay=0.1)


class Split(Regression):
    """Unevenly sized blocks, one of them frozen, with a parameter and a tied weight outside the blocks."""

    def model(self) -> nn.Module:
        return SplitNet()

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"layers.0": "column", "layers.1": "row"}


class SplitNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(6))
        self.first, self.last = nn.Linear(6, 6), nn.Linear(6, 6)
        self.last.weight = self.first.weight
        self.layers = nn.ModuleList([nn.Linear(6, 8), nn.Linear(8, 5), nn.Linear(5, 5), nn.Linear(5, 6)])
        self.layers[2].requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        x = torch.tanh(self.first(x * self.scale))
        for layer in self.layers:
            x = torch.tanh(layer(x))
        return self.last(x).sum(1, keepdim=True)


class Normed(torch.optim.Optimizer):
    """Uses per-tensor norms, as NovoGrad and LARS do. Its state has a scalar and a full-size moment."""

    def __init__(self, params: Iterable[nn.Parameter]) -> None:
        super().__init__(params, {"lr": 0.01})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for lr, p in ((group["lr"], p) for group in self.param_groups for p in group["params"] if p.grad is not None):
            state, square = self.state[p], p.grad.pow(2).sum()
            if not state:
                state["square"], state["moment"] = square.clone(), torch.zeros_like(p)
            state["square"].mul_(0.9).add_(square, alpha=0.1)
            state["moment"].mul_(0.9).add_(p.grad / (state["square"].sqrt() + 1e-8))
            p.add_(state["moment"], alpha=-lr / (1 + p.grad.norm().item()))


class ByNorm(Wide):
    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return Normed(params)
