"""Runs with the optimizers of the schedulefree package deliver the weights that they have evaluated."""

import pytest
import torch
from safetensors.torch import load_file
from tests.support.reference import distance
from torch import nn

import weft
from weft.testing import kill

pytestmark = pytest.mark.full

ROWS = torch.randn(24, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
SETTINGS = {"workers": 2, "batch": 16, "steps": 8, "quiet": True}


@pytest.fixture(autouse=True)
def _needs_schedulefree():
    pytest.importorskip("schedulefree")


class Free(weft.Task):
    def __init__(self, kind: str = "AdamWScheduleFree", lr: float = 0.05):
        self.kind = kind
        self.lr = lr

    def model(self):
        model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4)).double()
        for p in model.parameters():
            p.data.copy_(torch.linspace(-0.3, 0.5, p.numel()).view_as(p))
        model[2].weight = model[0].weight
        model[0].bias.requires_grad_(False)
        return model

    def data(self):
        return ROWS[:16], ROWS[16:]

    def loss(self, model, batch):
        return (model(batch) - batch).square().mean()

    def optimizer(self, params):
        import schedulefree

        return getattr(schedulefree, self.kind)(params, lr=self.lr)

    def evaluate(self, model, batch):
        return {"lateness": (abs(self.progress.step - 4), 1)}

    def picture(self, model):
        if self.lr and self.progress.step == 4:
            with torch.enable_grad():
                assert distance(model.state_dict(), plain_loop(self, 4)) < 1e-9
        return torch.zeros(2, 2)


def plain_loop(task, steps):
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    optimizer.train()
    for _ in range(steps):
        optimizer.zero_grad()
        task.loss(model, ROWS[:16]).backward()
        optimizer.step()
    optimizer.eval()
    return model.state_dict()


@pytest.mark.parametrize("kind", ["AdamWScheduleFree", "SGDScheduleFree", "RAdamScheduleFree"])
def test_delivered_weights_equal_a_plain_loop(tmp_path, kind):
    task = Free(kind)
    run = tmp_path / "run"
    result = weft.run(task, cluster="inprocess", eval_every=2, keep_best="lateness:min", run_dir=run, **SETTINGS)
    expected = plain_loop(task, 8)
    assert distance(result.model().state_dict(), expected) < 1e-9
    assert distance(result.model(best=True).state_dict(), plain_loop(task, 4)) < 1e-9
    assert task.loss(result.model(), ROWS[16:]).item() == pytest.approx(result.loss, rel=1e-9)

    weft.export(run, to="torch")
    assert distance(torch.load(run / "model.pt"), expected) < 1e-9
    weft.export(run, to="safetensors")
    exported = load_file(run / "model.safetensors")
    assert distance(exported, {name: expected[name] for name in exported}) < 1e-9

    child = weft.run(Free(lr=0.0), cluster="inprocess", init_from=run, run_dir=tmp_path / "child", **SETTINGS)
    assert distance(child.model().state_dict(), expected) < 1e-9


def test_saving_evaluating_and_restarting_change_no_bit(tmp_path):
    calm = weft.run(Free(), run_dir=tmp_path / "calm", **SETTINGS)
    faults = [kill(rank=1, step=6)]
    killed = weft.run(
        Free(), save_every=2, eval_every=3, faults=faults, restarts=1, run_dir=tmp_path / "killed", **SETTINGS
    )
    assert distance(killed.model().state_dict(), calm.model().state_dict()) == 0
