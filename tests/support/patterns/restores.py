"""A task, the layouts and the readers of the tests of what a restore gives back."""

from dataclasses import dataclass

import pytest
import torch
from torch import nn

import weft
from weft.events import read_events
from weft.storage.run_folder import RunFolder

JOB = {"dtype": "float64", "batch": 8}
THREADS = JOB | {"cluster": "inprocess"}


@dataclass
class Plain(weft.Task):
    lr: float = 0.01
    dropout: float = 0.0

    def model(self):
        layers = [nn.Linear(4, 8), nn.Tanh(), nn.Dropout(self.dropout), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1)]
        self.net = nn.Sequential(*layers)
        return self.net

    def data(self):
        x = torch.randn(64, 4, dtype=torch.float64)
        pairs = list(zip(x, x.sum(1, keepdim=True), strict=True))
        return pairs[:48], pairs[48:]

    def loss(self, model, batch):
        return (model(batch[0]) - batch[1]).square().mean()

    def optimizer(self, params):
        return torch.optim.Adam(params, lr=self.lr)


def warnings_of(result):
    events = read_events(RunFolder.open(result.run_dir).events)
    return [event.values["text"] for event in events if event.kind == "warning"]


def weights_of(result):
    return torch.cat([p.flatten() for p in result.model().parameters()])


def layout(name, pattern, workers, *marks):
    return pytest.param(pattern, workers, id=name, marks=marks)


LAYOUTS = [
    layout("allreduce", weft.AllReduce(), 2, pytest.mark.ci),
    layout("localsgd", weft.LocalSGD(every=2), 2),
    layout("gossip", weft.Gossip(), 3),
    layout("ps", weft.ParameterServer(), 2),
    layout("federated", weft.Federated(clients=4), 2),
    layout("sharded", weft.Sharded(), 2),
    layout("tensor", weft.Tensor(), 2),
    layout("pipeline", weft.Pipeline(), 2, pytest.mark.ci),
]
