"""A resumed run uses its original data, under any pattern and from any working directory.

The task reads its words from a relative path, and numbers them in set order, which depends on Python's hash seed.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.reference import distance

import weft
from weft import AllReduce, Federated, Sharded
from weft.engine.pattern import Pattern
from weft.finished_run.difference import final_parameters
from weft.testing import raise_error
from weft.utils.run_origin import HASH_SEED

pytestmark = pytest.mark.multiprocess
EQUAL = 1e-9
JOB: dict[str, Any] = {"dtype": "float64", "batch": 20, "seed": 3, "cluster": "local"}
TASK = """
import torch, weft

class Words(weft.Task):
    def model(self):
        layers = [torch.nn.Linear(8, 8) for _ in range(4)]
        return torch.nn.Sequential(*layers, torch.nn.Linear(8, 1))

    def data(self):
        words = open("words.txt").read().split()
        number = {word: k for k, word in enumerate(set(words))}
        inputs = torch.randn(len(words), 8)
        pairs = [(inputs[number[word]], torch.tensor([len(word) % 4.0])) for word in words]
        return pairs, pairs[::3]

    def loss(self, model, batch):
        return torch.nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.05)

    def client_of(self, example):
        return int(example[1])
"""


@pytest.fixture(scope="module")
def task_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the task, a finished run, and a run that failed after the checkpoint of step 4."""
    folder = tmp_path_factory.mktemp("begun")
    (folder / "task.py").write_text(TASK)
    (folder / "words.txt").write_text(" ".join(f"{'abc'[k % 3] * (k % 7 + 1)}{k}" for k in range(60)))
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv(HASH_SEED, "7")
        run(AllReduce(), 2, folder / "whole", steps=8, save_every=4)
        with pytest.raises(weft.MemberFailed):
            run(AllReduce(), 2, folder / "broken", steps=8, save_every=4, faults=[raise_error(rank=1, step=6)])
    return folder


def run(pattern: Pattern, workers: int, run_dir: Path, **settings: Any) -> None:
    weft.run("task.py:Words", pattern, workers=workers, run_dir=run_dir, **JOB, **settings)


def test_resume_uses_the_original_data(task_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(task_folder / "broken", "run")
    weft.resume("run", pattern=Sharded(), workers=2)
    assert distance(final_parameters(Path("run")), final_parameters(task_folder / "whole")) <= EQUAL


def test_clients_get_the_same_data_after_a_resume(
    task_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pattern = Federated(rounds=4, clients=4)
    with monkeypatch.context() as patch:
        patch.chdir(task_folder)
        patch.setenv(HASH_SEED, "7")
        run(pattern, 2, tmp_path / "whole", save_every=1)
        with pytest.raises(weft.MemberFailed):
            run(pattern, 2, tmp_path / "run", save_every=1, faults=[raise_error(rank=1, step=3)])
    monkeypatch.chdir(tmp_path)
    weft.resume("run")
    there, here = final_parameters(tmp_path / "whole"), final_parameters(tmp_path / "run")
    assert all(torch.equal(there[name], here[name]) for name in there)
