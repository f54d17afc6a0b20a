"""The optional members of ``Task`` leave alone a task that uses their names for something else."""

import copy
from dataclasses import dataclass

import pytest
import torch
from tests.support.recipes import Recipe
from torch import nn

import weft
from weft.task_support import members as task_members
from weft.task_support.members import HOOKS, find_hook
from weft.task_support.progress import set_progress


class Mixin:
    progress = "of the mixin"

    def log(self, text):
        return text

    def after_update(self, model):
        pass


class Mixed(Recipe, Mixin):
    pass


class OtherSignatures(Recipe):
    train_sampler = "weighted"

    def after_update(self, model, step):
        pass

    def state_dict(self):
        return {}


class CallsItself(Recipe):
    def loss(self, model, batch):
        self.helper(model)

    def helper(self, model):
        self.after_update(model)

    def after_update(self, model):
        pass


class AsModule(Recipe, nn.Module):
    pass


class Extended(Mixed):
    def after_update(self, model):
        super().after_update(model)

    def train_without_weft(self, model):
        self.after_update(model)


@pytest.mark.parametrize(
    ("task", "hooks"),
    [
        (Recipe, []),
        (OtherSignatures, []),
        (CallsItself, []),
        (AsModule, []),
        (Mixed, ["after_update"]),
        (Extended, ["after_update"]),
    ],
)
def test_hooks_are_found_by_name_and_signature(task, hooks):
    assert [name for name in HOOKS if find_hook(task(), name)] == hooks


def test_members_of_a_mixin_take_precedence():
    assert Mixed().progress == "of the mixin"
    assert Mixed().log("text") == "text"


def test_dataclass_fields_get_no_default():
    @dataclass(frozen=True)
    class Options(Recipe):
        progress: bool
        log: str

    with pytest.raises(TypeError, match="2 required"):
        Options()
    task = Options(True, "file")
    set_progress(task, step=3)
    assert (task.progress, task.log) == (True, "file")


def test_attribute_that_is_created_on_first_use():
    class Counting(Recipe):
        def count(self):
            self.progress = getattr(self, "progress", 0) + 1
            return self.progress

    assert Counting().count() == 1


def test_a_test_for_an_optional_attribute_finds_only_the_progress():
    class Older(Recipe):
        pass

    task = Older()
    assert task.log  # although the name is also a literal of this function
    assert not task_members.tested_names(Older)
    assert getattr(task, "log", False) is False
    assert not hasattr(task, "train_sampler")
    assert getattr(task, "progress", None) is task.progress
    assert task_members.tested_names(Older) == {"log", "train_sampler", "progress"}


def test_copies_of_the_progress_stay_current():
    task = Recipe()
    kept = copy.deepcopy(task.progress)
    set_progress(task, step=3)
    assert (kept.step, kept.epoch, kept.total_steps) == (3, 0, 1)


def test_gather_outside_a_run():
    rows = torch.ones(2)
    assert weft.gather(rows) is rows
    with pytest.raises(weft.TaskError, match="no rows"):
        weft.gather(rows.sum())
