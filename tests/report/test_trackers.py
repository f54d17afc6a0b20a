"""The trackers' files match events.jsonl, and a failing tracker cannot harm a run."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import psutil
import pytest
from tests.support.reports.recorded_runs import event, finished_run_events, make_folder, make_plan, usage
from tests.support.services.tracker_stores import Curves, local_only, read_mlflow, read_tensorboard, read_wandb
from typer.testing import CliRunner

import weft
from weft.cli import app
from weft.config import Config, TaskRef
from weft.driver.resume_request import tracking
from weft.events import Event
from weft.report.exporters import SilentObserver, exported
from weft.report.history import History
from weft.report.trackers import trackers_of, upload, upload_process
from weft.report.trackers.scalars import ScalarRow
from weft.scripts.request import ScriptRequest
from weft.scripts.script_version import script_version
from weft.scripts.spec import ScriptSpec
from weft.storage.run_folder import PLAN, RunFolder
from weft.testing import raise_error
from weft.tools.comparison.folder import SAVED
from weft.tools.tuning.storage import LOCKS
from weft.utils.redaction import Redaction

ALL = "wandb,mlflow,tensorboard"
SECRET = "hf_not-to-be-seen"


@pytest.fixture(autouse=True)
def local_stores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith(("WANDB_", "MLFLOW_"))]:
        monkeypatch.delenv(name)
    for name, value in local_only(tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(upload_process, "FINISH_S", 250.0)  # the machine may be busy


def curves_in_events(run_dir: Path) -> Curves:
    found: Curves = defaultdict(list)
    for line in (run_dir / "events.jsonl").read_text().splitlines():
        kind, member, step, values = (json.loads(line)[key] for key in ("kind", "member", "step", "values"))
        if kind == "ticks":
            found["train/loss"] += enumerate(values["loss"], values["first"])
            found[f"bytes_sent/worker-{member}"].append((step, values["bytes_sent"]))
            found[f"time/compute/worker-{member}"].append((step, values["compute_s"]))
        elif kind == "usage":
            found[f"usage/rss_bytes/worker-{member}"].append((step, values["rss_bytes"]))
        elif kind == "eval":
            for name, value in values.items():
                found[f"eval/{name}"].append((step, value))
    return found


@pytest.mark.multiprocess
def test_a_resumed_run_is_one_run_with_equal_metrics_in_all_trackers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_dir = tmp_path / "run"
    job: dict[str, Any] = {"workers": 2, "steps": 30, "eval_every": 5, "save_every": 10, "task_options": {"lr": "0.02"}}
    with monkeypatch.context() as first_shell:
        first_shell.setenv("MLFLOW_EXPERIMENT_NAME", "mine")
        first_shell.setenv("WANDB_PROJECT", "mine")
        faults = [raise_error(rank=1, step=17)]
        with pytest.raises(weft.MemberFailed):
            weft.run("digits-mlp", cluster="inprocess", track=ALL, run_dir=run_dir, faults=faults, **job)
    mlflow, wandb = read_mlflow(tmp_path / "mlruns"), read_wandb(tmp_path)
    assert (mlflow.status, wandb.status) == ("FAILED", 1)
    assert "worker 1 failed after step" in mlflow.report

    result = weft.resume(run_dir, keep=5)
    mlflow, wandb, board = read_mlflow(tmp_path / "mlruns"), read_wandb(tmp_path), read_tensorboard(run_dir)
    assert (mlflow.status, wandb.status) == ("FINISHED", 0)
    assert mlflow.curves == wandb.curves
    assert set(board.curves) == set(mlflow.curves)
    truth = curves_in_events(run_dir)
    losses = dict(truth.pop("train/loss"))
    assert list(losses) == list(range(1, 31))
    assert dict(mlflow.curves["train/loss"]) == losses
    assert dict(board.curves["train/loss"]) == pytest.approx(losses, rel=1e-6)
    assert truth["eval/accuracy"][-1] == (30, result.metrics["accuracy"])
    assert dict(board.curves["eval/accuracy"]) == pytest.approx(dict(truth["eval/accuracy"]), rel=1e-6)
    for name, points in truth.items():
        assert mlflow.curves[name] == points, name
        assert board.curves[name][-1] == pytest.approx(points[-1], rel=1e-6), name
    for store in (mlflow, wandb):
        assert (len(store.ids), store.project) == (1, "mine")
        assert "Completed all 30 steps" in store.report
    assert [store.settings["task_options.lr"] for store in (mlflow, wandb, board)] == ["0.02", 0.02, "0.02"]
    assert (mlflow.settings["keep"], mlflow.tags["resumed.keep"], wandb.settings["keep"]) == ("3", "5", 5)
    # A built-in task is not in a git repository of the user.
    assert not [tag for tag in mlflow.tags if tag.startswith(("mlflow.source.git", "weft.group"))]
    assert wandb.tags == {"name": "run", "group": "", "commit": ""}


TASK = f"""
import torch, weft

