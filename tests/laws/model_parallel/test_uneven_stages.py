"""Stages that follow unequal workers give the model of a plain loop."""

import json

import pytest
from tests.support.machines.pretended_machines import pretended_machines
from tests.support.patterns.split import Stacked
from tests.support.reference import distance, train_reference

import weft
from weft.engine.machines import Machines
from weft.finished_run.difference import final_parameters
from weft.testing import kill

pytestmark = pytest.mark.multiprocess


@pytest.mark.parametrize(
    ("schedule", "resource", "values"),
    [("1f1b", "speeds", [1.0, 0.25]), ("zbv", "speeds", [0.25, 1.0]), ("1f1b", "rooms", [1 << 30, 1])],
    ids=["slow", "slow, in a V", "small"],
)
def test_uneven_stages_equal_a_plain_loop_across_a_kill(tmp_path, monkeypatch, schedule, resource, values):
    monkeypatch.setattr(Machines, resource, lambda machines, workers: values)
    pattern = weft.Pipeline(schedule=schedule, trial="never")
    settings = {"dtype": "float64", "steps": 8, "batch": 24, "seed": 3, "save_every": 3, "restarts": 1}
    with pretended_machines(per_host=2):
        weft.run(Stacked(), pattern, workers=2, faults=[kill(rank=1, step=5)], run_dir=tmp_path, **settings)

    plan = json.loads((tmp_path / "plan.json").read_text())
    assert any(note.startswith("The stages are uneven") for note in plan["notes"])
    expected = train_reference(Stacked(), steps=8, batch=24, run_seed=3)
    assert distance(final_parameters(tmp_path), expected) <= 1e-9
