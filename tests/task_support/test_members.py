"""A method with the name of a hook is that hook, and a task's own attributes take precedence over Weft's."""

import copy
from dataclasses import dataclass

import pytest
import torch
from tests.support.preflight import facts_of
from tests.support.recipes import Recipe
from torch import nn

import weft
from weft.task_support.members import defined_hooks
from weft.task_support.progress import set_progress


class Mixin:
    progress = "of the mixin"

    def log(self, text):
        return text

    def after_update(self, model):
        pass


class Mixed(Recipe, Mixin):
    pass


class WithOptions(Recipe):
    train_sampler = "weighted"

    def __init__(self):
        self.after_update = print

    def example_length(self, example, unit="tokens"):
        return 1


class AsModule(Recipe, nn.Module):
    pass


class Extended(Mixed):
    def after_update(self, model):
        super().after_update(model)


@pytest.mark.parametrize(
    ("task", "hooks"),
    [
        (Recipe, []),
        (WithOptions, ["example_length"]),
        (AsModule, []),
        (Mixed, ["after_update"]),
        (Extended, ["after_update"]),
    ],
)
def test_hooks_are_found_by_name(task, hooks):
    assert defined_hooks(task()) == hooks


@pytest.mark.parametrize(
    ("name", "method", "message"),
    [
        ("after_update", lambda self, model, step: None, r"Mine.after_update cannot be called with \(model\)"),
        ("train_sampler", lambda self: None, r"write def train_sampler\(self, dataset\)"),
        ("example_length", lambda self: 1, r"write def example_length\(self, example\)"),
        ("state_dict", lambda self, prefix: {}, r"write def state_dict\(self\)"),
        ("state_dict", lambda self: {}, r"add def load_state_dict\(self, state\)"),
        ("load_state_dict", lambda self, state: None, r"add def state_dict\(self\)"),
    ],
)
def test_an_unsuitable_method_is_rejected(name, method, message):
    with pytest.raises(weft.TaskError, match=message) as caught:
        facts_of(type("Mine", (Recipe,), {name: method})())
    assert "Rename" in caught.value.message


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


def test_dataclass_fields_keep_their_defaults():
    @dataclass
    class Options(Recipe):
        progress: bool = False
        log: str = "file"

    assert (Options().progress, Options().log) == (False, "file")


def test_assigned_attributes_take_precedence():
    task = AsModule()
    task.progress = 3
    task.log = layer = nn.Identity()
    assert task.progress == 3
    assert task.log is layer


@pytest.mark.parametrize("name", ["progress", "log", "train_sampler", "example_length", "after_update"])
def test_members_are_inherited(name):
    assert hasattr(Recipe(), name)
    assert getattr(Recipe, name) is getattr(weft.Task, name)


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
