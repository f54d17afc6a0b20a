"""End-to-end studies with real processes. Results are reproducible, and no kill, signal or full disk loses a trial."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import optuna
import pytest
import torch
from tests.support.machines import disks
from tests.support.patterns.joining import events_of
from tests.support.reference import Regression, distance
from tests.support.services.browser import CHROMIUM, browser
from typer.testing import CliRunner

import weft
from weft.cli import app
from weft.clusters.interrupts import Interrupts
from weft.driver import make_config
from weft.driver.request import open_cluster
from weft.errors import ConfigError, LostState, RunFolderError
from weft.finished_run.difference import final_parameters
from weft.report.exporters import SilentObserver
from weft.tasks.digits import DigitsMLP
from weft.tools.tuning.results import PAGE, Study, Trial
from weft.tools.tuning.runner import train
from weft.tools.tuning.storage import JOURNAL, Storage
from weft.tools.tuning.watcher import SearchWatcher

pytestmark = pytest.mark.warm

SPACE = {"lr": (1e-3, 0.3, "log"), "momentum": (0, 0.9)}
SHORT: dict[str, Any] = {"steps": 20, "dtype": "float64", "parallel": 1}


def command(*words: Any) -> str:
    done = CliRunner().invoke(app, [str(word) for word in words], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.stdout


def assert_as_undisturbed(study: Study, trial: Trial, run_dir: Path) -> None:
    told = command(*shlex.split(study.command(trial))[1:], "--run-dir", run_dir, "--json")
    assert json.loads(told.splitlines()[-1])["accuracy"] == trial.metrics["accuracy"]
    assert distance(final_parameters(study.run_dir(trial)), final_parameters(run_dir)) == 0


@pytest.mark.full
@pytest.mark.parametrize(
    ("pattern", "options", "cluster"),
    [
        pytest.param("localsgd", {"every": 7, "start": 3}, "inprocess", marks=pytest.mark.smoke),
        ("localsgd", {"every": 5}, "inprocess"),
        ("allreduce", {"compress": "topk:0.5"}, "inprocess"),
        ("gossip", {"every": 5}, "inprocess"),
        ("federated", {"clients": 4, "local_steps": 2}, "inprocess"),
        ("ps", {}, "inprocess"),
        pytest.param("sharded", {}, "local", marks=pytest.mark.multiprocess),
        pytest.param("tensor", {}, "local", marks=pytest.mark.multiprocess),
        pytest.param("pipeline", {"schedule": "1f1b", "microbatches": 2}, "local", marks=pytest.mark.multiprocess),
    ],
)
def test_pausing_is_bit_exact(tmp_path: Path, pattern: str, options: dict[str, Any], cluster: str) -> None:
    settings = {"steps": 60, "dtype": "float64", "partition": "shuffle"}
    config = make_config(Regression("adamw"), pattern, cluster, {}, options, 24, 2, **settings)
    with open_cluster(config) as session:
        whole = train(config, tmp_path / "whole", SilentObserver(), Interrupts(), session)
        parts = [
            train(config, tmp_path / "paused", SilentObserver(), Interrupts(pause_at=at), session)
            for at in (0.2, 0.4, None)
        ]
    assert [part.finished for part in parts] == [False, False, True]
    assert 0 < parts[0].result.step < parts[1].result.step < parts[2].result.step == whole.result.step
    assert distance(final_parameters(tmp_path / "paused"), final_parameters(tmp_path / "whole")) == 0
    assert parts[2].curve == whole.curve


@pytest.fixture(scope="module")
def study(tmp_path_factory: pytest.TempPathFactory) -> Study:
    return weft.tune(
        "digits-mlp", SPACE, trials=8, seeds=2, study=tmp_path_factory.mktemp("a study"), **SHORT | {"parallel": 2}
    )


@pytest.mark.multiprocess
def test_the_printed_command_reproduces_the_best_trial(study: Study, tmp_path: Path) -> None:
    assert sorted(trial.steps for trial in study.searched) == [4] * 4 + [8] * 2 + [20] * 2
    assert study.best is not None
    assert [event.values["step"] for event in events_of(study.run_dir(study.best), "resumed")] == [4, 8]
    (repeat,) = study.repeats(study.best)
    assert repeat.metrics["loss"] != study.best.metrics["loss"]
    assert_as_undisturbed(study, study.best, tmp_path / "best")
    assert_as_undisturbed(study, repeat, tmp_path / "repeat")
    shown = command("tune", "--study", study.folder, "--show")
    assert shown.splitlines()[-1] == study.command(study.best)
    assert "of 2 seeds" in shown
    assert weft.resume(shutil.copytree(study.run_dir(study.ranking[-1]), tmp_path / "pruned")).steps == 20


@pytest.mark.multiprocess
def test_a_mismatched_or_damaged_study_is_rejected_and_unchanged(study: Study, tmp_path: Path) -> None:
    journal = (study.folder / JOURNAL).read_bytes()
    for asked, cause in [
        ({"task": "digits"}, "has task 'digits-mlp', but 'digits' was requested"),
        ({"space": {"lr": "1..2"}}, "but 'lr=1..2' was requested"),
        ({"steps": 30}, "has steps 20, but 30 was requested"),
        ({"halving": False}, "has halving True"),
    ]:
        with pytest.raises(ConfigError, match=cause):
            weft.tune(study=study.folder, **asked)
    assert (study.folder / JOURNAL).read_bytes() == journal
    for content, cause in [
        (journal.replace(b'"format":1', b'"format":2'), "another version of Weft"),
        (journal[:900] + b"\0" * 50 + journal[950:], "is damaged"),
        (b"my notes", "is damaged"),
    ]:
        (tmp_path / JOURNAL).write_bytes(content)
        with pytest.raises(RunFolderError, match=cause):
            weft.tune("digits-mlp", SPACE, study=tmp_path)
        assert (tmp_path / JOURNAL).read_bytes() == content


@pytest.mark.multiprocess
def test_a_moved_study_with_a_truncated_journal_can_be_extended(study: Study, tmp_path: Path) -> None:
    moved = shutil.copytree(study.folder, tmp_path / "moved")
    with (moved / JOURNAL).open("ab") as file:
        file.write(b'{"op_code":8,"wor')
    more = weft.tune(study=moved, trials=9, parallel=1)
    assert more.trials[:10] == study.trials
    assert more.searched[8].state == "finished"
    assert Storage(moved).trials() == more.trials


@pytest.mark.multiprocess
@pytest.mark.skipif(CHROMIUM is None, reason="no Chromium here")
def test_the_page_in_chromium(study: Study, tmp_path: Path) -> None:
    with browser(tmp_path / "profile") as chromium:
        chromium.open(study.folder / PAGE, 390, dark=True)
        assert (chromium.requests, chromium.complaints) == ([(study.folder / PAGE).as_uri()], [])
        assert chromium.value("document.documentElement.scrollWidth") <= 390
        assert chromium.value("document.querySelectorAll('path.trial').length") == 8
        assert chromium.value("document.querySelectorAll('rect.importance').length") == 2


#: The first process to reach step 30 stalls there and records its PID.
STALLS = """
import contextlib, os, time, torch
from weft.tasks.digits import DigitsMLP

