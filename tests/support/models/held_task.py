"""A task that slows down after some steps until a test deletes the file ``hold``, and its reference."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from weft.finished_run.difference import final_parameters

STEPS = 400
#: Each step adds 1 to the weight, so the weight counts the steps.
SOURCE = """
import pathlib, time, torch, weft

class Count(weft.Task):
    def model(self):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        return model

    def data(self):
        return [torch.tensor([float(k)]) for k in range(256)], None

    def loss(self, model, batch):
        folder = pathlib.Path({folder!r})
        step = round(model.weight.item())
        is_held = (folder / "hold").exists()
        if step == 9 and not is_held:
            (folder / "started_over").touch()
        if step > 25 and is_held:
            (folder / "is_held").touch()
            time.sleep(0.3)
        return -model(torch.ones_like(batch)).mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=1.0)
"""


def write(folder: Path) -> list[str]:
    """Write the task, and return its arguments for `weft run`."""
    (folder / "count.py").write_text(SOURCE.format(folder=str(folder)))
    (folder / "hold").touch()
    return [f"{folder}/count.py:Count", "--steps", str(STEPS)]


def assert_continued(folder: Path, run_dir: Path, workers: int = 2) -> None:
    assert not (folder / "started_over").exists()
    assert json.loads((run_dir / "result.json").read_text())["world"] == workers
    assert final_parameters(run_dir)["weight"].item() == pytest.approx(STEPS)
