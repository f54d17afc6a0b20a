"""What a task raises is shown as its author would look for it."""

from __future__ import annotations

from weft.utils.tracebacks import PACKAGE, for_user

OWN = f'  File "{PACKAGE}/engine/training.py", line 9, in gradients\n    loss = task.loss(model, batch)\n           ^^^^^^^\n'
SHIPPED = f'  File "{PACKAGE}/tasks/digits.py", line 9, in loss\n    return f(x)\n'
TASK = '  File "/home/me/weft/mine.py", line 3, in loss\n    return x @ y\n           ~~^~~\n'
TORCH = '  File "/venv/lib/python3.11/site-packages/torch/nn/functional.py", line 7, in linear\n'
HEAD, ERROR = "Traceback (most recent call last):\n", "RuntimeError: shapes differ\n  File this is no frame"


def test_the_frames_of_a_task_stand_without_ours() -> None:
    assert for_user(HEAD + OWN + TASK + TORCH + ERROR) == HEAD + TASK + TORCH + ERROR
    assert for_user(HEAD + OWN + SHIPPED + ERROR) == HEAD + SHIPPED + ERROR


def test_chained_errors_are_all_told() -> None:
    between = "\nDuring handling of the above exception, another exception occurred:\n\n"
    chained = HEAD + OWN + TASK + "KeyError: 1\n" + between + HEAD + TASK + OWN + ERROR
    assert for_user(chained) == HEAD + TASK + "KeyError: 1\n" + between + HEAD + TASK + ERROR


def test_where_no_task_is_at_fault_all_is_shown_but_for_errors_that_speak_for_themselves() -> None:
    assert for_user(HEAD + OWN + TORCH + ERROR) == HEAD + OWN + TORCH + ERROR
    assert for_user(HEAD + OWN + "weft.errors.CheckpointError: no room\n") == ""
    assert for_user("") == ""
