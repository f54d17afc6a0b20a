"""``Task.device`` gives way to a task's own attribute or option."""

import copy
from dataclasses import dataclass

import pytest
import torch
from tests.support.preflight import prepare
from tests.support.reference import Regression

import weft
from weft.engine.model.task_device import assign_device


class InInit(Regression):
    def __init__(self, device="phone"):
        self.device = device


class InClass(Regression):
    device = "phone"


@dataclass(frozen=True)
class Required(Regression):
    device: str
    width: int


@dataclass(frozen=True)
class Frozen(Regression):
    pass


@pytest.mark.parametrize("task", [InInit(), InClass(), Required("phone", 1)], ids=lambda task: type(task).__name__)
def test_a_task_keeps_its_own_device(task):
    assign_device(task, torch.device("meta"))
    assert task.device == "phone"


def test_the_device_is_the_cpu_until_it_is_assigned():
    task = Frozen()
    assert task.device == torch.device("cpu")
    assign_device(task, torch.device("meta"))
    assert copy.copy(task).device == torch.device("meta")


def test_a_wrong_picture_is_rejected_before_training():
    class Wrong(Regression):
        def picture(self, model):
            return torch.zeros(5)

    with pytest.raises(weft.TaskError, match=r"Wrong\.picture returned a tensor of shape \(5,\)"):
        prepare(Wrong(), weft.AllReduce(), 1)
