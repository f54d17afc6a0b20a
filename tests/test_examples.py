"""The example files run unchanged, and learn."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest
import torch

import weft
from weft.finished_run.difference import final_parameters
from weft.testing import kill

EXAMPLES = Path(__file__).parent.parent / "examples"


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "loss", "cluster"),
    [
        pytest.param("own_task.py:Sine", 0.2, "local", marks=[pytest.mark.ci, pytest.mark.multiprocess]),
        ("unusual.py:Denoise", 1.5, "inprocess"),
        ("two_optimizers.py", 0.2, "inprocess"),
    ],
)
def test_example_learns_on_two_workers(tmp_path: Path, name: str, loss: float, cluster: str) -> None:
    result = weft.run(str(EXAMPLES / name), workers=2, cluster=cluster, run_dir=tmp_path / "run")
    assert result.loss < loss
    assert result.world == 2


@pytest.mark.multiprocess
def test_unusual_example_resumes_bit_exact(tmp_path: Path) -> None:
    """A restart after a mid-run kill is bit-exact, even with dropout and BatchNorm."""
    job = {"task": str(EXAMPLES / "unusual.py:Denoise"), "workers": 2, "steps": 40, "save_every": 15}
    truth = final_parameters(weft.run(**job, run_dir=tmp_path / "truth").run_dir)
    result = weft.run(**job, run_dir=tmp_path / "run", restarts=1, faults=[kill(rank=0, step=33)])
    got = final_parameters(result.run_dir)
    assert all(torch.equal(got[n], truth[n]) for n in truth)


@pytest.mark.multiprocess
def test_image_folder_example_learns_on_its_sample_data(tmp_path: Path) -> None:
    runpy.run_path(EXAMPLES / "image_folder.py")["write_sample"](tmp_path / "shapes", per_class=150)
    job = {"task_options": {"data": str(tmp_path / "shapes"), "size": 32}, "workers": 2, "loaders": 1, "batch": 32}
    result = weft.run(str(EXAMPLES / "image_folder.py"), **job, epochs=20, run_dir=tmp_path / "run")
    assert result.metrics["accuracy"] > 0.6  # chance is 1/3
