"""What `weft.compare` and `weft.tune` display, and what they log to trackers."""

import html
import os
import re
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.support.command_line import weft_command
from tests.support.patterns.joining import events_of
from tests.support.reference import Regression
from tests.support.scripts.toy_script import METRIC, write_script
from tests.support.services.tracker_stores import local_only, read_mlflow, read_tensorboard

import weft
from weft.tools.comparison.folder import read

pytestmark = pytest.mark.multiprocess
FOLDER = "<img src=x>[red]"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_script(tmp_path)
    for name in [name for name in os.environ if name.startswith(("WANDB_", "MLFLOW_"))]:
        monkeypatch.delenv(name)
    for name, value in local_only(tmp_path).items():
        monkeypatch.setenv(name, value)


def compare(**more):
    return weft.compare(
        Regression(), "allreduce,localsgd", steps=20, rounds=1, checks=False, baseline=False, run_dir=FOLDER, **more
    )


def tune(**more):
    return weft.tune("digits-mlp", {"lr": [0.1, 0.2]}, steps=4, parallel=1, study=FOLDER, **more)


@pytest.mark.parametrize(
    ("call", "status", "line", "column"),
    [
        (compare, "Local SGD (2 of 2)", "Local SGD: loss", "per sec"),
        (tune, "1 of 2 ended", "Searching lr", "train loss"),
    ],
)
def test_progress_and_table(call, status, line, column, capsys, monkeypatch):
    display = Mock()
    with monkeypatch.context() as notebook:
        notebook.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: SimpleNamespace(kernel=1)))
        notebook.setitem(sys.modules, "IPython.display", SimpleNamespace(display=display))
        result = call()
    *updates, last = (each.args[0]["text/plain"] for each in display.return_value.update.call_args_list)
    assert status in "".join(updates)
    assert not last
    printed = capsys.readouterr().out
    assert line in printed
    assert column not in printed
    assert column in repr(result)
    assert FOLDER in repr(result)
    assert html.unescape(re.sub("<.*?>", "", result._repr_html_())).strip() == repr(result)

    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    call(quiet=True)
    assert capsys.readouterr() == ("", "")
    call()
    out, err = capsys.readouterr()
    assert not out
    assert line in err
    assert column in err


def test_a_paused_trial_continues_its_tracker_run():
    options = "--space lr=0.1,0.2 --trials 1 --steps 10 --halving --track mlflow --study search"
    weft_command("tune", "digits-mlp", *options.split(), check=True)
    assert events_of(Path("search/trial-0000"), "resumed")
    run = read_mlflow(Path("mlruns"))
    assert run.tags["mlflow.runName"] == "search/trial-0000"
    assert [step for step, _ in run.curves["train/loss"]] == list(range(1, 11))
    assert run.status == "FINISHED"


def test_a_study_remembers_its_trackers():
    study = weft.tune("train.py", {"lr": (0.01, 0.1)}, metric=METRIC, trials=1, study="search", track="tensorboard")
    assert float(read_tensorboard(study.run_dir(study.best)).settings["task_options.lr"]) == study.best.params["lr"]
    weft_command("tune", "--study", "search", check=True)
    assert weft.tune(study="search", show=True).definition.track == "tensorboard"
    journal = Path("search/study.journal")
    journal.write_text(journal.read_text().replace('"track":"tensorboard",', ""))  # as earlier versions wrote it
    assert not weft.tune(study="search", show=True).definition.track


@pytest.mark.parametrize("job", [["digits-mlp"], ["train.py", "--metric", METRIC, "--", "--hf-token", "abcdefgh"]])
def test_a_comparison_logs_each_run_once(job):
    options = "-p allreduce --workers 1 --steps 10 --rounds 1 --run-dir race"
    for trackers in ("tensorboard", "tensorboard,mlflow"):
        done = weft_command("compare", *options.split(), "--track", trackers, *job, check=True)
    run = read_mlflow(Path("mlruns"))
    assert run.tags["mlflow.runName"] == "race/allreduce-1"
    assert run.status == "FINISHED"
    found = read(Path("race"))
    metric = found.goal.metric
    expected = [each.metrics[metric] for each in found["allreduce"].trials[0].evaluations]
    for curves in (run.curves, read_tensorboard(Path("race/allreduce-1")).curves):
        (curve,) = (curve for name, curve in curves.items() if name.endswith(metric))
        assert [value for _, value in curve] == pytest.approx(expected)
    assert "".join(done.stdout.replace("abcdefgh", "***").split()).endswith("".join(repr(found).split())[-200:])


@pytest.mark.parametrize("call", [compare, tune])
def test_a_missing_tracker_is_rejected_before_anything_runs(call, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(weft.ConfigError, match="requires the wandb package"):
        call(track="wandb")
    assert not Path(FOLDER).exists()
