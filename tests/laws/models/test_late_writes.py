"""A write to a parameter that begins after the preflight takes effect as in a plain loop, or stops the run."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from tests.support.reference import distance
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import weft
from weft import AllReduce, Mesh, ParameterServer, Pipeline, Sharded, Tensor
from weft.errors import WeftError
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely")]

EXAMPLES = 16
WARM_UP = 2  # steps


def each(write):
    return lambda module: [write(p) for p in module.parameters()]


WRITES = {
    "scale": each(torch.no_grad()(lambda p: p.mul_(0.8))),
    "scale data": each(lambda p: p.data.mul_(0.8)),
    "scale detached": each(lambda p: p.detach().mul_(0.8)),
    "clip": each(torch.no_grad()(lambda p: p.clamp_(-0.3, 0.3))),
    "clip data": each(lambda p: p.data.clamp_(-0.25, 0.25)),
    "clip detached": each(lambda p: p.detach().clamp_(-0.2, 0.2)),
    "clip nothing": each(lambda p: p.data.clamp_(-99, 99)),
    "zero rows": each(lambda p: p.data[:1].zero_()),
    "assign": each(lambda p: setattr(p, "data", 0.9 * p.data)),
    "assign clipped": each(lambda p: setattr(p, "data", p.data.clamp(-0.15, 0.15))),
    "add noise": each(lambda p: setattr(p, "data", p.data + torch.rand(()))),
    "vector": lambda m: vector_to_parameters(1.1 * parameters_to_vector(m.parameters()).detach(), m.parameters()),
    "load": lambda m: m.load_state_dict({name: 1.1 * value for name, value in m.state_dict().items()}),
}


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(8, 16)
        self.down = nn.Linear(16, 8)

    def forward(self, x, visit):
        visit("block", self)
        x = x + self.down(self.up(x).tanh())
        visit("block end", self)
        return x


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(4, 8)
        self.layers = nn.ModuleList(Block() for _ in range(4))
        self.head = nn.Linear(8, 2)

    def forward(self, x, visit):
        x = self.first(x)
        for k, layer in enumerate(self.layers):
            x = layer(x, visit if k == 3 else lambda place, module: None)
        return self.head(x)


class Writing(weft.Task):
    """After the warm-up, each step makes the next of ``writes``, such as "clip data@block". Two more steps follow."""

    def __init__(self, *writes):
        self.writes = writes

    def model(self):
        torch.manual_seed(1)
        return Net()

    def data(self):
        x = torch.randn(EXAMPLES, 4, generator=torch.Generator().manual_seed(0))
        return torch.utils.data.TensorDataset(x, x[:, :2].sin()), None

    def loss(self, model, batch):
        def visit(place, module):
            write, _, at = dict(enumerate(self.writes, WARM_UP)).get(self.progress.step, "").partition("@")
            if at == place:
                WRITES[write](module)

        visit("top", model)
        visit("head", model.head)
        output = model(batch[0], visit)
        visit("end", model)
        return F.mse_loss(output, batch[1].to(output.dtype))

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.05)


class WritingInRareBlock(Writing):
    def loss(self, model, batch):
        x = batch[0]
        is_rare = x[:, 0] == self.data()[0].tensors[0][0, 0]
        if self.progress.step == WARM_UP and is_rare.any():
            model.layers[0](model.first(x), lambda place, module: WRITES["clip data"](module))
        return super().loss(model, batch)


class WritingWithShortBatch(Writing):
    """Has three equal examples. With batches of two, one worker is idle in every other step."""

    def data(self):
        return torch.utils.data.TensorDataset(*super().data()[0][[0, 0, 0]]), None


def plain_loop(task, steps):
    model = task.model().double()
    optimizer = task.optimizer(model.parameters())
    for step in range(steps):
        task.progress = SimpleNamespace(step=step)
        optimizer.zero_grad()
        task.loss(model, [column.double() for column in task.data()[0].tensors]).backward()
        optimizer.step()
    return model.state_dict()


def train(task, pattern, folder, **options):
    options = {"workers": 2, "batch": EXAMPLES, "dtype": "float64"} | options
    steps = WARM_UP + len(task.writes) + 2
    weft.run(task, pattern, steps=steps, restarts=0, run_dir=folder, **options)
    return steps


IN_PLACE = ("scale", "scale data", "load", "clip")
WHOLE = (*IN_PLACE, "zero rows", "assign", "vector")
BEFORE_USE = [f"{write}@{place}" for place in ("top", "block") for write in WHOLE]
AFTER_USE = [f"{write}@{place}" for place in ("block end", "end") for write in ("scale data", "assign")]
DETACHED = ["scale detached@top", "scale detached@block"]
CLIPPING = ["clip@top", "clip data@top", "clip detached@top", "assign clipped@block", "clip nothing@end"]
ON_DTENSORS = [f"{write}@{place}" for place in ("top", "block") for write in IN_PLACE] + DETACHED + ["assign@head"]

TAKES_EFFECT = {
    "shared step": (Writing(*BEFORE_USE, *AFTER_USE, *DETACHED), AllReduce(shared_step="on"), {}),
    "idle worker": (WritingWithShortBatch(*BEFORE_USE[:2]), AllReduce(shared_step="off"), {"batch": 2}),
    "idle sharing worker": (WritingWithShortBatch(*BEFORE_USE[:2]), AllReduce(shared_step="on"), {"batch": 2}),
    "checked step": (Writing("", "", "scale data@top", "assign@block"), AllReduce(), {"cluster": "inprocess"}),
    "sharded": (Writing(*BEFORE_USE, *AFTER_USE, *DETACHED), Sharded(), {}),
    "kept gathered": (Writing(*BEFORE_USE, *AFTER_USE), Sharded(reshard=False), {"workers": 3}),
    "tensor": (Writing(*ON_DTENSORS), Tensor(), {}),
    "sharded tensor": (Writing(*ON_DTENSORS), Mesh(sharded=2, tensor=2), {"workers": 4}),
    "pipeline": (Writing(*CLIPPING), Pipeline(), {}),
    "tensor pipeline": (Writing(*CLIPPING[:3]), Mesh(pipeline=2, tensor=2), {"workers": 4}),
    "ps": (Writing("clip nothing@top"), ParameterServer(), {}),
}


@pytest.mark.parametrize(("task", "pattern", "options"), TAKES_EFFECT.values(), ids=TAKES_EFFECT)
def test_takes_effect(tmp_path, strict_warnings, task, pattern, options):
    steps = train(task, pattern, tmp_path, **options)
    assert distance(final_parameters(tmp_path), plain_loop(task, steps)) <= 1e-9


STOPS = {
    "shared view": (Writing("scale detached@top"), AllReduce(), "'first.weight' through a view.*shared_step=off"),
    "shared after use": (Writing("scale data@end"), AllReduce(), "through p.data after it had used it"),
    "shared unequal": (Writing("add noise@head", ""), AllReduce(), "different values to parameter 'head.bias'"),
    "some shards": (WritingInRareBlock("", ""), Sharded(), "'layers.0.up.bias' on only some workers"),
    "tensor assignment": (Writing("assign@top"), Tensor(), r"'layers.0.up.weight' \(p.data = ...\).*after_update"),
    "tensor slice": (Writing("zero rows@top"), Tensor(), r"'layers.0.up.weight' \(to a slice\)"),
    "pipeline repeats": (Writing("scale detached@top"), Pipeline(), "changed the values again.*after_update"),
    "pipeline copy": (Writing("assign clipped@top"), Pipeline(), r"\(p.data = ...\), but .* only a copy"),
    "pipeline after use": (Writing("clip data@block end"), Pipeline(), "'layers.3.up.weight' .* already used"),
    "ps": (Writing("scale data@top"), ParameterServer(), r"'first.weight' \(through p.data\) at step 3"),
}


@pytest.mark.parametrize(("task", "pattern", "message"), STOPS.values(), ids=STOPS)
def test_stops_the_run(tmp_path, task, pattern, message):
    with pytest.raises(WeftError, match=message):
        train(task, pattern, tmp_path)
