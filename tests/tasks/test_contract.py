"""The contract that makes a built-in task independent of the number of workers, and the checks of its options."""

from __future__ import annotations

import argparse
import importlib.util
import math
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.reference import cast, distance, train_reference
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import weft
from weft.errors import ConfigError, TaskError
from weft.finished_run.difference import final_parameters
from weft.tasks import TASKS
from weft.tasks.codelm import CodeLM
from weft.tasks.diabetes import Diabetes, read_diabetes
from weft.tasks.digits import Digits, DigitsMLP, read_digits
from weft.tasks.field import Field
from weft.tasks.fraud import Fraud
from weft.tasks.hospitals import Hospitals
from weft.tasks.keyboard import Keyboard
from weft.tasks.recommend import Recommend
from weft.tasks.series import Series
from weft.tasks.synthetic import Synthetic
from weft.tasks.wordvec import WordVec

MakeTask = Callable[[], weft.Task]


class FixedNegatives(WordVec):
    """Trains on the validation pairs, which include their negatives. Otherwise each worker would sample its own."""

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        _, test = super().data()
        return test, test


#: Small versions of the built-in tasks, whose losses use no random numbers.
SMALL: dict[str, Callable[..., weft.Task]] = {
    "codelm": partial(CodeLM, size="tiny", seq_len=16, test_windows=24),
    "diabetes": Diabetes,
    "digits": Digits,
    "digits-mlp": DigitsMLP,
    "field": Field,
    "fraud": partial(Fraud, transactions=6000),
    "hospitals": Hospitals,
    "keyboard": partial(Keyboard, vocabulary=50, dim=4),
    "recommend": partial(Recommend, dim=8, negatives=0),
    "series": partial(Series, window=8, ahead=3),
    "synthetic": partial(Synthetic, num_clients=4, examples=40),
    "wordvec": partial(FixedNegatives, text=argparse.__file__, dim=8, test_pairs=500),
}


def test_the_contract_covers_every_built_in_task() -> None:
    assert set(TASKS) - set(SMALL) == {"text"}  # it streams its data, and has the model and loss of codelm


