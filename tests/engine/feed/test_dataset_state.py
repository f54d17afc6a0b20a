"""Saving and restoring the state of a dataset, in any object graph."""

from __future__ import annotations

import random
from collections import deque
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from tests.support.reference import Regression
from torch.utils.data import TensorDataset

from weft.engine.facts import Casting
from weft.engine.feed.batches import BatchLoader
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.inspection.fingerprints import fingerprint, pickled_parts


@pytest.mark.parametrize(
    ("hold", "read"),
    [
        (lambda number: [number], lambda holder: holder[0]),
        (lambda number: deque([number]), lambda holder: holder[0]),
        (lambda number: partial(dict, number=number), lambda holder: holder()["number"]),
        (lambda number: lambda default=number: default, lambda holder: holder()),
        (lambda number: {(1,): number, (2,): random.Random(0)}, lambda holder: holder[1,]),
        (lambda number: {1: number, "1": random.Random(0)}, lambda holder: holder[1]),
        (lambda number: {number}, None),
        (lambda number: frozenset([number]), None),
        (lambda number: partial(int, number), None),
    ],
)
def test_a_counter_is_restored_wherever_it_can_be_assigned(hold, read):
    saved = DatasetState(train=SimpleNamespace(holder=hold(5)))
    dataset = SimpleNamespace(holder=hold(0))
    DatasetState(train=dataset).load_state_dict(saved.state_dict(saved.references()))
    assert read is None or read(dataset.holder) == 5


def test_a_value_of_another_kind_is_left_alone():
    before = {"a": 1, "b": random.Random(0), "c": random.SystemRandom(), "d": torch.Generator()}
    saved = DatasetState(train=before).state_dict(["train.a"])
    generator = random.Random(1)
    dataset = {"a": generator, "b": 2, "d": generator}
    DatasetState(train=dataset).load_state_dict(saved)
    assert dataset["b"] == 2
    assert generator.random() == random.Random(1).random()


@pytest.mark.full
def test_a_dataset_may_hold_an_unread_hugging_face_stream():
    import datasets

    def make():
        stream = datasets.Dataset.from_dict({"x": range(8)}).to_iterable_dataset(2).map(dict).shuffle(0, buffer_size=2)
        return SimpleNamespace(stream=stream, generator=random.Random())

    first = make()
    second = make()
    DatasetState(train=second).load_state_dict(DatasetState(train=first).state_dict(()))
    assert second.generator.random() == first.generator.random()
    assert list(second.stream) == list(first.stream)


def test_a_write_to_a_tensor_dataset_reaches_its_cast_batches():
    rows = torch.zeros(4, dtype=torch.float64)
    batches = BatchLoader(TensorDataset(rows), Regression(), torch.device("cpu"), Casting(dtype="float32"))
    assert batches(np.arange(2))[0].dtype == torch.float32
    rows[1] = 3
    assert batches(np.arange(2))[0].tolist() == [0, 3]


def test_batches_of_any_objects_are_compared_by_value():
    def of(number):
        return fingerprint(SimpleNamespace(tags={"a", "b"}, items=deque([torch.tensor(number)])), default=pickled_parts)

    assert of(1) == of(1) != of(2)
