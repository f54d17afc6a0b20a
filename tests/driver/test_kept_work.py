"""Finished models, unsent checkpoints and the checkpoints that --keep promises survive whole runs."""

import os
from concurrent.futures import wait
from pathlib import Path

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.reference import Regression, distance, train_reference
from tests.support.scripts.script_workers import on_workers
from tests.support.services.bucket_runs import fail, manifests, train
from tests.support.services.s3 import Request
from tests.support.tiers import allow_warnings

import weft
from weft.errors import BucketError, CheckpointError, MemberFailed, WeftError
from weft.finished_run.difference import final_parameters
from weft.resilience import checkpoint, publishing
from weft.storage.run_folder import RunFolder
from weft.testing import raise_error
from weft.utils.background import in_background

pytestmark = [
    pytest.mark.full,
    pytest.mark.timeout(300),
    pytest.mark.usefixtures("strict_warnings"),
    allow_warnings("Waiting for the last checkpoint"),
]


def steps_in(run):
    paths = checkpoint.list_checkpoints(RunFolder.open(str(run)).stored_checkpoints)
    assert not any(map(checkpoint.verify, paths))
    return [checkpoint.step_of(path) for path in paths]


def weights(run, step):
    return checkpoint.load(Path(run, f"checkpoints/step-{step:08d}")).parts["worker-0"]["model"]


@pytest.mark.parametrize("scheme", [pytest.param("", marks=pytest.mark.ci), "file://"])
def test_an_extension_keeps_the_finished_model_until_it_is_pruned(tmp_path, monkeypatch, scheme):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    run = f"{scheme}{tmp_path}/run"
    copy = f"{scheme}{tmp_path}/copy"
    first = train(run, steps=8, keep=2, checkpoint_copy=copy)
    second = weft.resume(run, task=Regression(), steps=20)
    assert steps_in(run) == steps_in(copy) == [8, 16, 20]
    assert "deletions" in second.verified["checked"]
    assert not second.verified["repaired"]
    assert distance(first.model().state_dict(), train_reference(Regression(), steps=8, batch=24, run_seed=3)) < 1e-9
    assert distance(second.model().state_dict(), final_parameters(run)) == 0
    assert not list(tmp_path.glob("cache/**/step-*"))

    listed = weft_command("ckpt", "list", copy).stdout.splitlines()
    assert ["kept until pruned" in line for line in listed] == [True, False, False]
    weft_command("ckpt", "prune", run, check=True)
    assert steps_in(run) == [20]
    with pytest.raises(CheckpointError, match="no longer has this result's last checkpoint"):
        first.model()


def test_an_earlier_result_keeps_its_best_model(tmp_path):
    first = train(tmp_path, steps=6, keep=1, keep_best="loss:max", eval_every=2)
    assert first.best_step == 2
    best = weights(tmp_path, 2)
    second = weft.resume(tmp_path, task=Regression(), steps=12, keep_best="loss:min")
    assert second.best_step > 6
    assert distance(first.model(best=True).state_dict(), best) == 0
    assert distance(second.model(best=True).state_dict(), weights(tmp_path, second.best_step)) == 0


@pytest.mark.ci
def test_a_run_notices_a_policy_that_deletes_too_much(tmp_path, monkeypatch):
    monkeypatch.setattr(publishing, "outdated", lambda newest, *_: checkpoint.list_checkpoints(newest.parent)[-2::-1])
    with pytest.warns(UserWarning, match="Kept .*step-00000004 instead of deleting it"):
        result = train(tmp_path, keep=2)
    assert "only 1 of 2" in result.verified["repaired"]["deletions"]
    assert steps_in(tmp_path) == [8, 12]


