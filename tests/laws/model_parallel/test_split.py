"""Model-parallel patterns: optimizers that need full tensors, precision, dropout and frozen workers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from tests.support.patterns.split import STEPS, ByNorm, ShortSequences, Wide, WithDropout, train
from tests.support.reference import Regression, distance, largest, train_reference

import weft
from weft.errors import ConfigError, Incompatible, MemberFailed
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.pattern import Mesh, Pipeline, Sharded, Tensor
from weft.testing import freeze, kill

pytestmark = pytest.mark.usefixtures("split_finely")

EQUAL = 1e-9

LAYOUTS = {
    "sharded": (Sharded(), 2),
    "tensor": (Tensor(), 2),
    "pipeline": (Pipeline(schedule="1f1b"), 2),
    "sharded x tensor": (Mesh(sharded=2, tensor=2), 4),
    "tensor x pipeline": (Mesh(tensor=2, pipeline=2, schedule="1f1b"), 4),
}


@pytest.mark.multiprocess
@pytest.mark.parametrize("layout", ["pipeline", "sharded x tensor"])
def test_layerwise_optimizer_sees_full_parameters_before_and_after_resume(tmp_path: Path, layout: str) -> None:
    pattern, workers = LAYOUTS[layout]
    with pytest.raises(MemberFailed):
        train(tmp_path / "run", ByNorm(), pattern, workers, save_every=2, faults=[kill(rank=1, step=4)])
    weft.resume(tmp_path / "run", task=ByNorm())
    expected = train_reference(ByNorm(), steps=STEPS, batch=24, run_seed=3)
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


@pytest.mark.multiprocess
def test_bf16_is_within_tolerance(tmp_path: Path) -> None:
    """The run itself fails if a gradient differs from one process's by more than the plan allows."""
    pattern = Mesh(sharded=2, tensor=2, autocast="bf16")
    train(tmp_path / "run", Wide(), pattern, 4, dtype="float32", steps=2, check_equivalence=2)
    (event,) = [e for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "equivalence"]
    assert largest(step["difference"] for step in event.values["steps"]) > 1e-4, "bf16 was not used"


@pytest.mark.multiprocess
def test_dropout_equals_data_parallelism(tmp_path: Path) -> None:
    """Data-parallel ranks sample different masks. Tensor-parallel ranks sample one mask and each use their slice."""
    expected = train(tmp_path / "plain", WithDropout(), weft.AllReduce(), 2)
    assert distance(train(tmp_path / "run", WithDropout(), Mesh(data=2, tensor=2), 4), expected) <= EQUAL
    assert distance(train_reference(Wide(), steps=STEPS, batch=24, run_seed=3), expected) > 1e-3


@pytest.mark.multiprocess
def test_sequence_parallelism_changes_neither_dropout_nor_validation(tmp_path: Path) -> None:
    task = ShortSequences(dropout=0.4)
    settings: dict[str, Any] = {"workers": 4, "dtype": "float64", "steps": STEPS, "batch": 24, "seed": 3}
    on, off = (weft.run(task, Tensor(sequence=s), run_dir=tmp_path / str(s), **settings) for s in (True, False))
    assert distance(final_parameters(on.run_dir), final_parameters(off.run_dir)) <= EQUAL
    assert on.metrics == pytest.approx(off.metrics, rel=EQUAL)
    plain = train_reference(ShortSequences(), steps=STEPS, batch=24, run_seed=3)
    assert distance(final_parameters(on.run_dir), plain) > 1e-3, "dropout had no effect"


@pytest.mark.multiprocess
@pytest.mark.parametrize("layout", ["sharded", "tensor x pipeline"])
def test_error_names_the_frozen_worker_and_not_those_waiting(tmp_path: Path, layout: str) -> None:
    pattern, workers = LAYOUTS[layout]
    last = workers - 1
    with pytest.raises(MemberFailed, match=f"Worker {last} failed") as caught:
        train(tmp_path / "run", Wide(), pattern, workers, faults=[freeze(rank=last, step=3)], deadline_s=3.0)
    assert caught.value.member == last


@pytest.mark.parametrize(
    ("settings", "kind", "message"),
    [
        (
            {"pattern": Sharded(replicas=2)},
            ConfigError,
            "replicas=2 does not divide the number of workers .3.. Use one of 1, 3.",
        ),
        ({"cluster": "inprocess"}, Incompatible, "needs one process per worker"),
    ],
)
def test_incompatible_settings_are_rejected(
    tmp_path: Path, settings: dict[str, Any], kind: type[Exception], message: str
) -> None:
    with pytest.raises(kind, match=message):
        weft.run(Regression(), workers=3, run_dir=tmp_path / "run", **{"pattern": Sharded()} | settings)
