"""Tracebacks of a task's errors show the frames that matter to its author."""

from __future__ import annotations

from weft.utils.tracebacks import PACKAGE, for_user

OWN = f'  File "{PACKAGE}/engine/training.py", line 9, in gradients\n    loss = task.loss(model, batch)\n           ^^^^^^^\n'
SHIPPED = f'  File "{PACKAGE}/tasks/digits.py", line 9, in loss\n    return f(x)\n'
TASK = '  File "/home/me/weft/mine.py", line 3, in loss\n    return x @ y\n           ~~^~~\n'
TORCH = '  File "/venv/lib/python3.11/site-packages/torch/nn/functional.py", line 7, in linear\n'
HEAD, ERROR = "Traceback (most recent call last):\n", "RuntimeError: shapes differ\n  File this is no frame"


def test_weft_frames_are_removed_from_a_task_traceback() -> None:
    assert for_user(HEAD + OWN + TASK + TORCH + ERROR) == HEAD + TASK + TORCH + ERROR
    assert for_user(HEAD + OWN + SHIPPED + ERROR) == HEAD + SHIPPED + ERROR


def test_chained_errors_are_all_shown() -> None:
    between = "\nDuring handling of the above exception, another exception occurred:\n\n"
    chained = HEAD + OWN + TASK + "KeyError: 1\n" + between + HEAD + TASK + OWN + ERROR
    assert for_user(chained) == HEAD + TASK + "KeyError: 1\n" + between + HEAD + TASK + ERROR


def test_traceback_without_task_frames_is_kept_except_for_weft_errors() -> None:
    assert for_user(HEAD + OWN + TORCH + ERROR) == HEAD + OWN + TORCH + ERROR
    assert for_user(HEAD + OWN + "weft.errors.CheckpointError: no room\n") == ""
    assert for_user("") == ""
