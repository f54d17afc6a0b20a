"""A task instance with unpicklable objects is rejected, and the error names them as the program does."""

from __future__ import annotations

import os
import sqlite3
import threading
from pathlib import Path
from typing import Any

import pytest
from tests.support.reference import Regression

from weft.errors import TaskError
from weft.job.task_pickling import pickled


def test_error_names_unpicklable_attributes_and_a_remedy(tmp_path: Path) -> None:
    task: Any = Regression()
    task.rows = {"base": sqlite3.connect(":memory:"), "name": "rows"}
    with open(os.devnull, "rb") as file:
        task.log = [file]
        with pytest.raises(TaskError, match="Regression cannot be sent to the workers") as caught:
            pickled(task)
    task.rows["base"].close()
    said = str(caught.value)
    assert "Regression.rows['base'] (sqlite3.Connection) and Regression.log[0] (io.BufferedReader)" in said
    assert "Create such objects in the task's data()" in said


def test_error_names_unpicklable_closure_variables() -> None:
    lock = threading.Lock()

    class Locking(Regression):
        def data(self) -> Any:
            with lock:
                return super().data()

    with pytest.raises(TaskError, match=r"because lock \(thread\.lock\) cannot be pickled\."):
        pickled(Locking())
    assert pickled(Regression())