@allow_warnings("Skipped a checkpoint")
def test_checkpoints_that_a_resume_has_skipped_do_not_push_out_intact_ones(tmp_path):
    fail(tmp_path, steps=20, step=14)
    for step in (8, 12):  # bit rot, which changes neither the size nor the time
        file = tmp_path / f"checkpoints/step-{step:08d}/worker-0.safetensors"
        file.write_bytes(file.read_bytes()[:-1] + b"x")
        os.utime(file, (0, 0))
    with pytest.raises(MemberFailed):
        weft.resume(tmp_path, task=Regression(), save_every=7, faults=[raise_error(rank=1, step=16)])
    paths = checkpoint.list_checkpoints(tmp_path / "checkpoints")
    assert [checkpoint.step_of(path) for path in paths if not checkpoint.verify(path)] == [4, 7, 14]


def refuse_checkpoints(request: Request):
    return 403 if request.method == "PUT" and "/step-" in request.path else None


@pytest.fixture
def unsent(s3, tmp_path, monkeypatch):
    """A run whose checkpoints after step 4 exist only on machine "a". Returns a function that resumes on a machine."""
    monkeypatch.setattr("weft.driver.supervision.background_saver.DISK_WAITS", 0)
    uploads = []

    def start_upload(work):
        uploads.append(in_background(work))
        return uploads[-1]

    monkeypatch.setattr("weft.driver.supervision.copier.in_background", start_upload)

    def resume(machine, **settings):
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / machine))
        return weft.resume(s3.url, task=Regression(), **settings)

    train(s3.url, steps=4)
    s3.fault = refuse_checkpoints
    with pytest.raises(BucketError, match="has not reached"):
        resume("a", steps=12)
    assert not wait(uploads, timeout=60).not_done  # the last attempt outlives the run, and must be refused too
    s3.fault = lambda _: None
    return resume


@pytest.mark.ci
@allow_warnings("Cannot access s3")
def test_unsent_checkpoints_are_uploaded_after_a_rejected_command_elsewhere(s3, unsent, tmp_path):
    (local,) = tmp_path.glob("a/weft/runs/*/*")
    trained = weights(local, 12)
    for machine in "ba":
        with pytest.raises(WeftError, match="missing"):
            unsent(machine, keep_best="missing")
    assert steps_in(s3.url) == [4, 8, 12]
    result = unsent("b")
    assert result.resumed_at == 12
    assert distance(result.model().state_dict(), trained) == 0


@allow_warnings("Cannot access s3")
def test_unsent_checkpoints_are_set_aside_if_the_run_has_continued_elsewhere(s3, unsent, tmp_path, caplog):
    unsent("b", steps=6)
    assert unsent("a", steps=7).resumed_at == 6
    (aside,) = tmp_path.glob("a/**/*.kept-*")
    assert str(aside) in caplog.text
    assert steps_in(aside) == [8, 12]
    assert weft.resume(aside, task=Regression()).resumed_at == 12


def test_a_slow_bucket_gets_what_keep_promises_and_keeps_users_objects(s3, monkeypatch):
    def only_at_the_end(_, copier):
        return copier.is_due and copier.log.totals.step == copier.log.totals.total_steps

    monkeypatch.setattr("weft.driver.supervision.bucket_copy.BucketCopy.wants_update", only_at_the_end)
    train(s3.url)
    assert steps_in(s3.url) == [4, 8, 12]
    mine = manifests(s3)[0].replace("manifest.json", "model.safetensors")
    s3.put(mine, b"mine")
    weft.resume(s3.url, task=Regression(), steps=24)
    assert steps_in(s3.url) == [12, 16, 20, 24]
    assert s3.objects("checkpoints/step-00000004") == [mine]


@pytest.mark.multiprocess
def test_a_script_that_continues_keeps_its_finished_model(tmp_path):
    def script():
        run = weft.attach()
        model = torch.nn.Linear(1, 1)
        loader = torch.utils.data.DataLoader(torch.ones(2, 1), batch_size=2)
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
        run.load()
        for _ in range(4):
            for x in loader:
                model(x).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
            run.save()

    on_workers(script, tmp_path)
    (tmp_path / "run/result.json").write_text("{}")  # as `weft launch` does at the end
    on_workers(script, tmp_path)
    assert steps_in(tmp_path / "run") == [4, 6, 7, 8]