def rate(step):
    time.sleep(0.02)  # leaves time for a snapshot
    if step == 30:
        with contextlib.suppress(FileExistsError):
            os.symlink(str(os.getpid()), os.path.join(os.path.dirname(__file__), "stalled"))
            time.sleep(200)
    return 1 / (1 + step / 10)

class Stalls(DigitsMLP):
    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
"""


@pytest.mark.multiprocess
@pytest.mark.parametrize(("victim", "database"), [("launcher", False), ("launcher", True), ("worker", False)])
def test_two_launchers_and_a_kill_finish_each_trial_once(tmp_path: Path, victim: str, database: bool) -> None:
    (tmp_path / "stalls.py").write_text(STALLS)
    where = f"sqlite:///{tmp_path}/studies.db#first" if database else str(tmp_path / "study")
    words = "-m weft tune stalls.py:Stalls --space lr=0.01..0.2 --trials 3 --steps 40 --dtype float64 --no-halving --parallel 1"
    with subprocess.Popen([sys.executable, *words.split(), "--study", where], cwd=tmp_path) as first:

        class Kills(SearchWatcher):
            def on_end(self, trial: Trial) -> None:
                if trial.number == 1:
                    os.kill(
                        first.pid if victim == "launcher" else int(os.readlink(tmp_path / "stalled")), signal.SIGKILL
                    )

        try:
            until = time.monotonic() + 120
            while not ((tmp_path / "stalled").is_symlink() and any(tmp_path.glob("**/checkpoints/step-*"))):
                assert time.monotonic() < until
                assert first.poll() is None
                time.sleep(0.05)
            found = weft.tune(study=where, parallel=1, watcher=Kills())
            assert first.wait(60) == (-signal.SIGKILL if victim == "launcher" else 0)
        finally:
            first.kill()
    assert [(trial.state, trial.killed) for trial in found.trials] == [
        ("finished", 1),
        ("finished", 0),
        ("finished", 0),
    ]
    assert [len(events_of(found.run_dir(trial), "finished")) for trial in found.trials] == [1, 1, 1]
    (resumed,) = events_of(found.run_dir(found.trials[0]), "resumed")
    assert 0 < resumed.values["step"] <= 30
    assert_as_undisturbed(found, found.trials[0], tmp_path / "again")
    if database:
        recorded = optuna.load_study(study_name="first", storage=where.partition("#")[0]).trials
        assert [each.value for each in recorded] == [trial.metrics["accuracy"] for trial in found.trials]


@pytest.mark.multiprocess
@pytest.mark.parametrize("signals", [1, 2])
def test_a_study_resumes_after_ctrl_c(tmp_path: Path, signals: int) -> None:
    class Stops(SearchWatcher):
        left = signals

        def on_turn(self, trials: Sequence[Trial], total: int, running: Mapping[int, float], warned: Any) -> None:
            while 1 in running and self.left:
                self.left -= 1
                signal.raise_signal(signal.SIGINT)

    with pytest.raises(weft.Interrupted, match="Resume with: weft tune --study"):
        weft.tune(
            DigitsMLP(hidden=8), SPACE, trials=2, halving=False, study=tmp_path / "study", watcher=Stops(), **SHORT
        )
    found = weft.tune(study=tmp_path / "study", parallel=1)
    assert_as_undisturbed(found, found.trials[1], tmp_path / "again")


@pytest.mark.multiprocess
def test_a_full_disk_fails_no_trial(tmp_path: Path) -> None:
    with disks.small(tmp_path / "disk", "4m") as disk:
        (disk / "other").write_bytes(bytes(3_700_000))
        with pytest.raises(RunFolderError, match="Resume with"):
            weft.tune("digits-mlp", SPACE, trials=4, study=disk / "study", **SHORT)
        (disk / "other").unlink()
        states = sorted(trial.state for trial in weft.tune(study=disk / "study", parallel=1).trials)
    assert states == ["finished", "pruned", "pruned", "pruned"]


@pytest.mark.multiprocess
def test_a_search_in_which_all_fail_stops_early(tmp_path: Path) -> None:
    @dataclass
    class Breaks(DigitsMLP):
        def schedule(self, optimizer: Any, total_steps: int) -> Any:
            return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (3 - step))

    with pytest.raises(weft.MemberFailed, match="6 of the 6 failed trials have the same cause: ZeroDivisionError"):
        weft.tune(Breaks, SPACE, trials=50, study=tmp_path, **SHORT)


@pytest.mark.multiprocess
def test_no_more_trials_begin_while_a_slow_one_decides_whether_all_fail(tmp_path: Path) -> None:
    first, gate = tmp_path / "first", tmp_path / "gate"

    @dataclass
    class Breaks(DigitsMLP):
        def schedule(self, optimizer: Any, total_steps: int) -> Any:
            def rate(step: int) -> float:
                until = time.monotonic() + 120
                with contextlib.suppress(FileExistsError):
                    if step == 3:
                        first.mkdir()
                        while not gate.exists() and time.monotonic() < until:
                            time.sleep(0.05)
                return 1 / (3 - step)

            return torch.optim.lr_scheduler.LambdaLR(optimizer, rate)

    class Opens(SearchWatcher):
        def on_turn(self, trials: Sequence[Trial], total: int, running: Mapping[int, float], warned: Any) -> None:
            if sum(trial.state == "failed" for trial in trials) >= 6:
                gate.touch()

    with pytest.raises(weft.MemberFailed, match=r"(?s)7 of the 7 failed trials.*resume with: weft tune --study"):
        weft.tune(Breaks, SPACE, trials=50, study=tmp_path / "study", watcher=Opens(), **SHORT | {"parallel": 2})


@pytest.mark.multiprocess
def test_a_page_that_cannot_be_written_hides_no_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_room(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("weft.tools.tuning.page.write_atomically", no_room)
    with pytest.warns(UserWarning, match="--show to write the page again"):
        assert weft.tune("digits-mlp", SPACE, trials=1, study=tmp_path, **SHORT).best is not None


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("asked", "cause"),
    [
        ({"space": {"lr": "0..1"}}, "lr=0.0 is invalid"),
        ({"space": {"pattern": "allreduce,localsgd", "every": "5,often"}}, "every='often'"),
        ({"space": SPACE, "task_options": {"lr": 1}}, "lr is both searched and set"),
        ({"space": SPACE, "goal": "acuracy"}, "accuracy"),
    ],
)
def test_an_invalid_study_leaves_no_folder(tmp_path: Path, asked: dict[str, Any], cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        weft.tune("digits-mlp", study=tmp_path / "study", **asked)
    assert not (tmp_path / "study").exists()


@pytest.mark.multiprocess
def test_loss_and_bytes_are_those_of_a_comparison(tmp_path: Path) -> None:
    space, settings = {"pattern": ["allreduce", "localsgd"], "every": [5, 20]}, {"steps": 400, "dtype": "float64"}
    found = weft.tune("digits-mlp", space, goal="loss,bytes", study=tmp_path / "study", **settings)
    entries = "allreduce,localsgd:every=5,localsgd:every=20"
    compared = weft.compare("digits-mlp", entries, rounds=1, checks=False, run_dir=tmp_path / "all", **settings)
    assert [trial.state for trial in found.trials] == ["finished"] * 3
    assert found.trials[2] in found.front
    for trial, row in zip(found.trials, compared, strict=True):
        (there,) = (each for each in row.trials[0].evaluations if each.step == trial.steps)
        assert trial.metrics["loss"] == pytest.approx(there.metrics["loss"], rel=1e-9)
        assert trial.metrics["bytes"] == pytest.approx(there.bytes / 2, abs=1)


@pytest.mark.multiprocess
def test_a_pruned_trial_resumes_when_the_better_one_fails(tmp_path: Path) -> None:
    @dataclass
    class BreaksLate(DigitsMLP):
        def schedule(self, optimizer: Any, total_steps: int) -> Any:
            return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (step < 15 or self.lr < 0.01))

    found = weft.tune(BreaksLate, {"lr": [1e-6, 0.1]}, goal="loss", halving=True, study=tmp_path, **SHORT)
    assert [(trial.state, trial.steps) for trial in found.trials] == [("finished", 20), ("failed", 8)]
    assert not Storage(tmp_path).unreported_trials()


FORGETFUL = """
import os, torch, weft

