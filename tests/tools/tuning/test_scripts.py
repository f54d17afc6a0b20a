"""`weft tune` on scripts."""

import shlex
from pathlib import Path

import pytest
from tests.support.command_line import weft_command
from tests.support.scripts.toy_script import METRIC, write_script

import weft
from weft.errors import ConfigError
from weft.tools.tuning.definition import RunArguments, StudyRequest

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    write_script(tmp_path)
    monkeypatch.chdir(tmp_path)


def test_the_best_learning_rate_is_found_and_its_command_reproduces_the_result():
    options = ["--space", "lr=0.001,0.1,1e6", "--metric", METRIC, "--study", "study"]
    done = weft_command("tune", "train.py", *options, "--", "--steps", "60")
    assert done.returncode == 0, done.stderr
    assert Path("model.pt").read_text() == "the user's model"
    study = weft.tune(study="study", show=True)
    assert study.best.params == {"lr": 0.1}
    assert [trial.params["lr"] for trial in study.trials if "NaN or infinite" in trial.failure] == [1e6]
    assert len({path.read_bytes() for path in Path("study").glob("*/outputs/model.pt")}) == 3
    again = weft_command(*shlex.split(done.stdout.splitlines()[-1])[1:])
    assert float(again.stdout.split()[-1]) == study.best.metrics["val_error"]


@pytest.mark.unit
@pytest.mark.parametrize(
    ("given", "searched", "expected"),
    [
        ("--epochs 2", "lr=0.1 -b=8 shift=-1e-05", "--epochs 2 --lr 0.1 -b 8 --shift=-1e-05"),
        ("optim.lr={lr} name=run-{lr} seed={seed}", "lr=0.1", "optim.lr=0.1 name=run-0.1 seed=3"),
    ],
)
def test_searched_values_become_arguments(given, searched, expected):
    settings = {"workers": 2, "threads": 1, "seed": 3, "pattern": "localsgd"}
    arguments = RunArguments(
        "a.py", searched.split(), ["outer=diloco"], settings, StudyRequest(arguments=given.split())
    )
    assert (
        arguments.command() == f"weft launch --workers 2 --threads 1 --pattern localsgd -o outer=diloco a.py {expected}"
    )


@pytest.mark.unit
@pytest.mark.parametrize(
    ("job", "said"),
    [
        ({"args": ["--lr=1"]}, "both searched and set"),
        ({"seeds": 2}, "--seed {seed}"),
        ({"halving": True}, "cannot do with a script"),
        ({"batch": 8}, "--batch applies only to tasks"),
        ({"pattern": "ps"}, "cannot run a script"),
        ({"goal": "score"}, "score:max or score:min"),
    ],
)
def test_is_rejected_before_anything_runs(job, said):
    with pytest.raises(ConfigError, match=said):
        weft.tune("train.py", {"lr": [0.1, 0.2]}, **job)


def test_a_script_without_a_metric_is_explained():
    with pytest.raises(ConfigError, match="--metric 'NAME=REGEX'"), pytest.warns(UserWarning, match="once"):
        weft.tune("train.py", {"lr": [0.1, 0.2]})
