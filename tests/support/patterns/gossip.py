"""Gossip runs that return each peer's parameters."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from tests.support.reference import cast, seed
from tests.support.training import train as train_under
from torch import Tensor

import weft
from weft import Gossip
from weft.data.sampler import Sampler
from weft.data.seeding import key_int
from weft.patterns.gossip.graph import Graph

STEPS = 14


def train(tmp_path: Path, task: weft.Task, workers: int, pattern: Gossip, **settings: Any) -> dict[str, Tensor]:
    return train_under(tmp_path, task, workers, pattern=pattern, steps=STEPS, **{"batch": 24, **settings})


def train_peers(
    task: weft.Task, graph: Graph, rule: str, *, every: int = 1, steps: int = STEPS, batch: int = 24, run_seed: int = 3
) -> list[dict[str, Tensor]]:
    """Train all peers in one process, as in the rule's paper: a mixing matrix times a matrix of parameters."""
    n = graph.peers
    seed(key_int(run_seed, "data"))
    train, _ = task.data()
    collate = task.collate or torch.utils.data.default_collate
    models = []
    for _ in range(n):
        seed(key_int(run_seed, "init"))
        models.append(task.model().double())
    params = [[p for p in model.parameters() if p.requires_grad] for model in models]
    optimizers = [task.optimizer(own) for own in params]
    schedules = [task.schedule(optimizer, steps) for optimizer in optimizers]
    samplers = [Sampler(len(train), batch, rank, n, run_seed) for rank in range(n)]

    def rows(of: Sequence[Sequence[Tensor]]) -> Tensor:
        return torch.stack([torch.cat([t.detach().flatten() for t in own]) for own in of])

    def put(matrix: Tensor, into: Sequence[Sequence[Tensor]]) -> None:
        for row, own in zip(matrix, into, strict=True):
            for t, part in zip(own, row.split([t.numel() for t in own]), strict=True):
                t.data.copy_(part.view(t.shape))

    weight = torch.ones(n, 1, dtype=torch.float64)
    pushed, before = rows(params), rows(params)  # x, and z as of the last round
    tracked = last = torch.zeros_like(pushed)
    for step in range(steps):
        mixing = torch.from_numpy(graph.rounds[step // every % len(graph.rounds)])
        drawn = [sampler.next().indices for sampler in samplers]
        for own, model, optimizer, indices in zip(params, models, optimizers, drawn, strict=True):
            optimizer.zero_grad(set_to_none=False)
            data = cast(collate([train[int(k)] for k in indices]), torch.float64)
            task.loss(model, data).backward()
            for p in own:
                p.grad = torch.zeros_like(p) if p.grad is None else p.grad * (len(indices) * n / sum(map(len, drawn)))
        gradients = rows([[p.grad for p in own] for own in params])
        if rule == "tracking":
            tracked = tracked + gradients - last
            last = gradients
            put(tracked, [[p.grad for p in own] for own in params])
        due = (step + 1) % every == 0
        if rule == "dpsgd" and due:
            put(mixing @ rows(params), params)
        for optimizer, schedule in zip(optimizers, schedules, strict=True):
            optimizer.step()
            schedule.step()
        if rule == "push-sum" and due:
            pushed = mixing @ (pushed + rows(params) - before)
            weight = mixing @ weight
            put(pushed / weight, params)
            before = rows(params)
        elif rule != "dpsgd" and due:
            put(mixing @ rows(params), params)
            tracked = mixing @ tracked
    return [{name: t.detach() for name, t in model.state_dict().items()} for model in models]


def mean_of(models: Sequence[dict[str, Tensor]], weights: Sequence[float] = ()) -> dict[str, Tensor]:
    weights = weights or [1 / len(models)] * len(models)
    return {name: sum(w * m[name] for w, m in zip(weights, models, strict=True)) for name in models[0]}
