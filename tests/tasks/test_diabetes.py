from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from sklearn.datasets import load_diabetes
from sklearn.linear_model import LinearRegression
from sklearn.metrics import mean_squared_error, r2_score
from tests.support.few_examples import few_examples

import weft
from weft.errors import UnknownName
from weft.finished_run.difference import final_parameters
from weft.tasks.diabetes import Diabetes, read_diabetes
from weft.tasks.regression import squares

# -- data


def test_reads_what_scikit_learn_reads() -> None:
    x, y = read_diabetes()
    truth = load_diabetes(scaled=False)
    assert (x.dtype, y.dtype, x.shape) == (torch.float64, torch.float64, (442, 10))
    assert np.array_equal(x.numpy(), truth.data)
    assert np.array_equal(y.numpy(), truth.target)


def raw_split() -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
    x, y = load_diabetes(return_X_y=True, scaled=False)
    held_out = np.isin(np.arange(442), range(4, 442, 5))
    return x[~held_out], y[~held_out], x[held_out], y[held_out]


def test_every_fifth_patient_is_held_out_and_scaling_uses_the_training_set() -> None:
    x, y, x_test, y_test = raw_split()
    train, test = Diabetes().data()
    assert (len(train), len(test)) == (354, 88)
    for dataset, raw_x, raw_y in ((train, x, y), (test, x_test, y_test)):
        assert np.allclose(dataset.tensors[0].numpy(), (raw_x - x.mean(0)) / x.std(0))
        assert np.allclose(dataset.tensors[1].numpy(), (raw_y - y.mean()) / y.std())


# -- training


def test_baseline_r2_matches_scikit_learn() -> None:
    x, y, x_test, y_test = raw_split()
    truth = r2_score(y_test, LinearRegression().fit(x, y).predict(x_test))
    assert Diabetes().notes() == {"r2 of least squares": pytest.approx(truth, rel=1e-9)}


@pytest.mark.full
@few_examples
@given(st.lists(st.tuples(st.floats(-9, 9), st.floats(-9, 9)), min_size=3, max_size=40), st.integers(1, 4))
def test_metrics_match_scikit_learn_for_any_sharding(pairs: list, shards: int) -> None:
    predicted, target = torch.tensor(pairs, dtype=torch.float64).T
    if target.std() < 0.1:
        return
    parts = [squares(p, y) for p, y in zip(predicted.tensor_split(shards), target.tensor_split(shards), strict=True)]
    totals = {name: (sum(part[name][0] for part in parts), sum(part[name][1] for part in parts)) for name in parts[0]}
    metrics = Diabetes().summarise(totals)
    assert float(metrics["mse"]) == pytest.approx(mean_squared_error(target.numpy(), predicted.numpy()), abs=1e-9)
    assert float(metrics["r2"]) == pytest.approx(r2_score(target.numpy(), predicted.numpy()), rel=1e-6, abs=1e-6)


@pytest.mark.full
def test_linear_model_converges_to_least_squares(tmp_path: Path) -> None:
    """Full-batch gradient descent converges to the closed-form solution, and the run reports that model's metrics."""
    run_dir = tmp_path / "run"
    result = weft.run(
        Diabetes(model="linear", lr=0.3),
        workers=3,
        batch=354,
        steps=800,
        dtype="float64",
        cluster="inprocess",
        run_dir=run_dir,
    )
    x, y, _, _ = raw_split()
    truth = LinearRegression().fit((x - x.mean(0)) / x.std(0), (y - y.mean()) / y.std())
    got = final_parameters(run_dir)
    assert np.allclose(got["weight"][0].numpy(), truth.coef_, atol=1e-6)
    assert float(got["bias"]) == pytest.approx(float(truth.intercept_), abs=1e-6)
    (note,) = Diabetes().notes().values()
    assert result.metrics["r2"] == pytest.approx(note, abs=1e-6)
    assert result.metrics["mse"] == pytest.approx(result.loss, rel=1e-12)


@pytest.mark.full
@pytest.mark.usefixtures("one_thread")
@pytest.mark.parametrize("model", ["linear", "mlp"])
def test_r2_exceeds_0_4_after_the_default_epochs(model: str) -> None:
    task = Diabetes(model=model)  # type: ignore[arg-type]
    train, test = task.data()
    x, y = train.tensors
    torch.manual_seed(0)
    net = task.model().double()
    optimizer = task.optimizer(net.parameters())
    for _ in range(int(task.defaults.epochs or 0)):
        for index in torch.randperm(len(x)).split(task.defaults.batch):
            optimizer.zero_grad()
            task.loss(net, (x[index], y[index])).backward()
            optimizer.step()
    with torch.no_grad():
        predicted = net(test.tensors[0])[:, 0]
    assert r2_score(test.tensors[1].numpy(), predicted.numpy()) > 0.4


def test_number_of_parameters() -> None:
    assert sum(p.numel() for p in Diabetes(model="linear").model().parameters()) == 11
    assert sum(p.numel() for p in Diabetes(model="mlp", hidden=7).model().parameters()) == 7 * 11 + 8


def test_impossible_options_are_refused() -> None:
    with pytest.raises(UnknownName, match=r"'linar'.*Did you mean 'linear'"):
        Diabetes(model="linar")  # type: ignore[arg-type]