class Line(weft.Task):
    def __init__(self, lr: float = 0.01, hf_token: str = "{SECRET}"):
        self.lr = lr

    def model(self):
        return torch.nn.Linear(4, 1)

    def data(self):
        pairs = [(x, x[:1]) for x in torch.randn(320, 4)]
        return pairs[:256], pairs[256:]

    def loss(self, model, batch):
        return torch.nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=self.lr)
"""


def commit_file(path: Path, source: str) -> str:
    """Create a repository that holds one file, and return its commit."""
    path.parent.mkdir()
    path.write_text(source)
    git = ["git", "-c", "user.name=u", "-c", "user.email=u@example.invalid"]
    for command in ("init -b my-branch", "add .", "commit --no-gpg-sign -m first", "rev-parse HEAD"):
        output = subprocess.check_output([*git, *command.split()], cwd=path.parent, text=True, timeout=60)
    return output.strip()


@pytest.mark.multiprocess
def test_trackers_get_provenance_and_follow_an_extended_run(tmp_path: Path) -> None:
    file = tmp_path / "project" / "tracked_line.py"
    commit = commit_file(file, TASK)
    run_dir = tmp_path / "study" / "trial-0003"
    run_dir.with_name(LOCKS).mkdir(parents=True)
    parent = weft.run(str(file), steps=1, run_dir=tmp_path / "parent")
    weft.run(str(file), steps=3, track=ALL, run_dir=run_dir, init_from=parent.run_dir)
    weft.resume(run_dir, steps=5, task_options={"lr": 0.002})

    mlflow, wandb, board = read_mlflow(tmp_path / "mlruns"), read_wandb(tmp_path), read_tensorboard(run_dir)
    assert (mlflow.status, wandb.status, len(wandb.ids)) == ("FINISHED", 0, 1)
    git_tags = {tag: value for tag, value in mlflow.tags.items() if tag.startswith("mlflow.source.git")}
    assert git_tags == {"mlflow.source.git.commit": commit, "mlflow.source.git.branch": "my-branch"}
    assert (mlflow.tags["mlflow.runName"], mlflow.tags["weft.group"]) == ("study/trial-0003", "study")
    assert wandb.tags == {"name": "study/trial-0003", "group": "study", "commit": commit}
    for store in (mlflow, wandb, board):
        assert store.curves["train/lr"] == list(enumerate(map(pytest.approx, [0.01] * 3 + [0.002] * 2), 1))
        assert (store.settings["code.git_commit"], store.settings["optimizer.name"]) == (commit, "SGD")
        assert store.settings["code.source_hash"]
        assert store.settings["parent"].startswith(str(parent.run_dir))
        assert store.settings["task_options.hf_token"] == "***"
        assert SECRET not in store.report
    for name, before, after in [("task_options.lr", 0.01, 0.002), ("optimizer.lr", 0.01, 0.002), ("steps", 3, 5)]:
        assert (mlflow.settings[name], mlflow.tags[f"resumed.{name}"]) == (str(before), str(after))
        assert (wandb.settings[name], board.settings[name]) == (after, str(after))


@pytest.mark.multiprocess
@pytest.mark.parametrize("launcher", ["", "-m weft launch --workers 1"])
def test_a_script_records_its_provenance(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, launcher: str) -> None:
    file = tmp_path / "project" / "train.py"
    commit = commit_file(file, "import torch, weft\nweft.attach().prepare(torch.nn.Linear(2, 1))")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("WEFT_RUN_DIR", "run")
    subprocess.run([sys.executable, *launcher.split(), "project/train.py", "--token", SECRET], check=True, timeout=200)
    record = RunFolder.open("run").origin().record
    assert (record.code.file, record.code.git_commit, record.code.git_dirty) == (str(file), commit, False)
    assert record.task_options["token"] == "***"
    assert SECRET not in str(record)

    as_module = ScriptSpec(command=["project.train"], is_module=True, request=ScriptRequest(), workers=1)
    assert script_version(as_module) == record.code
    file.write_text("pass")
    assert script_version(as_module).source_hash != record.code.source_hash


def own_loop() -> list[Event]:
    """The events of a script that is stopped after three steps."""
    return [
        event("plan", 0.0, text=""),
        event("started", 0.1, 0, pid=1),
        usage(0.1, 0, 1),
        *(event("log", k, 0, k, **{"loss": k / 4, "val/top@1": k / 8, "loss/aux": k}) for k in (1, 2, 3)),
        event("log", 3.0, 0, 3, once=7),
        event("ticks", 3.0, 0, 3, first=1, last=3, examples=180, compute_s=2.0, bytes_sent=0),
        event("warning", 3.1, text=f"{SECRET} was not accepted"),
        event("stopped", 3.2, 0, 3, reason="asked to"),
    ]


@pytest.mark.multiprocess
def test_what_a_script_logs_is_shown_and_its_secrets_are_not(tmp_path: Path) -> None:
    task = TaskRef(name="train.py", options={"hf_token": SECRET})
    folder = make_folder(tmp_path / "run", own_loop(), workers=1, task=task, track=ALL)
    plan = msgspec.structs.replace(make_plan(1, 0), epochs=None)
    folder.write(PLAN, plan)
    (tmp_path / SAVED).touch()  # the run is part of a comparison
    with folder.locked(), exported(folder.config(), folder, SilentObserver()) as observers:
        observers.on_plan(plan)
        for each in own_loop():
            observers.on_event(each)
    mlflow, wandb, board = read_mlflow(tmp_path / "mlruns"), read_wandb(tmp_path), read_tensorboard(folder.path)
    assert (mlflow.status, wandb.status) == ("KILLED", 255)
    assert mlflow.tags["weft.group"] == wandb.tags["group"] == tmp_path.name
    for store in (mlflow, wandb, board):
        assert store.curves["loss"] == [(1, 0.25), (2, 0.5), (3, 0.75)]
        assert store.curves["val/top_1" if store is mlflow else "val/top@1"][-1] == (3, 0.375)
        assert store.curves["loss_aux" if store is mlflow else "loss/aux"][-1] == (3, 3)
    holders = {file.name for file in tmp_path.rglob("*") if file.is_file() and SECRET.encode() in file.read_bytes()}
    assert holders == {"secret-options.json", "events.jsonl"}
    assert "The run was stopped at step 3.<" in mlflow.report
    assert [f"logged{k}" in mlflow.report for k in range(4)] == [True, True, True, False]
    assert "0 steps" not in mlflow.report


def test_the_report_drops_logged_values_rolled_back_by_a_resume() -> None:
    history = History([*own_loop(), event("resumed", 5.0, path="", step=1), event("log", 6.0, 0, 2, loss=9.0)])
    assert (history.logged["loss"].steps, history.logged["loss"].values) == ([1, 2], [0.25, 9.0])


class Harms(weft.Observer):
    """Signals the uploading process that its own run has started."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.warnings: list[str] = []

    def on_event(self, event: Event) -> None:
        if event.kind == "warning" and "--track" in event.values["text"]:
            self.warnings.append(event.values["text"])
        if event.kind == "finished":
            children = [each for each in psutil.Process().children() if each.status() != psutil.STATUS_ZOMBIE]
            (child,) = (each for each in children if upload_process.MODULE in each.cmdline())
            child.send_signal(self.number)


