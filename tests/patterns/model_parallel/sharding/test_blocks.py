"""The blocks of a model are detected from its structure, or specified by the task."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from tests.support.reference import Regression
from torch import nn

from weft.engine.model.blocks import find_blocks
from weft.errors import TaskError
from weft.patterns.model_parallel.sharding.blocks import is_gathered_at_once
from weft.tasks.codelm import CodeLM
from weft.tasks.digits import Digits


def test_children_of_lists_and_sequences_are_found() -> None:
    assert list(find_blocks(Regression(), Regression().model())) == ["0", "2"]
    assert list(find_blocks(Digits(), Digits().model())) == ["0", "3", "7"]
    lm = CodeLM(size="tiny", layers=3)
    with torch.device("meta"):
        assert list(find_blocks(lm, lm.model())) == ["blocks.0", "blocks.1", "blocks.2"]


class Resnet(nn.Module):
    """Stages in sequences, and layers beside them that belong to no block."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Linear(3, 4)
        self.stages = nn.ModuleList(nn.Sequential(Part(), Part()) for _ in range(2))
        self.head = nn.Linear(4, 2)


class Part(nn.Module):
    """A block whose inner Sequential must not be split into further blocks."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Sequential(nn.Linear(4, 4), nn.ReLU())


class Flat(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a, self.act, self.b = nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 1)


def test_detection_does_not_recurse_into_a_block() -> None:
    assert list(find_blocks(Regression(), Resnet())) == ["stages.0.0", "stages.0.1", "stages.1.0", "stages.1.1"]


def test_a_model_without_lists_uses_its_children_as_blocks() -> None:
    assert list(find_blocks(Regression(), Flat())) == ["a", "b"]
    assert find_blocks(Regression(), nn.Linear(2, 1)) == {}


class Says(Regression):
    def __init__(self, blocks: Callable[[Any], Any]) -> None:
        super().__init__()
        self.says = blocks

    def blocks(self, model: nn.Module) -> Sequence[nn.Module]:
        return self.says(model)


def test_blocks_specified_by_the_task_keep_their_order() -> None:
    assert list(find_blocks(Says(lambda m: [m.head, m.stem]), Resnet())) == ["head", "stem"]
    assert list(find_blocks(Says(lambda m: m.stages), Resnet())) == ["stages.0", "stages.1"]
    assert find_blocks(Says(lambda m: []), Resnet()) == {}


@pytest.mark.parametrize(
    ("blocks", "says"),
    [
        (lambda m: "stages", "returned str. Return a list of the model's submodules"),
        (lambda m: [nn.Linear(1, 1)], "a Linear that is not part of the model"),
        (lambda m: [m.stages, m.stages[0]], "'stages.0', which is nested in 'stages'"),
        (lambda m: [m.stem, m.stem], "a module twice"),
        (lambda m: [m.stages[0][0].inner[1]], "'stages.0.0.inner.1', which has no parameters"),
    ],
)
def test_invalid_blocks_are_rejected(blocks: Callable[[Any], Any], says: str) -> None:
    with pytest.raises(TaskError, match=says):
        find_blocks(Says(blocks), Resnet())


def test_only_small_models_with_detected_blocks_and_one_dtype_are_gathered_at_once() -> None:
    model = Flat()  # 13 parameters
    assert is_gathered_at_once(Regression(), model, 53)
    assert not is_gathered_at_once(Regression(), model, 52)
    assert not is_gathered_at_once(Says(lambda m: [m.a]), model, 53)
    model.b.bfloat16()
    assert not is_gathered_at_once(Regression(), model, 53)


def test_blocks_that_share_a_parameter_are_refused() -> None:
    model = Resnet()
    model.stages[1][0].inner[0].weight = model.stages[0][0].inner[0].weight
    with pytest.raises(
        TaskError, match=r"stages\.1\.0\.inner\.0\.weight is used by the blocks stages\.0\.0 and stages\.1\.0"
    ):
        find_blocks(Says(lambda m: [part for stage in m.stages for part in stage]), model)


def test_found_blocks_that_share_a_parameter_are_left_out() -> None:
    model = Resnet()
    model.stages[1][0].inner[0].weight = model.stages[0][0].inner[0].weight
    assert list(find_blocks(Regression(), model)) == ["stages.0.1", "stages.1.1"]
    flat = Flat()
    flat.again = flat.a
    flat.c = nn.Linear(2, 3)
    flat.c.bias = flat.b.weight
    assert list(find_blocks(Regression(), flat)) == ["a"]
