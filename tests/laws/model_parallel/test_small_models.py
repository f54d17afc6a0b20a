"""The default split, which depends on the model's size.

Small models get one FSDP unit and few micro-batches. A resumed run keeps the split that it started with.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests.support.patterns.split import STEPS, WithDropout, train
from tests.support.probed_runs import Probed, Run, probed_run
from tests.support.reference import Regression, distance, train_reference
from tests.support.upgrades import store_as_format_1
from torch import nn

import weft
from weft.config import GRAIN_BYTES
from weft.engine.pattern import Pattern
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.patterns.registry import PATTERNS
from weft.testing import kill

pytestmark = pytest.mark.multiprocess
GRAIN = "weft.driver.request.GRAIN_BYTES"


class EvaluatedByLayer(Probed):
    """Evaluates without the model's ``forward``, which must work although the model is gathered as one unit."""

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        x, y = batch
        for layer in (model.start, *model.blocks, model.end):
            x = layer(x)
        return {"loss": ((x - y).square().sum(), len(y))}


#: The type of the last block's weight when the model's forward pass begins.
GATHERED, SPLIT = "Parameter", "DTensor"
#: For each splitting pattern: its workers, the weight's type, and the examples per forward pass, of a batch of 24.
SMALL = {
    "sharded": (weft.Sharded(), 2, GATHERED, 12),
    "tensor": (weft.Tensor(), 2, SPLIT, 24),
    "pipeline": (weft.Pipeline(), 2, GATHERED, 12),
    "mesh": (weft.Mesh(data=2, sharded=2), 4, GATHERED, 6),
    "mesh with a pipeline": (weft.Mesh(data=2, pipeline=2), 4, GATHERED, 6),
}


def train_and_compare(folder: Path, make: Callable[[], Probed], pattern: Pattern, workers: int) -> Run:
    """Train with checkpoints and evaluations on the way, and check that the result equals one process."""
    settings = {"dtype": "float64", "steps": STEPS, "batch": 24, "seed": 3, "eval_every": 2, "save_every": 2}
    run = probed_run(folder / "run", make(), pattern=pattern, workers=workers, **settings)
    assert run.error is None
    assert distance(run.parameters, train_reference(make(), steps=STEPS, batch=24, run_seed=3)) <= 1e-9
    return run


@pytest.mark.unit
def test_every_splitting_pattern_has_a_case() -> None:
    splitting = {name for name, pattern in PATTERNS.items() if pattern.capabilities.splits_model}
    assert {pattern.name for pattern, *_ in SMALL.values()} == splitting


@pytest.mark.ci
@pytest.mark.parametrize(("pattern", "workers", "weight", "examples"), SMALL.values(), ids=SMALL)
def test_a_small_model_equals_one_process(
    tmp_path: Path, pattern: Pattern, workers: int, weight: str, examples: int
) -> None:
    run = train_and_compare(tmp_path, EvaluatedByLayer, pattern, workers)
    assert run.recorded("model", "last_weight") == {weight}
    assert run.recorded("forward", "examples") == {examples}


#: About 8 MiB of parameters in float64.
large = partial(Probed, width=4096)


@pytest.mark.ci
def test_a_large_model_is_gathered_block_by_block(tmp_path: Path) -> None:
    assert train_and_compare(tmp_path, large, weft.Sharded(), 2).recorded("model", "last_weight") == {SPLIT}


@pytest.mark.ci
def test_a_large_model_gets_several_microbatches(tmp_path: Path) -> None:
    assert max(train_and_compare(tmp_path, large, weft.Pipeline(), 2).recorded("forward", "examples")) <= 12


@pytest.mark.parametrize("grain", [0, GRAIN_BYTES], ids=["no stored grain", "another estimate"])
def test_resume_keeps_the_number_of_microbatches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, grain: int) -> None:
    """Dropout masks are keyed by micro-batch, so another number would change the result."""
    monkeypatch.setattr(GRAIN, grain)
    pattern, run = weft.Pipeline(schedule="1f1b"), tmp_path / "run"
    expected = train(tmp_path / "truth", WithDropout(), pattern, 2)
    with pytest.raises(MemberFailed):
        train(run, WithDropout(), pattern, 2, save_every=2, faults=[kill(rank=1, step=4)])
    if grain:
        config = json.loads((run / "config.json").read_text())
        (run / "config.json").write_text(json.dumps(config | {"grain_bytes": 1}))
    else:
        store_as_format_1(run, "grain_bytes")
    monkeypatch.setattr(GRAIN, GRAIN_BYTES)
    weft.resume(run, task=WithDropout())
    assert distance(final_parameters(run), expected) == 0


class FedBack(Regression):
    def loss(self, model: Any, batch: Any) -> Any:
        x, y = batch
        return super().loss(model, (model[0](x + model(x))[:, :6], y))


def test_small_sharded_model_allows_calling_a_layer_outside_forward(tmp_path: Path) -> None:
    expected = train_reference(FedBack(), steps=STEPS, batch=24, run_seed=3)
    assert distance(train(tmp_path, FedBack(), weft.Sharded(), 2), expected) <= 1e-9