@pytest.mark.multiprocess
@pytest.mark.parametrize(("number", "cause"), [(signal.SIGSTOP, "had not finished"), (signal.SIGKILL, "status -9")])
def test_a_tracker_that_hangs_or_dies_is_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, cause: str
) -> None:
    if number == signal.SIGSTOP:
        monkeypatch.setattr(upload_process, "FINISH_S", 0.1)
    harms = Harms(number)
    result = weft.run(
        "digits-mlp", cluster="inprocess", steps=5, track="mlflow", run_dir=tmp_path / "run", observer=harms
    )
    assert result.steps == 5
    (warning,) = harms.warnings
    assert cause in warning


@pytest.mark.multiprocess
def test_the_warning_has_the_command_that_sends_what_was_missed(tmp_path: Path) -> None:
    (tmp_path / "mlruns").write_text("a file is in the way")
    with pytest.warns(UserWarning, match="--track mlflow failed: .*mlruns") as caught:
        result = weft.run("digits-mlp", cluster="inprocess", steps=5, track=["mlflow"], run_dir=tmp_path / "a run")
    (tmp_path / "mlruns").unlink()
    (command,) = (text.split("`")[-2] for each in caught if "--track" in (text := str(each.message)))
    subprocess.run([sys.executable, *shlex.split(command)[1:]], check=True, timeout=200)
    found = read_mlflow(tmp_path / "mlruns")
    assert (found.status, found.curves["eval/loss"]) == ("FINISHED", [(5, result.loss)])


