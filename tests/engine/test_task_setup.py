"""Every process calls ``Task.data`` on an equal task, whatever Weft has prepared for that call."""

import pickle

import pytest
import torch
from tests.support.reference import Regression

from weft.engine.task_setup import begin_setup, call_data, intercept_data

CPU = torch.device("cpu")


class Hashed(Regression):
    """Returns what ``datasets.map`` would hash for one of its methods."""

    def __init__(self, reads_length=False):
        self.reads_length = reads_length

    def data(self):
        if self.reads_length:
            assert self.progress.total_steps
        return pickle.dumps(self)


def test_a_worker_and_the_preflight_pickle_the_same_task():
    in_preflight, in_worker = Hashed(), Hashed()
    begin_setup(in_preflight, CPU)
    begin_setup(in_worker, CPU, total_steps=50, total_epochs=3)
    intercept_data(in_worker, lambda data: data())
    assert call_data(in_worker, seed=0) == call_data(in_preflight, seed=0)
    assert pickle.loads(pickle.dumps(in_worker)).progress.total_steps == 50


def test_a_length_that_data_has_read_is_pickled():
    task = Hashed(reads_length=True)
    begin_setup(task, CPU, total_steps=50)
    assert pickle.loads(call_data(task, seed=0)).progress.total_steps == 50


class Storing(Regression):
    def data(self):
        self.data = [1, 2]
        return self.data, None


@pytest.mark.parametrize("wrappers", [1, 2])
def test_an_attribute_named_data_survives(wrappers):
    task = Storing()
    loaded = call_data(task, seed=0)
    intercept_data(task, lambda _: loaded)
    for _ in range(wrappers - 1):
        intercept_data(task, lambda data: data())
    assert call_data(task, seed=0) is loaded
    assert task.data == [1, 2]
