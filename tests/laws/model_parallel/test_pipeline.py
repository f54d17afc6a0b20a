"""Pipelines: random numbers, running buffers, transports and evaluation. Every schedule is in test_reference.py."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.patterns.pipeline import STEPS, MaskedBlocks, MaskedNet, train
from tests.support.reference import Regression, distance, train_reference
from torch import nn
from torch.utils.checkpoint import checkpoint

import weft
from weft.engine.pattern import Pattern
from weft.errors import ConfigError, MemberFailed
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.pattern import Mesh, Pipeline
from weft.patterns.model_parallel.pipeline.backward import input_gradient
from weft.patterns.model_parallel.planning.schedule_choice import PipelinePlanner
from weft.storage.run_folder import RunFolder
from weft.testing import kill, throttle

pytestmark = pytest.mark.usefixtures("split_finely")

EQUAL = 1e-9


class Noisy(MaskedBlocks):
    """Samples one mask for all blocks, and applies dropout between them."""

    def model(self) -> nn.Module:
        return NoisyNet()


class NoisyNet(MaskedNet):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        mask = (torch.rand_like(x) < 0.9).to(x.dtype)
        x, y = x * self.scale, x
        for block in self.blocks:
            x, y, _ = block(nn.functional.dropout(x, 0.2, self.training), y, mask)
        return self.end((x + y) * self.scale)


@pytest.mark.multiprocess
def test_random_numbers_do_not_depend_on_stages_or_schedule(tmp_path: Path) -> None:
    expected = train(tmp_path / "truth", Noisy(), Pipeline(schedule="gpipe", microbatches=4), 2)
    for name, workers in [("zbv", 2), ("1f1b", 3)]:
        pattern = Pipeline(schedule=name, microbatches=4)
        assert distance(train(tmp_path / f"{name}-{workers}", Noisy(), pattern, workers), expected) <= EQUAL
    others = train(tmp_path / "others", Noisy(), Pipeline(schedule="gpipe", microbatches=4), 2, seed=4)
    assert distance(others, expected) > 1e-3, "the seed had no effect"


@pytest.mark.multiprocess
@pytest.mark.parametrize(("link", "between_stages"), [("auto", "tcp"), ("shm", "shm")])
def test_transport_between_stages_is_planned_and_does_not_change_the_result(
    tmp_path: Path, link: str, between_stages: str
) -> None:
    """Stages wait for messages while they compute, so they use shared memory only on request."""
    expected = train_reference(MaskedBlocks(), steps=STEPS, batch=24, run_seed=3)
    assert distance(train(tmp_path / "run", MaskedBlocks(), Pipeline(schedule="zbv"), 2, link=link), expected) <= EQUAL
    links = json.loads((tmp_path / "run" / "plan.json").read_text())["links"]
    assert {one["carrier"] for one in links if one["group"] == "pipeline"} == {between_stages}
    assert {one["carrier"] for one in links if one["group"] != "pipeline"} == {"shm"}


@pytest.mark.multiprocess
def test_schedule_chosen_for_a_slow_link_is_kept_on_resume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The link is fast after the resume, so a second measurement would choose another schedule.

    The test forces the first measurement, which otherwise depends on the machine's speed.
    tests/patterns/model_parallel/planning/test_schedule_choice.py covers that decision.
    """
    monkeypatch.setattr(PipelinePlanner, "depends_on_link", lambda *_: True)
    job: dict[str, Any] = {"batch": 200, "steps": 6, "save_every": 2, "link": "tcp"}
    slow = [throttle(rank, 2_000_000) for rank in range(2)]
    with pytest.raises(MemberFailed):
        train(tmp_path / "run", MaskedBlocks("adamw"), Pipeline(), 2, **job, faults=[*slow, kill(rank=1, step=4)])
    before = RunFolder(tmp_path / "run").config().measured
    assert before is not None
    assert before.pipeline is not None
    assert before.neighbours["0-1"].bytes_per_s < 1e7
    assert "measured" in before.pipeline.why
    assert weft.resume(tmp_path / "run", task=MaskedBlocks("adamw")).steps == 6
    assert RunFolder(tmp_path / "run").config().measured == before
    assert [e.kind for e in read_events(tmp_path / "run" / "events.jsonl")].count("measured") == 1
    expected = train_reference(MaskedBlocks("adamw"), steps=6, batch=200, run_seed=3)
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