class Forgetful(weft.Task):
    def __init__(self, lr: float = 0.1):
        self.lr = lr

    def model(self):
        return torch.nn.Linear(1, 1)

    def data(self):
        pairs = [(x, 2 * x) for x in torch.linspace(-1, 1, 16)[:, None]]
        return pairs, pairs

    def loss(self, model, batch):
        return float(os.environ.get("FACTOR", 1)) * torch.nn.functional.mse_loss(model(batch[0]), batch[1])

    def after_update(self, model):
        if self.progress.step == 2:
            os.environ["FACTOR"] = "2"  # no checkpoint holds it

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=self.lr)
"""


@pytest.mark.multiprocess
def test_a_trial_that_loses_state_stops_the_study_until_it_accepts_that(tmp_path: Path) -> None:
    (task := tmp_path / "task.py").write_text(FORGETFUL)
    with pytest.raises(LostState, match=r"Trial \d: .*loss") as caught:
        weft.tune(str(task), {"lr": [0.01, 0.02]}, halving=True, batch=16, study=tmp_path / "study", **SHORT)
    remedy = shlex.split(str(caught.value).rpartition(": ")[2])
    assert remedy == ["weft", "tune", "--study", str(tmp_path / "study"), "--accept-lost-state"]
    command(*remedy[1:])
    study = weft.tune(study=tmp_path / "study", show=True)
    assert study.best is not None
    assert study.best.steps == 20
    assert not any(trial.failure for trial in study.trials)
