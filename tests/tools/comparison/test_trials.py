"""End-to-end comparisons with real processes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.reference import Regression
from torch import Tensor, nn

import weft
from weft.errors import ConfigError, RunFolderError, TaskError
from weft.finished_run.difference import diff_runs
from weft.report.html import render
from weft.storage.run_folder import RunFolder
from weft.tasks.digits import DigitsMLP
from weft.tools.comparison.folder import SAVED, read
from weft.tools.comparison.results import Comparison
from weft.tools.comparison.trials import Watcher
from weft.utils.formatting import format_bytes, format_seconds

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm]

SETTINGS: dict[str, Any] = {"workers": 2, "batch": 24, "steps": 8, "seed": 3}
SYNCHRONOUS = ("allreduce", "sharded", "ps")


@pytest.mark.ci
def test_each_trial_matches_a_standalone_run(tmp_path: Path) -> None:
    """A trial equals ``weft.run`` with the same settings, regardless of the trials before it."""
    found = weft.compare(
        Regression(),
        ",".join(SYNCHRONOUS),
        dtype="float64",
        rounds=2,
        checks=False,
        run_dir=tmp_path / "all",
        **SETTINGS,
    )
    assert [row.entry for row in found] == [*SYNCHRONOUS]
    assert [len(row.trials) for row in found] == [2, 2, 2]
    for row in found:
        alone = tmp_path / row.entry
        weft.run(Regression(), row.pattern, dtype="float64", run_dir=alone, **SETTINGS)
        for trial in row.trials:
            assert diff_runs(alone, Path(trial.run_dir)).relative_to_norm < 1e-9
            report = render(RunFolder.open(trial.run_dir))
            assert f"<dt>training time</dt><dd>{format_seconds(trial.seconds)}<" in report
            assert not trial.peak_memory or f"<dt>step memory</dt><dd>{format_bytes(trial.peak_memory)}<" in report


class Refuses(Regression):
    """A task that freezes a parameter in its loss, which only some patterns support."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        next(model.parameters()).requires_grad_(False)
        return super().loss(model, batch)


def test_an_incompatible_pattern_is_reported_and_the_others_run(tmp_path: Path) -> None:
    found = weft.compare(Refuses(), "pipeline,allreduce,mesh", rounds=1, run_dir=tmp_path / "all", **SETTINGS)
    assert [len(row.trials) for row in found] == [0, 1, 0]
    assert "freezes parameter" in found["pipeline"].failure
    assert "an even number of workers, at least 4" in found["mesh"].failure
    assert found.advice.winner == "allreduce"
    assert read(tmp_path / "all") == found