def split_unevenly(batch: list[Tensor]) -> list[list[Tensor]]:
    size = len(batch[0])
    return [list(shard) for shard in zip(*(t.tensor_split([size // 8, 3 * size // 8]) for t in batch), strict=True)]


def metrics_of(task: weft.Task, model: nn.Module, shards: list[list[Tensor]]) -> dict[str, float]:
    with torch.no_grad():
        parts = [task.evaluate(model, shard) for shard in shards]
    totals = {
        name: (
            sum(torch.as_tensor(part[name][0], dtype=torch.float64) for part in parts),
            sum(part[name][1] for part in parts),
        )
        for name in parts[0]
    }
    return {name: float(value) for name, value in task.summarise(totals).items()}


@pytest.mark.usefixtures("small_library")
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.full] if name == "keyboard" else []) for name in SMALL]
)
def test_gradients_and_metrics_add_up_over_uneven_shards(name: str) -> None:
    task = SMALL[name]()
    torch.manual_seed(0)
    model = task.model().double()
    train, test = task.data()

    def gradient(batch: list[Tensor]) -> Tensor:
        grads = torch.autograd.grad(task.loss(model, batch), list(model.parameters()))
        return torch.cat([grad.to_dense().flatten() for grad in grads])

    batch = cast(train[:24], torch.float64)
    expected = gradient(batch)
    total = sum(gradient(shard) * task.num_examples(shard) for shard in split_unevenly(batch))
    assert expected.norm() > 0
    assert (total / task.num_examples(batch) - expected).norm() <= 1e-12 * expected.norm()

    batch = cast(test[:400], torch.float64)
    expected_metrics = pytest.approx(metrics_of(task, model, [batch]), rel=1e-9)
    assert metrics_of(task, model, split_unevenly(batch)) == expected_metrics


@pytest.mark.full
@pytest.mark.usefixtures("small_library")
@pytest.mark.parametrize(
    ("name", "options"),
    [
        pytest.param("wordvec", {"rule": "adagrad"}, marks=pytest.mark.smoke),
        pytest.param("fraud", {"sparse": True}, marks=pytest.mark.smoke),
        *(("recommend", {"rule": rule}) for rule in ("sgd", "adagrad", "adam")),
        *(("wordvec", {"rule": rule}) for rule in ("sgd", "adam")),
        *((name, {}) for name in SMALL if name not in ("recommend", "wordvec")),
    ],
    ids=str,
)
def test_three_workers_match_one_process(tmp_path: Path, name: str, options: dict[str, Any]) -> None:
    task = SMALL[name](**options)
    result = weft.run(
        task, workers=3, steps=8, batch=50, seed=3, dtype="float64", cluster="inprocess", run_dir=tmp_path / "run"
    )
    parameters = final_parameters(result.run_dir)
    assert distance(parameters, train_reference(task, steps=8, batch=50, run_seed=3)) <= 1e-9
    assert distance(parameters, train_reference(task, steps=1, batch=50, run_seed=3)) > 1e-6, "training had no effect"

    model = task.model().double()
    model.load_state_dict(parameters)
    expected = metrics_of(task, model, [cast(task.data()[1][:], torch.float64)])
    assert {"loss": result.loss, **result.metrics} == pytest.approx(expected, rel=1e-9)


@pytest.mark.multiprocess
def test_sparse_gradients_and_histograms_are_the_same_in_processes_and_threads(tmp_path: Path) -> None:
    job = {"workers": 2, "steps": 20, "dtype": "float64", "partition": "contiguous"}
    threads, processes = (
        weft.run(SMALL["fraud"](sparse=True), cluster=cluster, run_dir=tmp_path / cluster, **job)
        for cluster in ("inprocess", "local")
    )
    assert processes.loss == pytest.approx(threads.loss, rel=1e-12)
    assert processes.metrics == pytest.approx(threads.metrics, rel=1e-12)


@pytest.mark.parametrize(
    ("task", "invalid"),
    [
        (CodeLM, {"seq_len": -1, "layers": -1, "lr": 0, "test_windows": 0}),
        (Diabetes, {"hidden": 0, "lr": -1}),
        (Digits, {"width": 0, "lr": -0.1}),
        (DigitsMLP, {"hidden": -1, "lr": math.nan}),
        (Fraud, {"dim": 0, "hidden": -1, "lr": math.nan}),
        (Recommend, {"dim": 0}),
        (Series, {"window": 0, "ahead": -1, "hidden": 0, "lr": math.nan}),
        (WordVec, {"dim": 0, "window": -1, "negatives": 0, "vocabulary": 0, "test_pairs": 0}),
    ],
)
def test_options_that_must_be_positive(task: type[weft.Task], invalid: dict[str, float]) -> None:
    for name, value in invalid.items():
        with pytest.raises(ConfigError, match="Use a positive number"):
            task(**{name: value})


@pytest.mark.parametrize(("task", "read"), [(Digits, read_digits), (Diabetes, read_diabetes)])
def test_scikit_learn_with_moved_files_or_not_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, task: MakeTask, read: Callable[[], tuple[Tensor, Tensor]]
) -> None:
    importlib.import_module("sklearn.datasets")  # before find_spec is replaced
    expected = read()
    moved = ModuleSpec("sklearn", None, origin=str(tmp_path / "sklearn" / "__init__.py"))
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: moved)
    assert all(torch.equal(a, b) for a, b in zip(read(), expected, strict=True))
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(TaskError, match="pip install scikit-learn"):
        task().data()


@pytest.mark.multiprocess
def test_reading_datasets_does_not_import_scikit_learn() -> None:
    code = (
        "import sys; from weft.tasks.digits import Digits; from weft.tasks.diabetes import Diabetes\n"
        "Digits().data(); Diabetes().data(); print('sklearn' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.strip() == "False"
