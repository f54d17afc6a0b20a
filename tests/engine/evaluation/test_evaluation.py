"""Metrics do not depend on how the validation set is sharded, and errors name invalid metrics."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples
from tests.support.reference import Regression
from tests.support.tiers import rest_full

import weft
from weft.comm.link import SoloLink
from weft.engine.evaluation.metrics import MetricTotals, evaluate_batch
from weft.errors import TaskError

CPU = torch.device("cpu")


class Others(SoloLink):
    """A link of which the other ranks' totals are known beforehand."""

    def __init__(self, others: list[MetricTotals]) -> None:
        super().__init__()
        self.others = others

    def all_gather(self, tensor: torch.Tensor) -> list[torch.Tensor]:
        return [tensor.clone(), *(totals.flat for totals in self.others)]


class Spread(Regression):
    """Reports the range of a histogram, a metric that is not a mean."""

    def evaluate(self, model: Any, batch: Any) -> dict[str, Any]:
        x, _ = batch
        return {
            "histogram": (torch.bincount(x[:, 0].long().clamp(0, 9), minlength=10), len(x)),
            "mean": (x.sum(), len(x)),
        }

    def summarise(self, totals: dict[str, Any]) -> dict[str, Any]:
        histogram, count = totals.pop("histogram")
        assert (histogram.dtype, histogram.device, float(histogram.sum())) == (torch.float64, CPU, count)
        seen = histogram.nonzero()[:, 0].tolist()
        return super().summarise(totals) | {"spread": seen[-1] - seen[0] if seen else math.nan}


def batch_of(values: list[int]) -> tuple[torch.Tensor, torch.Tensor]:
    x = torch.tensor(values, dtype=torch.float64)[:, None].repeat(1, 6)
    return x, torch.zeros(len(values), 1, dtype=torch.float64)


@few_examples
@given(st.lists(st.lists(st.lists(st.integers(0, 9), min_size=1), max_size=4), min_size=1, max_size=4))
def test_metrics_do_not_depend_on_sharding_or_batching(ranks: list[list[list[int]]]) -> None:
    task = Spread()
    model = task.model().double()
    shapes = {"loss": (), "histogram": (10,), "mean": ()}
    totals = []
    for batches in ranks:
        totals.append(MetricTotals(task, shapes))
        for values in batches:
            totals[-1].add(evaluate_batch(task, model, batch_of(values)))
    totals[0].join(Others(totals[1:]), CPU)
    got = totals[0].summary()
    every = [value for batches in ranks for values in batches for value in values]
    if not every:
        assert all(math.isnan(value) for value in got.values())
        return
    assert list(got) == ["loss", "mean", "spread"]
    assert got["spread"] == max(every) - min(every)
    assert got["mean"] == pytest.approx(6 * np.mean(every))
    assert got["loss"] == pytest.approx(task.loss(model, batch_of(every)).item())


@pytest.mark.smoke
def test_run_metrics_do_not_depend_on_the_number_of_workers(tmp_path: Path) -> None:
    results = [
        weft.run(
            Spread(), workers=n, steps=2, dtype="float64", cluster="inprocess", run_dir=tmp_path / f"{n}", eval_every=1
        )
        for n in (1, 2, 3)
    ]
    for result in results:
        assert result.metrics == pytest.approx(results[0].metrics, rel=1e-12)
        assert result.loss == pytest.approx(results[0].loss, rel=1e-9)


class Wrong(Regression):
    def __init__(self, sums: Any, metrics: Any = None) -> None:
        super().__init__()
        self.sums, self.metrics = sums, metrics

    def evaluate(self, model: Any, batch: Any) -> Any:
        return self.sums

    def summarise(self, totals: Any) -> Any:
        return super().summarise(totals) if self.metrics is None else self.metrics


@pytest.mark.parametrize(
    ("sums", "metrics", "words"),
    rest_full(
        [
            ({"hits": (torch.ones(3), 3)}, None, ["'hits'", "(3,)", "def summarise(self, totals)"]),
            ({"hits": torch.tensor([1.0, 2.0])}, None, ["'hits'", "pair"]),  # two losses are not a sum and a count
            ({"hits": ("many", 3)}, None, ["'hits'", "'many'", "a number or a tensor"]),
            ({"hits": (1, None)}, None, ["'hits'", "None", "the count is a number"]),
            ({"hits": (1, 2, 3)}, None, ["'hits'", "(1, 2, 3)", "pair"]),
            ({"hits": (1, 2)}, [0.5], ["summarise", "list", "dict of numbers"]),
            ({"hits": (1, 2)}, {"hits": "half"}, ["'hits'", "'half'", "number"]),
            ({"hits": (1, 2)}, {"hits": torch.ones(2)}, ["'hits'", "(2,)", "one number"]),
        ],
        keep=3,
    ),
)
def test_invalid_metrics_are_rejected_before_training(
    sums: Any, metrics: Any, words: list[str], tmp_path: Path
) -> None:
    with pytest.raises(TaskError) as caught:
        weft.run(Wrong(sums, metrics), steps=2, cluster="inprocess", run_dir=tmp_path / "run")
    for word in words:
        assert word in str(caught.value), str(caught.value)


def test_a_sum_that_changes_its_shape_is_named() -> None:
    totals = MetricTotals(Spread(), {"histogram": (10,)})
    with pytest.raises(TaskError, match=r"sum of shape \(9,\) for the metric 'histogram'.*shape \(10,\)"):
        totals.add({"histogram": (torch.ones(9), 9.0)})
    with pytest.raises(TaskError, match=r"sum of shape \(\) for the metric 'histogram'"):  # would broadcast
        totals.add({"histogram": (torch.ones(()), 9.0)})