def test_split_backward_supports_a_view_as_output() -> None:
    linear, x = nn.Linear(4, 4), torch.randn(3, 4, requires_grad=True)
    linear(x)[:, 1:].sum().backward()
    assert x.grad is not None
    assert linear.weight.grad is not None
    expected, weights = x.grad.clone(), linear.weight.grad.clone()
    x.grad = linear.weight.grad = linear.bias.grad = None
    (back,), later = input_gradient([linear(x)[:, 1:]], [torch.ones(3, 3)], [x], list(linear.parameters()))
    later()
    assert torch.equal(back, expected)
    assert torch.equal(linear.weight.grad, weights)


class Normed(Regression):
    """BatchNorm between tensor-parallel pairs. Within a pair, activations are sharded and no stage can end."""

    def model(self) -> nn.Module:
        first, second = nn.BatchNorm1d(6), nn.BatchNorm1d(8, momentum=None)
        pair, other = (nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8)), (nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))
        return nn.Sequential(first, *pair, second, nn.Tanh(), *other)


class NormedFirst(Regression):
    """The BatchNorm is not a block, so it runs with the code before the first block."""

    def model(self) -> nn.Module:
        return NormedNet()

    def blocks(self, model: nn.Module) -> list[nn.Module]:
        return [module for module in model.modules() if isinstance(module, nn.Linear)]


class NormedNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(6)
        self.blocks = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        out: torch.Tensor = self.blocks(self.norm(x))
        return out


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("task", "pattern", "workers"),
    [
        (NormedFirst(), Mesh(data=2, pipeline=2, microbatches=3, schedule="zbv"), 4),
        (Normed(), Mesh(tensor=2, pipeline=2, microbatches=3, schedule="1f1b"), 4),
    ],
    ids=["data x pipeline", "tensor x pipeline"],
)
def test_running_buffers_equal_allreduce_with_accumulation(
    tmp_path: Path, pattern: Pattern, workers: int, task: weft.Task
) -> None:
    """Each buffer is stored and averaged by the stage that owns its block."""
    expected = train(
        tmp_path / "plain", task, weft.AllReduce(accumulate=3), pattern.workload.num_local_batches(workers), batch=23
    )
    assert any("running_mean" in name for name in expected)
    assert distance(train(tmp_path / "run", task, pattern, workers, batch=23), expected) <= EQUAL


@pytest.mark.multiprocess
def test_default_microbatches_are_large_enough_for_batchnorm(tmp_path: Path) -> None:
    """Local batches have 7 examples. The default without BatchNorm would give single-example micro-batches."""
    train(tmp_path / "run", Normed(), Mesh(data=2, pipeline=2), 4, batch=14)
    notes = json.loads((tmp_path / "run" / "plan.json").read_text())["notes"]
    assert any(note.startswith("3 micro-batches of 3 examples") for note in notes)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("task", "pattern"),
    [(NormedFirst(), Pipeline(schedule="1f1b")), (Normed(), Pipeline(schedule="zbv"))],
    ids=["1f1b", "zbv"],
)
def test_short_last_batch_equals_gradient_accumulation(tmp_path: Path, task: weft.Task, pattern: Pattern) -> None:
    """The last batch has 3 examples (211 = 8 x 26 + 3), which BatchNorm allows only as one micro-batch.

    The padding in the other micro-batches must have no effect.
    """
    job: dict[str, Any] = {"batch": 26, "steps": 10}
    expected = train(tmp_path / "plain", task, weft.AllReduce(accumulate=8), 1, **job)
    assert distance(train(tmp_path / "run", task, pattern, 2, **job), expected) <= EQUAL


class Grouped(MaskedBlocks):
    """Groups parameters by position or by shape. A group can be empty on some stages."""

    def __init__(self, by: str) -> None:
        super().__init__()
        self.by = by

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        given = list(params)
        matrices, rest = [p for p in given if p.dim() > 1], [p for p in given if p.dim() <= 1]
        first, second = (given[:-3], given[-3:]) if self.by == "place" else (matrices, rest)
        groups = [{"params": first}, {"params": second, "lr": 0.2, "weight_decay": 0.1}]
        return torch.optim.SGD([group for group in groups if group["params"]], lr=0.05, momentum=0.9)


