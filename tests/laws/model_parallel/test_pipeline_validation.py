"""Validation in a pipeline: several batches are in the stages at once, and the metrics are those of a plain loop."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.patterns.pipeline import MaskedBlocks
from tests.support.reference import seed
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import weft
from weft.data.seeding import key_int
from weft.engine.pattern import Pattern
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely")]

EXAMPLES = 77  # in batches of 3, they fill a pipeline several times, and leave a short batch
SETTINGS: dict[str, Any] = {"dtype": "float64", "steps": 2, "batch": 24, "eval_batch": 3, "eval_every": 1}


class WithoutLoss(MaskedBlocks):
    """The loss needs its own pass, and one metric depends on the order of the examples."""

    def data(self) -> tuple[Any, Any]:
        train, _ = super().data()
        return train, TensorDataset(*train[:EXAMPLES])

    def predict(self, model: nn.Module, x: Tensor) -> Tensor:
        return model(x)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        x, y = batch
        errors = (self.predict(model, x) - y).abs().flatten()
        return {"error": (errors.sum(), len(x)), "errors": weft.PerExample(errors)}

    def summarise(self, totals: dict[str, Any]) -> dict[str, Any]:
        errors = torch.as_tensor(totals.pop("errors"))
        return super().summarise(totals) | {"ordered": errors.cumsum(0).sum()}


class Generating(WithoutLoss):
    def predict(self, model: nn.Module, x: Tensor) -> Tensor:
        return model(x + model(x))


def plain_metrics(task: WithoutLoss, parameters: dict[str, Tensor]) -> dict[str, float]:
    seed(key_int(0, "data"))
    x, y = (tensor.double() for tensor in task.data()[1].tensors)
    model = task.model().double()
    model.load_state_dict(parameters)
    errors = (task.predict(model, x) - y).abs().flatten()
    metrics = {"loss": task.loss(model, (x, y)), "error": errors.mean(), "ordered": errors.cumsum(0).sum()}
    return {name: value.item() for name, value in metrics.items()}


@pytest.mark.parametrize(
    ("task", "pattern", "workers"),
    [
        pytest.param(WithoutLoss, weft.Pipeline(schedule="1f1b"), 3, id="1f1b"),
        pytest.param(WithoutLoss, weft.Pipeline(schedule="interleaved-1f1b"), 2, id="looped"),
        pytest.param(WithoutLoss, weft.Pipeline(schedule="zbv"), 2, id="v"),
        pytest.param(WithoutLoss, weft.Mesh(data=2, pipeline=2, schedule="looped-bfs"), 4, id="mesh"),
        pytest.param(Generating, weft.Pipeline(schedule="zbv"), 2, id="two calls"),
        pytest.param(WithoutLoss, weft.Pipeline(schedule="zbv"), 2, id="gpus", marks=pytest.mark.gpus(2)),
    ],
)
def test_metrics_equal_a_plain_loop(
    tmp_path: Path, request: pytest.FixtureRequest, task: type[WithoutLoss], pattern: Pattern, workers: int
) -> None:
    device = "cuda" if request.node.get_closest_marker("gpus") else "cpu"
    result = weft.run(task(), pattern, workers=workers, device=device, run_dir=tmp_path, **SETTINGS)
    expected = plain_metrics(task(), final_parameters(tmp_path))
    assert {"loss": result.loss, **result.metrics} == pytest.approx(expected, rel=1e-9)


class Ordered(MaskedBlocks):
    """Reports how many batches its worker had begun when each batch left the last stage."""

    begun: set[float] = set()  # in this process

    def data(self) -> tuple[Any, Any]:
        train, _ = super().data()
        return train, TensorDataset(*train[:12])

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        x, y = batch
        self.begun.add(x[0, 0].item())
        loss = (model(x) - y).square().sum()  # only the last stage gets beyond this call
        return {"loss": (loss, len(x)), "begun": (len(self.begun), 1)}


def test_a_worker_with_the_first_and_the_last_stage_does_not_wait_for_each_batch(tmp_path: Path) -> None:
    settings = SETTINGS | {"eval_every": 0}
    result = weft.run(Ordered(), weft.Pipeline(schedule="zbv"), workers=2, run_dir=tmp_path, **settings)
    assert result.metrics["begun"] == 4


class LoadsLate(Ordered):
    """Reports how many batches its worker had loaded, but not begun, when each batch left the last stage."""

    loaded: set[float] = set()  # in this process

    def collate(self, examples: list[Any]) -> Any:
        if self.progress.step == self.progress.total_steps:
            self.loaded.add(examples[0][0][0].item())
        return torch.utils.data.default_collate(examples)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        return super().evaluate(model, batch) | {"waiting": (len(self.loaded - self.begun), 1)}


def test_a_batch_is_loaded_only_when_it_is_due(tmp_path: Path) -> None:
    settings = SETTINGS | {"eval_every": 0, "loaders": 0}
    result = weft.run(LoadsLate(), weft.Pipeline(schedule="1f1b"), workers=2, run_dir=tmp_path, **settings)
    assert (result.metrics["begun"], result.metrics["waiting"]) == (2.5, 0)
