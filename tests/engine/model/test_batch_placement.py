"""Tensors keep the dtype that the task gave them, unless torch cannot compute with it."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from tests.support.reference import Regression
from torch import Tensor, nn

import weft
from weft.engine.facts import Casting
from weft.engine.feed.batches import BatchCollator
from weft.engine.model.batch_placement import BatchPlacer, place_model
from weft.engine.preflight.dtypes import choose


class Table(Regression):
    """Data in NumPy's float64, with timestamps that weight the examples."""

    def data(self) -> Any:
        rng = np.random.default_rng(0)
        rows = [
            {"x": x, "y": x[:1] * x[1:2], "now": 1.75e9 + rng.random(), "then": 1.75e9}
            for x in rng.normal(size=(40, 6))
        ]
        return rows[:30], rows[30:]

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        weight = (batch["now"] - batch["then"]).float()
        assert 0 < float(weight.min()) < float(weight.max()) < 1
        return (weight * F.mse_loss(model(batch["x"]), batch["y"], reduction="none")[:, 0]).mean()


class Given(Regression):
    """A task with the given dtypes for its data and its model."""

    def __init__(self, data: torch.dtype, model: torch.dtype, **buffers: Tensor) -> None:
        super().__init__()
        self.of_data, self.of_model, self.buffers = data, model, buffers

    def data(self) -> Any:
        train, test = super().data()
        return tuple([tuple(t.to(self.of_data) for t in pair) for pair in each] for each in (train, test))

    def model(self) -> nn.Module:
        model = super().model().to(self.of_model)
        for name, buffer in self.buffers.items():
            model.register_buffer(name, buffer)
        return model


class Scaled(Given):
    """Centers its inputs with means that NumPy computed."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        return F.mse_loss(model(x - model.means), y)


def chosen(task: weft.Task, asked: str = "auto", **options: Any) -> Casting:
    train, test = task.data()
    few = np.arange(8)
    return choose(
        task,
        task.model(),
        asked,
        lambda size: (BatchCollator(train, task).load(few[:size]), BatchCollator(test, task).load(few[:size])),
        **options,
    )


F32, F64, BF16 = torch.float32, torch.float64, torch.bfloat16
MEANS = torch.zeros(6, dtype=F64)


@pytest.mark.parametrize(
    ("task", "casting"),
    [
        (Table(), Casting(inputs=["now", "then"])),
        (Given(F32, F32), Casting()),
        (Given(F64, F32), Casting(inputs=["1"])),
        (Given(F32, F64), Casting(dtype="float64", inputs=["1"])),
        (Given(F32, BF16), Casting(dtype="bfloat16", inputs=["1"])),
        (Given(F32, F32, began=torch.tensor(1.75e9 + 1, dtype=F64)), Casting(model=["began"])),
        (Scaled(F64, F32, means=MEANS), Casting(inputs=["1"])),
        (Scaled(F64, F64, means=MEANS.float()), Casting(dtype="float64", model=["means"])),
    ],
)
def test_casts_no_more_than_it_must(task: weft.Task, casting: Casting) -> None:
    assert chosen(task) == casting
    assert chosen(task, "float64") == Casting(dtype="float64")


class Centered(Regression):
    """Computes ``features`` from float64 rows, and passes them to a float32 model."""

    def __init__(self, rows: Tensor, features: Any) -> None:
        super().__init__()
        self.rows, self.features = rows, features

    def data(self) -> Any:
        pairs = [(row, torch.ones(1)) for row in self.rows]
        return pairs, pairs

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return F.mse_loss(model(self.features(batch[0])), batch[1])


UNIFORM = torch.rand(8, 6, dtype=F64, generator=torch.Generator().manual_seed(0))
NOW = 1.75e9
FIRST_COLUMN = torch.eye(6, dtype=F64)[0]
YEARS = 3e7 * torch.arange(8, dtype=F64)[:, None]


def first_centered(x: Tensor) -> Tensor:
    return torch.cat([(x[:, :1] - NOW) / 60, x[:, 1:]], 1)


@pytest.mark.parametrize(
    "task",
    [
        Centered(NOW + 60 * UNIFORM, lambda x: x),
        Centered(NOW + 3600 * UNIFORM, lambda x: (x - NOW) / 3600),
        Centered(UNIFORM + (NOW + 60 * UNIFORM) * FIRST_COLUMN, first_centered),
        Centered(NOW + YEARS + 60 * UNIFORM, lambda x: (x - x[:, :1]) / 60),
        Centered((NOW + 60 * UNIFORM) * (UNIFORM > 0.3), lambda x: (x - NOW) / 60 * (x > 0)),
        Centered(47.1 + 1e-5 * UNIFORM, lambda x: (x - 47.1) * 1e5),
    ],
    ids=["raw", "an hour", "one column", "differences", "padded", "coordinates"],
)
def test_a_cast_that_destroys_an_input_is_rejected(task: weft.Task) -> None:
    with pytest.raises(weft.TaskError, match=r"Input 0 of Centered is float64.*use --dtype float32"):
        chosen(task)
    assert chosen(task, "float32") == chosen(task, accepts_rounding=True) == Casting()


@pytest.mark.parametrize(
    "task",
    [
        Centered(1 + 1e-6 * UNIFORM, lambda x: x),
        Centered(UNIFORM + (NOW + 60 * UNIFORM) * FIRST_COLUMN, lambda x: torch.cat([x[:, 1:], x[:, 1:2]], 1)),
        Centered(NOW + 1e4 * UNIFORM, lambda x: (x - NOW + 1e7) / 3e7),
    ],
    ids=["the start of a fine grid", "an unused column", "the start of a year"],
)
def test_rounding_without_an_effect_is_accepted(task: weft.Task) -> None:
    assert chosen(task) == Casting()


def test_place_model_keeps_exempt_and_integer_dtypes() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).to(F64))
    model.register_buffer("codes", torch.tensor([1, 2], dtype=torch.int8))
    place_model(model, None, Casting(model=["1.weight"]))
    assert [p.dtype for p in model.parameters()] == [F32, F32, F64, F32]
    assert model.codes.dtype == torch.int8


def test_batches_that_share_a_tensor_keep_their_own_example_counts() -> None:
    """An example is an adjacency matrix that all examples share."""
    place, shared = BatchPlacer(torch.device("cpu"), Casting()), torch.eye(3)
    large, small = place({"edges": shared}, 5), place({"edges": shared}, 4)
    task = Regression()
    assert (task.num_examples(large), task.num_examples(small)) == (5, 4)
    assert task.num_examples({**large}) == 5  # taken apart and put together again
    assert task.num_examples(large["edges"][:2]) == 2  # a slice is counted by its length, as usual
    texts = place([("a text", 3)] * 4, 4)
    assert task.num_examples(texts) == 4