@pytest.mark.multiprocess
@pytest.mark.parametrize("by", ["place", "shape"])
def test_parameter_groups_are_those_of_the_full_model(tmp_path: Path, by: str) -> None:
    """This also holds in checkpoints, because another pattern trains the second half."""
    expected = train_reference(Grouped(by), steps=STEPS, batch=24, run_seed=3)
    job: dict[str, Any] = {"dtype": "float64", "steps": STEPS, "batch": 24, "seed": 3, "cluster": "local"}
    for k, (first, then, workers) in enumerate(
        [(Pipeline(schedule="zbv"), weft.AllReduce(), 1), (weft.AllReduce(), Pipeline(schedule="1f1b"), 2)]
    ):
        place, begun = tmp_path / f"run{k}", job | {"save_every": STEPS // 2, "faults": [kill(rank=0, step=STEPS - 1)]}
        with pytest.raises(MemberFailed):
            weft.run(Grouped(by), workers=3 - workers, pattern=first, run_dir=place, **begun)
        weft.resume(place, task=Grouped(by), pattern=then, workers=workers)
        assert distance(final_parameters(place), expected) <= EQUAL


class SmallEvaluationBatches(Regression):
    """Asserts that evaluation batches are small."""

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        assert len(batch[0]) <= 4 * 3, "at most four micro-batches of a local batch"
        return super().evaluate(model, batch)


@pytest.mark.multiprocess
def test_evaluation_batch_size_is_bounded_by_the_microbatch_size(tmp_path: Path) -> None:
    train(tmp_path / "run", SmallEvaluationBatches(), Pipeline(schedule="1f1b"), 2, batch=24, steps=2)


class Checkpointed(Regression):
    """Uses activation checkpointing in every block."""

    def model(self) -> nn.Module:
        return CheckpointedNet()


class CheckpointedNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(6, 8), nn.Linear(8, 1)
        self.blocks = nn.ModuleList(CheckpointedBlock() for _ in range(4))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x)
        for block in self.blocks:
            x = block(x)
        out: torch.Tensor = self.last(x)
        return out


class CheckpointedBlock(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inside = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Dropout(0.1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        out: torch.Tensor = checkpoint(self.inside, x, use_reentrant=False)
        return out


@pytest.mark.multiprocess
@pytest.mark.parametrize("schedule", ["zbv"])
def test_blocks_can_use_activation_checkpointing(tmp_path: Path, schedule: str) -> None:
    expected = train(tmp_path / "plain", Checkpointed(), Pipeline(schedule="gpipe", microbatches=4), 4)
    run = train(tmp_path / "run", Checkpointed(), Pipeline(schedule=schedule, microbatches=4), 2)
    assert distance(run, expected) <= EQUAL


class MetricsWithoutLoss(Regression):
    """The validation metrics omit the loss, which then needs a separate pass."""

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        x, y = batch
        return {"error": ((model(x) - y).abs().sum(), len(x))}


@pytest.mark.multiprocess
def test_metrics_can_omit_the_loss(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"dtype": "float64", "steps": 3, "batch": 24, "cluster": "local"}
    expected = weft.run(MetricsWithoutLoss(), workers=1, run_dir=tmp_path / "one", **settings)
    got = weft.run(MetricsWithoutLoss(), workers=2, pattern=Pipeline(), run_dir=tmp_path / "run", **settings)
    assert (got.loss, got.metrics["error"]) == pytest.approx((expected.loss, expected.metrics["error"]), rel=1e-9)


# -- invalid options


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"schedule": "fast"}, "Unknown schedule 'fast'"),
        ({"schedule": "1f1b", "stages_per_worker": 2}, "1f1b needs 1 stage per rank, not 2"),
        ({"microbatches": -1}, "microbatches=-1 is invalid"),
        ({"accumulate": 2}, "Use -o microbatches=2"),
        ({"stages": 0}, "stages=0 is invalid"),
    ],
)
def test_invalid_options_are_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Pipeline(**options)
