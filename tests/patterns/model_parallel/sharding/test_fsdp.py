"""FSDP gathers in bfloat16 without changing the result, and evaluates whatever modules each worker calls."""

from __future__ import annotations

import json

import pytest
import torch
from tests.support.patterns.split import Compressible, CompressibleNet, Pair
from tests.support.reference import Regression, max_abs_difference
from tests.support.tiers import rest_soak
from torch import nn

import weft
from weft.data.seeding import key_int
from weft.driver.request import make_config
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.planning.facts import ShardingFacts

pytestmark = pytest.mark.usefixtures("split_finely")

BF16 = weft.Sharded(autocast="bf16")


class InFloat32(nn.Linear):
    def forward(self, x):
        with torch.autocast("cpu", enabled=False):
            return super().forward(x.float())


class Mixed(Regression):
    def model(self):
        block = nn.Sequential(nn.Linear(6, 32), nn.BatchNorm1d(32), InFloat32(32, 32))
        return nn.Sequential(block, Pair(), Pair(), nn.Linear(32, 1))

    def blocks(self, model):
        return list(model)[:3]


class ReadsDtype(Mixed):
    def loss(self, model, batch):
        x, y = batch
        return super().loss(model, ((x + 100).to(model[3].weight.dtype) - 100, y))


class WritesToView(Regression):
    def model(self):
        block = nn.Sequential(nn.Linear(6, 6), nn.Unflatten(1, (2, 3)))
        return nn.Sequential(nn.Linear(6, 6), block, nn.ReLU(inplace=True), nn.Flatten(), nn.Linear(6, 1))

    def blocks(self, model):
        return [model[1]]


class PureBf16(Regression):
    def model(self):
        return super().model().bfloat16()


@pytest.mark.parametrize(
    ("task", "layers", "warning"),
    [
        (Mixed(), {"0.0", "1.up", "1.down", "2.up", "2.down", "3"}, ""),
        (ReadsDtype(), set(), "the loss changes"),
        (WritesToView(), {"0", "1.0", "4"}, ""),
        (PureBf16(), set(), "small updates"),
    ],
)
@pytest.mark.usefixtures("small_heap")
def test_only_what_autocast_rounds_is_gathered_in_half(task, layers, warning):
    config = make_config(task, BF16, "local", {}, {}, 24, 2, partition="shuffle")
    facts = preflight(PreflightRequest(task, BF16, config))
    assert {name.rpartition(".")[0] for name in ShardingFacts.of(facts).gathered_in_half} == layers
    assert [warning in text for text in facts.findings.warnings if "bfloat16" in text] == [True] * bool(warning)


@pytest.mark.multiprocess
def test_bf16_gathers_serve_a_block_whose_output_is_changed_in_place(tmp_path):
    weft.run(WritesToView(), BF16, workers=2, steps=5, run_dir=tmp_path / "run")
    weft.run(WritesToView(), weft.AllReduce(autocast="bf16"), workers=2, steps=5, run_dir=tmp_path / "plain")
    assert max_abs_difference(final_parameters(tmp_path / "run"), final_parameters(tmp_path / "plain")) < 1e-6


@pytest.mark.multiprocess
def test_bf16_gathers_halve_their_traffic_and_keep_the_result(tmp_path):
    settings = {"workers": 2, "steps": 20, "link": "shm", "save_every": 0}
    result = weft.run(Mixed(), BF16, run_dir=tmp_path / "run", **settings)
    plain = weft.run(Mixed(), weft.AllReduce(autocast="bf16"), run_dir=tmp_path / "plain", **settings)
    assert max_abs_difference(final_parameters(result.run_dir), final_parameters(plain.run_dir)) < 1e-6

    # Each worker sends half of the elements, in two gathers of 2 bytes and one reduce-scatter of 4.
    expected = sum(p.numel() for p in Mixed().model().parameters()) / 2 * (2 + 2 + 4)
    planned = sum(link["bytes_per_step"] for link in json.loads((tmp_path / "run/plan.json").read_text())["links"])
    assert planned == pytest.approx(expected, rel=0.05)
    assert result.bytes_sent / 2 / 20 == pytest.approx(planned, rel=0.02)


class Generates(Compressible):
    """Each example runs other blocks, and a different number of them."""

    def __init__(self, reshards):
        super().__init__()
        self.reshards = reshards

    def blocks(self, model):
        return list(model.blocks)

    def evaluate(self, model, batch):
        total = 0
        for x in batch[0]:
            hidden = model.start(x[None])
            for block in (block for block, value in zip(model.blocks, x) if value > 0):
                hidden = block(hidden)
            block = model.blocks[int(x[5] > 0)]
            total = total + model.end(hidden + block.down(block.up(hidden))).sum()
            total = total + (hidden @ block.up.weight.T).sum()
            if self.reshards and type(model) is not CompressibleNet:
                assert all(hasattr(p, "placements") for p in model.blocks.parameters()), "a block stays gathered"
        return {"total": (total, len(batch[0]))}


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("pattern", "workers"),
    rest_soak([(weft.Sharded(), 2), (weft.Sharded(reshard=False), 3), (weft.Mesh(sharded=2, tensor=2), 4)]),
)
def test_workers_may_evaluate_different_modules(tmp_path, pattern, workers):
    task = Generates(pattern.reshard)
    result = weft.run(task, pattern, workers=workers, steps=2, run_dir=tmp_path / "run")
    torch.manual_seed(key_int(0, "data"))
    batch = task.data()[1].tensors
    model = task.model().requires_grad_(False)
    model.load_state_dict(final_parameters(result.run_dir))
    total, count = task.evaluate(model, batch)["total"]
    assert result.metrics["total"] == pytest.approx(float(total) / count, rel=1e-4)
