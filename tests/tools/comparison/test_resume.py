"""A comparison folder records the task's code and the number of steps that a time budget was converted to."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.support.reference import Regression

import weft
from weft.job.task_digest import code_of
from weft.report.measurement import MeasuredRun, trial_of
from weft.storage.run_folder import RunFolder

JOB: dict[str, Any] = {"workers": 1, "batch": 24, "seconds": 2, "checks": False}


@pytest.mark.parametrize("task", ["own.task:Mine", "own.task", "own/task.py:"])
def test_a_change_is_noticed_however_a_task_is_named(
    task: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("own").mkdir()
    Path("own/__init__.py").write_text("raise RuntimeError('not to be imported')\n")
    Path("own/task.py").write_text("rate = 1\n")
    before = code_of(task)
    assert code_of(task) == before
    Path("own/task.py").write_text("rate = 2\n")
    assert code_of(task) != before


def pace(monkeypatch: pytest.MonkeyPatch, *step_s: float) -> None:
    """Set the duration of a step: the first value during calibration, and the last in the runs."""
    monkeypatch.setattr("weft.tools.comparison.task_trials.TaskTrials.throughput", lambda *_: JOB["batch"] / step_s[0])

    def timed(folder: RunFolder) -> MeasuredRun:
        trial = trial_of(folder)
        seconds = trial.steps * step_s[-1]
        return msgspec.structs.replace(trial, seconds=seconds, examples_per_s=trial.steps * JOB["batch"] / seconds)

    monkeypatch.setattr("weft.tools.comparison.task_trials.trial_of", timed)


@pytest.mark.multiprocess
def test_a_missed_time_budget_is_kept_and_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pace(monkeypatch, 0.2, 0.1)
    found = weft.compare(Regression(), "allreduce", rounds=1, run_dir=tmp_path, **JOB)
    assert [trial.seconds for trial in found["allreduce"].trials] == pytest.approx([1])
    assert "allreduce trained for 1 s" in found.warnings[-1]


@pytest.mark.multiprocess
def test_resume_keeps_the_steps_and_warns_of_a_missed_budget(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pace(monkeypatch, 0.2)
    weft.compare(Regression(), "allreduce", rounds=1, run_dir=tmp_path, **JOB)
    pace(monkeypatch, 0.1)
    found = weft.compare(Regression(), "allreduce", rounds=2, run_dir=tmp_path, **JOB)
    assert [trial.steps for trial in found["allreduce"].trials] == [10, 10]
    assert "allreduce trained for 1 s" in found.warnings[-1]
