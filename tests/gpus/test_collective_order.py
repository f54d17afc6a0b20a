"""Sharded workers may change their blocks together, and fail if they run different ones."""

import pytest
import torch
from tests.support.reference import Regression, distance
from torch import nn

import weft
from weft import AllReduce, Sharded
from weft.errors import WeftError
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.gpus(4), pytest.mark.multiprocess, pytest.mark.warm, pytest.mark.usefixtures("split_finely")]
JOB = {"dtype": "float64", "batch": 23, "steps": 11, "restarts": 0}


class Routed(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(6, width), nn.Linear(width, 6)) for width in (4, 8, 4))

    def forward(self, x, route):
        for index in route:
            x = x + self.blocks[index](x).tanh()
        return x.mean(1, keepdim=True)


class Changing(Regression):
    """The GPUs in ``ranks`` take ``route`` in every fourth step."""

    def __init__(self, route, ranks=None):
        super().__init__()
        self.route = route
        self.ranks = ranks

    def model(self):
        return Routed()

    def loss(self, model, batch):
        is_chosen = self.ranks is None or self.device.index in self.ranks
        route = self.route if is_chosen and self.progress.step % 4 == 3 else (0, 1, 2)
        return nn.functional.mse_loss(model(batch[0], route), batch[1])


@pytest.mark.parametrize(
    ("route", "ranks", "replicas"),
    [
        pytest.param((0, 2), [1], 1, id="other-size", marks=pytest.mark.ci),
        pytest.param((2, 1, 0), [0], 1, id="same-size"),
        pytest.param((0, 1), [2, 3], 2, id="one-replica"),
    ],
)
def test_a_late_difference_fails(tmp_path, route, ranks, replicas):
    task = Changing(route, ranks)
    with pytest.raises(WeftError, match="must run the same blocks"):
        weft.run(task, Sharded(replicas=replicas), workers=2 * replicas, device="cuda", run_dir=tmp_path / "run", **JOB)


@pytest.mark.parametrize("compress", ["none", "topk:1:full"])
def test_a_common_change_equals_one_process(tmp_path, compress):
    task = Changing((2, 0, 0))
    pattern = Sharded(replicas=2, accumulate=2, clip_norm=0.3, compress=compress)
    actual = weft.run(task, pattern, workers=4, device="cuda", run_dir=tmp_path / "run", **JOB)
    expected = weft.run(task, AllReduce(clip_norm=0.3), workers=1, device="cpu", run_dir=tmp_path / "one", **JOB)
    assert distance(final_parameters(actual.run_dir), final_parameters(expected.run_dir)) <= 1e-9


class RandomlyRouted(Routed):
    def forward(self, x):
        route = [index for index in range(3) if not index or not self.training or torch.rand([]) < 0.5]
        return super().forward(x, route)


class LayerDrop(Regression):
    def model(self):
        return RandomlyRouted()


def test_workers_may_skip_the_last_block_at_random(tmp_path):
    actual = weft.run(LayerDrop(), Sharded(), workers=2, device="cuda", run_dir=tmp_path / "run", **JOB)
    expected = weft.run(LayerDrop(), AllReduce(), workers=2, device="cpu", run_dir=tmp_path / "whole", **JOB)
    assert distance(final_parameters(actual.run_dir), final_parameters(expected.run_dir)) <= 1e-9
