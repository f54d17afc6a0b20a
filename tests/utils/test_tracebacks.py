"""Tracebacks of a task's errors show the frames that matter to its author."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import pytest
import torch
from rich.console import Console
from tests.support.reference import Regression
from torch import Tensor, nn

import weft
from weft.errors import TaskError
from weft.report.terminal import render_error
from weft.utils.tracebacks import PACKAGE, for_user

OWN = f'  File "{PACKAGE}/engine/training.py", line 9, in gradients\n    loss = task.loss(model, batch)\n           ^^^^^^^\n'
SHIPPED = f'  File "{PACKAGE}/tasks/digits.py", line 9, in loss\n    return f(x)\n'
TASK = '  File "/home/me/weft/mine.py", line 3, in loss\n    return x @ y\n           ~~^~~\n'
TORCH = '  File "/venv/lib/python3.11/site-packages/torch/nn/functional.py", line 7, in linear\n'
CONTEXTLIB = '  File "/usr/lib/python3.11/contextlib.py", line 81, in inner\n'
HEAD, ERROR = "Traceback (most recent call last):\n", "RuntimeError: shapes differ\n  File this is no frame"


def test_weft_frames_are_removed_from_a_task_traceback() -> None:
    assert for_user(HEAD + OWN + TASK + TORCH + ERROR) == HEAD + TASK + TORCH + ERROR
    assert for_user(HEAD + OWN + SHIPPED + ERROR) == HEAD + SHIPPED + ERROR


def test_chained_errors_are_all_shown() -> None:
    between = "\nDuring handling of the above exception, another exception occurred:\n\n"
    chained = HEAD + OWN + TASK + "KeyError: 1\n" + between + HEAD + TASK + OWN + ERROR
    assert for_user(chained) == HEAD + TASK + "KeyError: 1\n" + between + HEAD + TASK + ERROR


def test_traceback_without_task_frames_keeps_the_library_and_names_the_place_in_weft() -> None:
    place = "\nWeft was at weft/engine/training.py:9. --verbose shows the full traceback.\n"
    assert for_user(HEAD + OWN + CONTEXTLIB + OWN + TORCH + ERROR) == HEAD + TORCH + ERROR + place
    assert for_user(HEAD + OWN + ERROR) == ERROR + place
    assert for_user("") == ""


@pytest.mark.parametrize("kind", ["weft.errors.Mismatch", "weft.patterns.pipeline.OutOfOrder"])
def test_a_weft_error_adds_only_its_cause_in_the_task(kind: str) -> None:
    error = HEAD + OWN + TASK + TORCH + OWN + f"{kind}: no\n"
    between = "\nThe above exception was the direct cause of the following exception:\n\n"
    assert for_user(error) == ""
    assert for_user(HEAD + OWN + TORCH + "KeyError: 1\n" + between + error) == ""
    assert for_user(HEAD + OWN + TASK + "KeyError: 1\n" + between + error) == HEAD + TASK + "KeyError: 1\n"


class Unlisted(TaskError):
    """A class that the launcher does not know."""


class Failing(Regression):
    def __init__(self, how: str) -> None:
        super().__init__()
        self.how = how

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if self.how == "preflight":
            raise Unlisted("Only this.")
        if self.progress.step == 2:
            if self.how == "own":
                model[0].bias = nn.Parameter(torch.zeros(16))
            if self.how == "library":
                model(torch.ones(2, 5))
            if self.how == "mismatch" and torch.distributed.get_rank():
                model[0].bias.requires_grad_(False)
        return super().loss(model, batch)

    def blocks(self, model: nn.Module) -> list[nn.Module]:
        return [model[0], model[2]]


@pytest.mark.full
@pytest.mark.multiprocess
@pytest.mark.filterwarnings("ignore:.*reported the error first")
@pytest.mark.parametrize(
    ("how", "words", "has_traceback"),
    [
        ("preflight", "error: Only this.", False),
        ("own", "replaces parameter", False),
        ("mismatch", "Mismatch", False),
        ("library", "torch/nn/modules/linear.py", True),
    ],
)
def test_a_split_run_prints_no_frames_of_weft(how: str, words: str, has_traceback: bool, tmp_path: Path) -> None:
    with pytest.raises(weft.WeftError) as caught:
        weft.run(Failing(how), "sharded", workers=2, steps=4, restarts=0, run_dir=tmp_path)
    console = Console(file=io.StringIO())
    console.print(render_error(caught.value), soft_wrap=True)
    shown = console.file.getvalue()
    assert words in shown
    assert ("Traceback" in shown) == has_traceback
    assert str(PACKAGE) not in shown
