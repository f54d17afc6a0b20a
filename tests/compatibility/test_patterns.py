"""The pattern that a release's manual builds inside the package still trains and resumes."""

import importlib
import sys

import pytest
from tests.compatibility.stored import RELEASES, releases_with
from tests.support.reference import Regression, distance, train_reference

import weft
import weft.patterns
from weft.finished_run.difference import final_parameters
from weft.patterns import registry
from weft.testing import raise_error

JOB = {"cluster": "inprocess", "workers": 2, "steps": 10, "batch": 24, "dtype": "float64", "seed": 3}


@pytest.fixture(params=releases_with("averaging"))
def averaging(request, monkeypatch):
    """Install the release's folder as ``weft.patterns.averaging``, and register its pattern."""
    monkeypatch.setattr(weft.patterns, "__path__", [*weft.patterns.__path__, str(RELEASES / request.param)])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    pattern = importlib.import_module("weft.patterns.averaging.pattern").Averaging
    monkeypatch.setitem(registry.PATTERNS, "averaging", pattern)
    yield pattern
    for name in [name for name in sys.modules if name.startswith("weft.patterns.averaging")]:
        del sys.modules[name]


@pytest.mark.ci
def test_averaging_in_every_step_equals_one_process(tmp_path, averaging):
    weft.run(Regression("plain"), averaging(every=1), run_dir=tmp_path, **JOB)
    expected = train_reference(Regression("plain"), steps=JOB["steps"], batch=JOB["batch"], run_seed=JOB["seed"])
    assert distance(final_parameters(tmp_path), expected) < 1e-9


@pytest.mark.ci
def test_averaging_resumes_exactly(tmp_path, averaging):
    job = JOB | {"pattern": averaging(every=3), "save_every": 4}
    weft.run(Regression("adamw"), run_dir=tmp_path / "undisturbed", **job)
    faults = [raise_error(rank, step=6) for rank in range(2)]
    with pytest.raises(weft.MemberFailed):
        weft.run(Regression("adamw"), run_dir=tmp_path / "failed", faults=faults, **job)
    weft.resume(tmp_path / "failed", task=Regression("adamw"))
    assert distance(final_parameters(tmp_path / "failed"), final_parameters(tmp_path / "undisturbed")) == 0
