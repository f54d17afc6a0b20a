"""Server optimizers, and helpers for the clients' optimizer."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from weft.patterns.federated.options import Server


class AdaptiveServerOptimizer(torch.optim.Optimizer):
    """FedAdagrad, FedYogi and FedAdam (Reddi et al. 2021, Algorithm 2), without Adam's bias correction."""

    def __init__(
        self, params: Iterable[nn.Parameter], rule: str, lr: float, momentum: float, beta2: float, tau: float
    ) -> None:
        super().__init__(params, {"lr": lr, "momentum": momentum, "beta2": beta2, "tau": tau})
        self.rule = rule

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is None:
                    continue
                state = self.state[p]
                square = p.grad * p.grad
                if not state:
                    state |= {"mean": torch.zeros_like(p), "square": torch.full_like(p, group["tau"] ** 2)}
                mean = state["mean"].lerp_(p.grad, 1 - group["momentum"])
                squares = state["square"]
                if self.rule == "adagrad":
                    squares.add_(square)
                elif self.rule == "adam":
                    squares.lerp_(square, 1 - group["beta2"])
                else:
                    squares.addcmul_(square, (squares - square).sign(), value=group["beta2"] - 1)
                p.addcdiv_(mean, squares.sqrt().add_(group["tau"]), value=-group["lr"])


def set_options(optimizer: torch.optim.Optimizer, options: Sequence[Mapping[str, Any]]) -> None:
    """Set the hyperparameters of each parameter group to ``options``, and remove any other entries."""
    for group, group_options in zip(optimizer.param_groups, options, strict=True):
        for name in group.keys() - group_options.keys() - {"params"}:
            del group[name]
        group.update(group_options)


def make_server(server: Server, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    if server.rule == "sgd":
        return torch.optim.SGD(params, lr=server.lr, momentum=server.momentum)
    return AdaptiveServerOptimizer(params, server.rule, server.lr, server.momentum, server.beta2, server.tau)


def effective_steps(group: Mapping[str, Any], most: int) -> list[float]:
    """Return FedNova's effective number of steps for each local step count from 0 to ``most``.

    This is the distance that SGD moves with the momentum settings of ``group``, if the gradient and the learning
    rate are both 1. Without momentum, it equals the step count.
    """
    probe = nn.Parameter(torch.zeros((), dtype=torch.float64))
    same = {name: group[name] for name in ("momentum", "dampening", "nesterov")}
    twin = torch.optim.SGD([probe], lr=1.0, **same)
    distances = [0.0]
    for _ in range(most):
        probe.grad = torch.ones_like(probe)
        twin.step()
        distances.append(-probe.item())
    return distances
