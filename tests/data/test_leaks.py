"""Validation examples that also occur in the training set are counted and reported in the plan."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples
from tests.support.reference import Regression
from torch.utils.data import TensorDataset

from weft import AllReduce
from weft.config import Config, TaskRef
from weft.data import train_test_overlap
from weft.data.train_test_overlap import count_leaked
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight


@few_examples
@given(copied=st.lists(st.integers(0, 49), max_size=20), new=st.integers(1, 20), shape=st.sampled_from([(8,), (3, 4)]))
def test_copies_are_counted(copied: list[int], new: int, shape: tuple[int, ...]) -> None:
    train = torch.randn(50, *shape)
    test = torch.cat([train[copied], torch.randn(new, *shape)])[torch.randperm(len(copied) + new)]
    labels = torch.zeros(len(test))  # the labels of copies may differ
    assert count_leaked(TensorDataset(train, torch.ones(50)), TensorDataset(test, labels)) == len(copied)


@pytest.mark.parametrize(
    "alike",
    [
        torch.randint(0, 2, (30, 9)),  # categories
        torch.randint(0, 2, (30, 3)).float(),  # few features
        torch.ones(30, 9),  # constant
    ],
)
def test_examples_that_can_match_by_chance_are_not_counted(alike: torch.Tensor) -> None:
    assert count_leaked(TensorDataset(alike), TensorDataset(alike)) == 0


def test_a_large_dataset_is_subsampled(monkeypatch: pytest.MonkeyPatch) -> None:
    train = torch.randn(1000, 8)
    monkeypatch.setattr(train_test_overlap, "MOST_BYTES", train.nbytes // 10)
    assert count_leaked(TensorDataset(train), TensorDataset(train)) == 100


class Copied(Regression):
    """A task whose examples were duplicated before the train/validation split."""

    def model(self) -> torch.nn.Module:
        return torch.nn.Linear(8, 1)

    def data(self) -> Any:
        x = torch.randn(60, 8)
        return TensorDataset(x[:50], x[:50, :1]), TensorDataset(x[40:], x[40:, :1])


def test_preflight_reports_leaked_examples() -> None:
    config = Config(task=TaskRef("none"), pattern="allreduce", batch=24, steps=2)
    (note,) = preflight(PreflightRequest(Copied(), AllReduce(), config)).findings.about_data
    assert "10 of 20" in note
    assert not preflight(PreflightRequest(Regression(), AllReduce(), config)).findings.about_data