def test_an_outage_loses_and_repeats_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = make_folder(tmp_path / "run", finished_run_events())
    with folder.events.open("ab") as file:
        file.write(b'{"kind": "half a li')
    steps: list[int] = []
    down, statuses = iter([False, True, True]), iter(["", "", "", "finished"])

    def log(rows: Sequence[ScalarRow]) -> None:
        if next(down, False):
            raise ConnectionError("no answer")
        steps.extend(row.step for row in rows if "train/loss" in row.values)

    monkeypatch.setattr(upload, "BATCH_EVENTS", 7)
    monkeypatch.setattr(upload, "open_run", lambda *_: Mock(identity={"id": "1"}, log=log))
    told: list[str] = []
    upload.TrackerUpload("mlflow", folder, lambda kind, _: told.append(kind)).follow(lambda _: next(statuses))
    assert steps == list(range(1, 41))
    assert told == ["tracker", "warning"]


@pytest.mark.parametrize(
    ("verb", "track", "said"),
    [
        ("run", "wandb,mlfow", "Did you mean 'mlflow'?"),
        ("run", "wandb", "pip install wandb"),
        ("explain", "wandb", "pip install wandb"),
    ],
)
def test_an_unknown_or_missing_tracker_is_rejected_up_front(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, verb: str, track: str, said: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "wandb", None)
    result = CliRunner().invoke(app, [verb, "digits-mlp", "--cluster", "inprocess", "--track", track])
    assert result.exit_code != 0
    assert said in f"{result.output}{result.exception}"
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("before", "given", "after"),
    [
        ({"track": "wandb", "tensorboard": True}, {}, ["wandb", "tensorboard"]),
        ({"track": "wandb,tensorboard"}, {"tensorboard": False}, ["wandb"]),
        ({"track": "wandb"}, {"tensorboard": True}, ["wandb", "tensorboard"]),
        ({"tensorboard": True}, {"track": "mlflow"}, ["mlflow"]),
        ({"track": "wandb", "tensorboard": True}, {"track": "none"}, []),
    ],
)
def test_a_resume_changes_the_trackers(before: dict[str, Any], given: dict[str, Any], after: list[str]) -> None:
    config = Config(task=TaskRef(name="made"), pattern="allreduce", **before)
    assert trackers_of(msgspec.structs.replace(config, **tracking(config, given))) == after


@pytest.mark.parametrize(
    "settings",
    [
        *({name: SECRET} for name in ("token", "HF_TOKEN", "apiKey", "db_password", "aws_secret_access_key")),
        {"store": {"credentials": {"user": SECRET}}},
        {"data": f"postgresql://me:{SECRET}@db.example/x"},
        {"data": f"https://files.example/x?v=1&sig={SECRET}"},
        {"args": ["--lr", "0.1", "--hub-token", SECRET]},
        {"args": [f"--api-key={SECRET}"]},
        {"args": f"--fast --token {SECRET} --lr 0.1"},
    ],
)
def test_secrets_are_hidden(settings: dict[str, Any]) -> None:
    assert SECRET not in str(Redaction(settings).settings)


def test_non_secret_settings_are_not_redacted() -> None:
    settings = {"tokenizer": "gpt2", "max_tokens": 5, "key_dim": 8, "author": "me", "stop_early": "loss:patience=3"}
    assert Redaction(settings).settings == settings
