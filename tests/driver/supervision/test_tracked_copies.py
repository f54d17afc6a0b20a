"""A run that resumes from any kind of copy continues its runs in the trackers."""

import os
import shlex
import shutil
import signal

import pytest
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.ssh_runs import TASK, Run, assert_idle, output_of, wait_until
from tests.support.reference import Regression
from tests.support.services.bucket_runs import fail, launched, lose_disk
from tests.support.services.tracker_stores import local_only, read_mlflow, read_tensorboard, read_wandb
from tests.support.tiers import allow_warnings

import weft

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.timeout(300),
    pytest.mark.usefixtures("strict_warnings"),
    allow_warnings("Waiting for the last checkpoint"),
]
BOOKMARK = "trackers/mlflow/bookmark.json"


@pytest.fixture(autouse=True)
def store(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("MLFLOW_", "WANDB_"))]:
        monkeypatch.delenv(name)
    for name, value in local_only(tmp_path).items():
        monkeypatch.setenv(name, value)
    return tmp_path / "mlruns"


def logged_steps(store):
    """Return the steps of the training loss. The store must hold a single run, which has finished."""
    assert len(list(store.glob("*/*/meta.yaml"))) == 1
    run = read_mlflow(store)
    assert run.status == "FINISHED"
    return [step for step, _ in run.curves["train/loss"]]


@pytest.mark.parametrize("kind", ["folder", "bucket"])
def test_resume_from_checkpoint_copy_continues_mlflow_run(kind, store, tmp_path, request):
    """The run fails before MLflow has started, so the bookmark is written after the last checkpoint."""
    copy = tmp_path / "copy"
    if kind == "bucket":
        s3 = request.getfixturevalue("s3")
        copy = s3.url
    fail(tmp_path / "run", checkpoint_copy=copy, track="mlflow")
    before = [step for step, _ in read_mlflow(store).curves["train/loss"]]
    shutil.rmtree(tmp_path / "run")
    if kind == "bucket":
        lose_disk(s3)

    assert weft.resume(copy, task=Regression()).resumed_at == 8
    assert logged_steps(store) == [*before, 9, 10, 11, 12]


@pytest.mark.hosts
def test_resume_from_host_copy_continues_mlflow_run(store, tmp_path):
    with ssh_hosts(tmp_path, 2) as (a, b):
        shutil.copy(TASK, a.path("task.py"))
        run = Run(a, "--hosts a,b --steps 600 --track mlflow", brake=True)
        run.wait_until(lambda: run.events("copied"))
        _, *resume = shlex.split(run.events("copied")[0]["command"])
        copy = b.path(resume[-1])
        run.wait_until(lambda: list(store.glob("*/*/metrics/train/loss")))
        earlier = set(copy.glob("checkpoints/step-*"))
        run.wait_until(lambda: set(copy.glob("checkpoints/step-*")) - earlier)
        a.destroy()
        run.finish(-signal.SIGKILL)
        assert_idle(b)

        output_of(b.weft(*resume))
    assert set(logged_steps(store)) == set(range(1, 601))


def test_resume_from_folder_copy_continues_wandb_and_tensorboard_runs(tmp_path):
    fail(tmp_path / "run", checkpoint_copy=tmp_path / "copy", track="wandb,tensorboard")
    shutil.rmtree(tmp_path / "run")
    weft.resume(tmp_path / "copy", task=Regression())
    assert len(read_wandb(tmp_path).ids) == 1
    assert [step for step, _ in read_tensorboard(tmp_path / "copy").curves["train/loss"]] == list(range(1, 13))


def test_new_bookmark_is_copied_without_a_new_checkpoint(tmp_path):
    (tmp_path / "brake").touch()
    options = f"--steps 1000 --workers 1 --save-every 0 --track mlflow --checkpoint-copy {tmp_path}/copy"
    with launched(f"run {TASK} -t brake={tmp_path}/brake --run-dir {tmp_path}/run {options}".split()):
        wait_until((tmp_path / "copy" / BOOKMARK).exists)
        assert not list(tmp_path.glob("copy/checkpoints/step-*"))
