"""Sharded workers may run different blocks, and fail cleanly if they need different reductions."""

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
def test_a_late_difference_equals_allreduce(tmp_path, route, ranks, replicas):
    job = JOB | {"workers": 2 * replicas, "device": "cuda"}
    for pattern in (Sharded(replicas=replicas, accumulate=2), AllReduce(accumulate=2)):
        weft.run(Changing(route, ranks), pattern, run_dir=tmp_path / pattern.name, **job)
    assert distance(final_parameters(tmp_path / "sharded"), final_parameters(tmp_path / "allreduce")) <= 1e-9


class SometimesDeeper(Changing):
    """Some micro-batches run a block that the last one of the step skips, and the GPUs differ in that."""

    depends_on_batch_division = True

    def loss(self, model, batch):
        route = (0, 1, 2) if batch[0][0, 0] > 0.5 else (0, 2)
        return nn.functional.mse_loss(model(batch[0], route), batch[1])


def test_replicas_sum_the_gradients_of_a_block_that_the_last_microbatch_skips(tmp_path):
    for pattern in (Sharded(replicas=2, accumulate=2), AllReduce(accumulate=2)):
        weft.run(SometimesDeeper(()), pattern, workers=4, device="cuda", run_dir=tmp_path / pattern.name, **JOB)
    assert distance(final_parameters(tmp_path / "sharded"), final_parameters(tmp_path / "allreduce")) <= 1e-9


class FreezesOnOneGpu(Changing):
    def loss(self, model, batch):
        if self.device.index == 1 and self.progress.step == 5:
            model.blocks[1][0].requires_grad_(False)
        return super().loss(model, batch)


def test_different_reductions_are_reported_by_weft_and_not_by_nccl(tmp_path):
    with pytest.raises(WeftError, match="only some workers leave a parameter frozen"):
        weft.run(FreezesOnOneGpu((0, 1, 2)), Sharded(), workers=2, device="cuda", run_dir=tmp_path / "run", **JOB)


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