class Wrong(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        raise ValueError("no such column")


def test_a_task_that_no_pattern_can_train_raises_one_error(tmp_path: Path) -> None:
    with pytest.raises(TaskError, match="no such column"):
        weft.compare(Wrong(), "allreduce,localsgd", run_dir=tmp_path / "all", **SETTINGS)
    assert not (tmp_path / "all").exists()


class Slow(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        time.sleep(0.05)
        return super().loss(model, batch)


PROGRAM = """
import sys, weft
sys.path.insert(0, {root!r})
from tests.tools.comparison.test_trials import Slow
weft.compare(Slow(), "allreduce,localsgd", workers=2, batch=24, steps=40, rounds=1, run_dir={folder!r})
"""


def test_the_same_call_resumes_an_interrupted_comparison(tmp_path: Path) -> None:
    """Finished trials are kept unchanged, and the interrupted trial is run again."""
    folder = tmp_path / "all"
    program = PROGRAM.format(root=os.getcwd(), folder=str(folder))
    with subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.DEVNULL) as process:
        until = time.monotonic() + 120
        while not (folder / "localsgd-1" / "events.jsonl").exists():
            assert process.poll() is None
            assert time.monotonic() < until
            time.sleep(0.05)
        process.send_signal(signal.SIGINT)
        process.wait(60)
    stopped = read(folder)
    assert stopped is not None
    assert [len(row.trials) for row in stopped] == [1, 0]
    again = weft.compare(Slow(), "allreduce,localsgd", workers=2, batch=24, steps=40, rounds=1, run_dir=folder)
    assert again["allreduce"].trials == stopped["allreduce"].trials
    assert len(again["localsgd"].trials) == 1
    with pytest.raises(
        RunFolderError, match="holds a comparison with different settings: 'workers' was 2, but is now 3"
    ):
        weft.compare(Slow(), "allreduce", workers=3, batch=24, steps=40, run_dir=folder)


def test_resume_is_rejected_if_the_task_code_changed(tmp_path: Path) -> None:
    """Results of the old code must not be mixed with results of the new code."""
    file = tmp_path / "task.py"
    file.write_text("from tests.support.reference import Regression\n\n\nclass Mine(Regression):\n    pass\n")
    how: dict[str, Any] = {"rounds": 1, "checks": False, "run_dir": tmp_path / "all", **SETTINGS}
    weft.compare(str(file), "allreduce", **how)
    file.write_text(file.read_text() + "    rate = 2\n")
    with pytest.raises(RunFolderError, match="whose code has changed"):
        weft.compare(str(file), "allreduce,localsgd", **how)


def test_finished_trials_are_not_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No rounds are added either, although the reused trials took no time."""
    monkeypatch.setattr("weft.tools.comparison.trials.ROUNDS_S", 0.5)
    job: dict[str, Any] = {"checks": False, "run_dir": tmp_path / "all", **SETTINGS}
    found = weft.compare(Slow(), "allreduce", **job | {"steps": 20})
    assert [len(row.trials) for row in found] == [1]
    assert weft.compare(Slow(), "allreduce", **job | {"steps": 20}) == found


@pytest.mark.smoke
def test_the_command_prints_the_comparison_as_json(tmp_path: Path) -> None:
    command = ["compare", "diabetes", "-p", "allreduce,localsgd:every=5", "--steps", "20"]
    more = ["--rounds", "1", "--no-checks", "--target", "r2=0.99", "--json", "--run-dir", str(tmp_path / "all")]
    done = weft_command(*command, *more)
    assert done.returncode == 0, done.stderr
    told = json.loads(done.stdout.splitlines()[-1])
    assert [row["entry"] for row in told["rows"]] == ["allreduce", "localsgd:every=5"]
    assert all(row["figures"]["seconds_to_goal"]["middle"] is None for row in told["rows"])
    assert "Best values:" in told["advice"]["text"]
    assert isinstance(read(tmp_path / "all"), Comparison)
    assert (tmp_path / "all" / SAVED).stat().st_size < 100_000
    assert not torch.cuda.is_initialized()


@pytest.mark.parametrize("target", [None, "loss=1"])
def test_a_comparison_with_no_runnable_pattern_is_rejected(target: str | None, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"mesh cannot run: .* Use --workers 4"):
        weft.compare(Regression(), "mesh", target=target, run_dir=tmp_path / "all", **SETTINGS)
    assert not (tmp_path / "all").exists()


def test_a_failure_common_to_all_patterns_is_reported_once(tmp_path: Path) -> None:
    class Tires(DigitsMLP):
        def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> torch.optim.lr_scheduler.LRScheduler:
            return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1e30 if step > 5 else 1.0)

    told: list[str] = []

    class Hears(Watcher):
        def on_failure(self, entry: str, why: str) -> None:
            told.append(why)

    with pytest.raises(weft.MemberFailed):
        weft.compare(
            Tires(), "allreduce,localsgd:every=2", workers=1, steps=20, watcher=Hears(), run_dir=tmp_path / "all"
        )
    assert "The loss is" in told[0]
    assert told[1:] == ["it failed in the same way"]


def test_an_uninformative_comparison_gives_warnings(tmp_path: Path) -> None:
    found = weft.compare(
        Regression(), "allreduce:compress=topk:0.1", target="loss=100", checks=False, run_dir=tmp_path, **SETTINGS
    )
    said = " ".join(found.warnings)
    assert "allreduce:compress=topk:0.1: no tensor of this model is large enough" in said
    assert "Set a harder --target" in said


def test_a_pattern_that_is_far_behind_is_stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Current(Watcher):
        entry = ""

        def on_begin(self, entry: str, number: int, of: int) -> None:
            self.entry = entry

    watcher = Current()
    monkeypatch.setattr("weft.tools.comparison.trials.is_far_behind", lambda trial, *_: watcher.entry == "ps")
    settings = SETTINGS | {"steps": 60, "rounds": 2, "checks": False, "max_slowdown": 3, "target": "loss=1e-9"}
    settings |= {"run_dir": tmp_path, "watcher": watcher}
    found = weft.compare(Slow(), "allreduce,ps,localsgd", **settings)
    assert [[trial.stopped for trial in row.trials] for row in found] == [[False, False], [True], [False, False]]
    assert found["ps"].trials[0].steps < 60 == found["localsgd"].trials[0].steps
    assert [text for text in found.warnings if "top" in text] == [
        "Stopped early, after 3x the training time of the fastest pattern: ps. Their figures cover only part of the budget."
    ]
    assert "Parameter server (stopped early)" in (tmp_path / "comparison.html").read_text()
    assert read(tmp_path) == found
    assert weft.compare(Slow(), "allreduce,ps,localsgd", **settings) == found, "the stopped run was repeated"


@pytest.mark.parametrize("pattern", ["ps", "federated", "gossip", "pipeline"])
def test_a_budget_in_seconds_ends_the_calibration_of_a_long_run(tmp_path: Path, pattern: str) -> None:
    class Endless(DigitsMLP):
        defaults = weft.Defaults(batch=32, steps=1_000_000)

    found = weft.compare(Endless(), pattern, seconds=1, rounds=1, checks=False, baseline=False, run_dir=tmp_path)
    assert 0 < found[pattern].trials[0].steps < 100_000


def test_warnings_name_their_patterns_also_after_a_resume(tmp_path):
    patterns = "allreduce,localsgd:outer=diloco:every=2"
    settings = SETTINGS | {"rounds": 1, "checks": False, "baseline": False, "run_dir": tmp_path}
    for _ in range(2):
        found = weft.compare("digits-mlp", patterns, **settings)
        (warning,) = [text for text in found.warnings if "momentum" in text]
        assert warning.startswith("localsgd:outer=diloco:every=2: ")
