"""Small models get one FSDP unit and few micro-batches. A resumed run keeps the split that it started with."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from tests.support.reference import Regression, distance, train_plainly
from tests.support.split import STEPS, Dropped, train
from torch import nn

import weft
from weft.driver.request import GRAIN_BYTES
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.patterns.base import Pattern
from weft.testing import kill

pytestmark = pytest.mark.multiprocess
GRAIN = "weft.driver.request.GRAIN_BYTES"


class EvaluatedByLayer(Regression):
    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        x, y = batch
        for layer in model.children():
            x = layer(x)
        return {"loss": ((x - y).square().sum(), len(y))}


@pytest.mark.parametrize(
    ("pattern", "note"),
    [(weft.Sharded(), "gathered at once"), (weft.Pipeline(), "1 micro-batch of 24")],
    ids=["sharded", "pipeline"],
)
def test_a_small_model_equals_one_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pattern: Pattern, note: str
) -> None:
    monkeypatch.setattr(GRAIN, GRAIN_BYTES)
    truth = train_plainly(Regression(), steps=STEPS, batch=24, run_seed=3)
    assert distance(train(tmp_path, EvaluatedByLayer(), pattern, 2, eval_every=2, save_every=2), truth) <= 1e-9
    assert note in (tmp_path / "plan.json").read_text()


@pytest.mark.parametrize(
    ("grain", "stored"), [(0, {}), (GRAIN_BYTES, {"grain_bytes": 1})], ids=["no stored grain", "another estimate"]
)
def test_a_resume_keeps_the_microbatches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, grain: int, stored: dict[str, int]
) -> None:
    """Dropout masks are keyed by micro-batch, so another number would change the result."""
    monkeypatch.setattr(GRAIN, grain)
    pattern, run = weft.Pipeline(schedule="1f1b"), tmp_path / "run"
    truth = train(tmp_path / "truth", Dropped(), pattern, 2)
    with pytest.raises(MemberFailed):
        train(run, Dropped(), pattern, 2, save_every=2, faults=[kill(rank=1, step=4)])
    config = json.loads((run / "config.json").read_text())
    del config["grain_bytes"]
    (run / "config.json").write_text(json.dumps(config | stored))
    monkeypatch.setattr(GRAIN, GRAIN_BYTES)
    weft.resume(run, task=Dropped())
    assert distance(final_parameters(run), truth) == 0


class FedBack(Regression):
    def loss(self, model: Any, batch: Any) -> Any:
        x, y = batch
        return super().loss(model, (model[0](x + model(x))[:, :6], y))


def test_a_layer_may_compute_the_input_of_a_small_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GRAIN, GRAIN_BYTES)
    truth = train_plainly(FedBack(), steps=STEPS, batch=24, run_seed=3)
    assert distance(train(tmp_path, FedBack(), weft.Sharded(), 2), truth) <= 1e-9
