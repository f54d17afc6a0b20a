"""``Task.device``, and the modules and tensors that a task keeps outside its model."""

import json
import shutil

import pytest
import torch
import torch.nn.functional as F
from tests.support.reference import Regression, distance, train_reference
from tests.support.tiers import rest_soak
from tests.support.training import EQUAL, train
from torch import nn
from torch.utils.data import default_collate

import weft
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.multiprocess, pytest.mark.gpus(2)]

SETTINGS = {"cluster": "local", "steps": 6, "batch": 24, "device": "cuda"}


def frozen(inputs, outputs):
    layer = nn.Linear(inputs, outputs).double().requires_grad_(False)
    nn.init.constant_(layer.weight, 0.1)
    nn.init.zeros_(layer.bias)
    return layer


class Penalty(nn.Module):
    """A loss that wraps a layer of the model."""

    def __init__(self, layer):
        super().__init__()
        self.layer = layer
        self.register_buffer("scale", torch.full((16,), 0.01, dtype=torch.float64))

    def forward(self, x):
        return (self.scale * self.layer(x)).square().mean()


class Equipped(Regression):
    """Creates modules in the class body, ``__init__``, ``data`` and ``model``, and tensors that must not be moved."""

    shared = frozen(1, 1)

    def __init__(self, wraps: bool = True):
        super().__init__()
        self.wraps = wraps
        self.criterion = nn.BCEWithLogitsLoss(pos_weight=torch.tensor([3.0], dtype=torch.float64))
        self.transform, self.offset = frozen(6, 6), torch.ones(6)

    def data(self):
        self.data_device, self.teachers = self.device, {"all": [frozen(6, 1)]}
        return super().data()

    def model(self):
        model = super().model()
        self.head, self.scale = frozen(1, 1), torch.ones(1, device=self.device)
        self.penalty = Penalty(model[0]) if self.wraps else torch.zeros_like
        return model

    def collate(self, examples):
        x, y = default_collate(examples)
        return [x + self.offset + self.transform(x.double()), y]

    def loss(self, model, batch):
        x, y = batch
        assert x.is_meta or x.device == self.device == self.data_device
        out = self.shared(self.head(model(x))) * self.scale + self.teachers["all"][0](x)
        return self.criterion(out, (y > 0).double()) + self.penalty(x).mean()

    def picture(self, model):
        return model(torch.ones(4, 6, dtype=torch.float64, device=self.device))


@pytest.mark.parametrize(
    ("pattern", "more"),
    rest_soak(
        [
            ("allreduce", {"check_equivalence": True}),
            (weft.Gossip(graph="complete"), {}),
            (weft.LocalSGD(every=1), {}),
            ("ps", {}),
        ]
    ),
)
def test_the_modules_of_a_task_move_with_its_model(tmp_path, pattern, more):
    found = train(tmp_path, Equipped(), 2, pattern=pattern, **SETTINGS | more)
    assert distance(found, train_reference(Equipped(), steps=6, batch=24, run_seed=3)) < EQUAL


class Average:
    """Takes over the tensors that it is given, as many implementations do."""

    def __init__(self):
        self.state = {"mean": None, "count": torch.zeros(1)}

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class Remembering(Equipped):
    """Its state is in a module, in an object, and in tensors that exist only after the first step."""

    def __init__(self):
        super().__init__()
        self.average, self.last, self.history = Average(), None, torch.zeros(0)

    def model(self):
        self.generator = torch.Generator(self.device)
        return super().model()

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        if not model.training:
            return loss
        torch.rand(1, generator=self.generator, device=self.device)
        state, ones = self.average.state, batch[0].new_ones(2)
        self.last = ones if self.last is None else self.last + ones
        state["mean"] = ones if state["mean"] is None else state["mean"] / 2 + ones
        state["count"] = state["count"] + torch.ones(1)
        self.history = torch.cat([self.history, torch.ones(1)])
        self.criterion.pos_weight = self.criterion.pos_weight + 0.5
        return loss * (self.last + state["mean"]).mean() / (state["count"].item() + self.history.sum().item())


def test_attributes_resume_on_either_type_of_device(tmp_path):
    expected = train_reference(Remembering(), steps=6, batch=24, run_seed=3)
    train(tmp_path, Remembering(), 1, **SETTINGS, save_every=1, keep=9)
    for step, device in ((4, "cuda"), (2, "cpu"), (4, "cuda")):  # the last checkpoint is from the CPU
        for path in (tmp_path / "run" / "checkpoints").iterdir():
            if int("".join(filter(str.isdigit, path.name))) > step:
                shutil.rmtree(path)
        (tmp_path / "run" / "result.json").unlink()
        result = weft.resume(tmp_path / "run", task=Remembering(), device=device)
        assert json.loads((tmp_path / "run" / "plan.json").read_text())["members"][0]["device"].startswith(device)
        assert result.resumed_at == step
        assert distance(final_parameters(result.run_dir), expected) < EQUAL
    assert result.model(task=Remembering())[0].weight.is_cpu


class Noisy(torch.optim.SGD):
    def step(self):
        for p in self.param_groups[0]["params"]:
            p.grad += torch.randn_like(p)
        super().step()


class Langevin(Regression):
    def optimizer(self, params):
        return Noisy(params, lr=0.01)


@pytest.mark.soak
def test_an_optimizer_samples_the_same_numbers_on_each_gpu(tmp_path):
    one, two = (train(tmp_path / str(n), Langevin(), n, **SETTINGS) for n in (1, 2))
    assert distance(two, one) < EQUAL


class Forgetful(Regression):
    def __init__(self, where: str):
        super().__init__()
        self.where, self.weights, self.calls = where, torch.ones(1), 0

    def loss(self, model, batch):
        self.calls += 1
        if self.where == "loss" or (self.where == "late" and self.calls > 200):
            return (model(batch[0]) * self.weights).mean()
        return F.mse_loss(model(batch[0]), batch[1])

    def picture(self, model):
        return model(torch.ones(4, 6, dtype=torch.float64, device="cpu" if self.where == "picture" else self.device))


@pytest.mark.parametrize(
    ("where", "error"), rest_soak([("picture", weft.TaskError), ("loss", weft.TaskError), ("late", weft.MemberFailed)])
)
def test_a_tensor_on_the_wrong_device_is_explained(tmp_path, where, error):
    with pytest.raises(error) as raised:
        train(tmp_path, Forgetful(where), 1, **SETTINGS | {"steps": 250})
    text = f"{raised.value}{getattr(raised.value, 'traceback', '')}"
    assert "to cuda:0, but not plain tensors such as self.weights" in text
    assert "device=self.device" in text
