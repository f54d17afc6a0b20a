"""A mixture of experts in plain PyTorch, which follows the convention of docs/experts.md."""

from __future__ import annotations

import json
from collections import Counter

import torch
import torch.nn.functional as F
from tests.support.reference import Regression
from torch import nn
from torch.utils.data import TensorDataset

import weft
from weft.events import read_events

WIDTH, HIDDEN, LENGTH = 8, 12, 3


class Experts(nn.Module):
    """Skips the experts without tokens, so its result has no graph at all if there are none."""

    def __init__(self, num_experts, dropout=0.0):
        super().__init__()
        self.num_experts = num_experts
        self.dropout = dropout
        self.up = nn.Parameter(torch.randn(num_experts, HIDDEN, WIDTH) / WIDTH**0.5)
        self.down = nn.Parameter(torch.randn(num_experts, WIDTH, HIDDEN) / HIDDEN**0.5)
        self.gain = nn.Parameter(torch.rand(num_experts) + 0.5)

    def forward(self, tokens, indices, weights):
        output = torch.zeros_like(tokens)
        for expert in range(self.num_experts):
            rows, slots = torch.where(indices == expert)
            if len(rows):
                hidden = F.dropout(F.linear(tokens[rows], self.up[expert]).tanh(), self.dropout, self.training)
                result = self.gain[expert] * F.linear(hidden, self.down[expert]) * weights[rows, slots, None]
                output = output.index_add(0, rows, result.to(output.dtype))
        return output


class SparseLayer(nn.Module):
    """A router, its experts and a shared MLP. No token chooses the last ``unused`` experts."""

    def __init__(self, experts, top_k, unused):
        super().__init__()
        self.router = nn.Linear(WIDTH, experts.num_experts - unused)
        self.experts = experts
        self.shared = nn.Sequential(nn.Linear(WIDTH, HIDDEN), nn.Tanh(), nn.Linear(HIDDEN, WIDTH))
        self.top_k = top_k

    def forward(self, x):
        tokens = x.reshape(-1, WIDTH)
        weights, indices = self.router(tokens).softmax(-1).topk(self.top_k)
        return self.experts(tokens, indices, weights=weights).view(x.shape) + self.shared(x)


class Block(nn.Module):
    def __init__(self, sparse):
        super().__init__()
        self.up, self.down = nn.Linear(WIDTH, HIDDEN), nn.Linear(HIDDEN, WIDTH)
        self.norm = nn.LayerNorm(WIDTH)
        self.sparse = sparse

    def forward(self, x):
        x = x + self.down(self.up(x).tanh())
        return x + self.sparse(self.norm(x))


class SparseNet(nn.Module):
    def __init__(self, layers):
        super().__init__()
        self.first = nn.Linear(6, LENGTH * WIDTH)
        self.blocks = nn.ModuleList(map(Block, layers))
        self.last = nn.Linear(WIDTH, 1)

    def forward(self, x):
        x = self.first(x).view(len(x), LENGTH, WIDTH)
        for block in self.blocks:
            x = block(x)
        return self.last(x.mean(1))


class Mixture(Regression):
    """``frozen`` is a part of the names of the frozen parameters."""

    experts_class = Experts
    size = 211  # training examples

    def __init__(self, num_experts=4, top_k=2, unused=0, frozen="", dropout=0.0):
        super().__init__()
        self.num_experts = num_experts
        self.top_k = top_k
        self.unused = unused
        self.frozen = frozen
        self.dropout = dropout

    def model(self):
        experts = [self.experts_class(self.num_experts, self.dropout) for _ in range(3)]
        model = SparseNet([SparseLayer(each, self.top_k, self.unused) for each in experts])
        for name, p in model.named_parameters():
            p.requires_grad = not any(part in name for part in self.frozen.split())
        return model

    def data(self):
        x = torch.randn(797, 6)
        y = x[:, :1] * x[:, 1:2]
        return TensorDataset(x[: self.size], y[: self.size]), TensorDataset(x[768:], y[768:])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.02, momentum=0.9, weight_decay=0.01)


def planned_and_sent(folder, task, pattern, workers, **settings):
    """Return the planned and the real bytes per worker and step, by group. Two runs differ by steady steps."""
    task.size = 768  # no batch is short
    totals = []
    for steps in (3, 5):
        run_dir = folder / str(steps)
        weft.run(task, pattern, workers=workers, steps=steps, batch=192, dtype="float64", run_dir=run_dir, **settings)
        ticks = [event.values for event in read_events(run_dir / "events.jsonl") if event.kind == "ticks"]
        totals.append(sum((Counter(tick.get("sent") or {"world": tick["bytes_sent"]}) for tick in ticks), Counter()))
    planned = Counter()
    for link in json.loads((run_dir / "plan.json").read_text())["links"]:
        planned[link["group"]] += link["bytes_per_step"]
    sent = totals[1] - totals[0]
    return {group: (nbytes, sent[group] / 2 / workers) for group, nbytes in planned.items()}
