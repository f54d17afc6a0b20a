"""Runs in a bucket whose objects are changed by hand, or whose launcher is interrupted."""

import json
import os
import signal
import sys
import time
from argparse import Namespace
from pathlib import Path

import pytest
from tests.support.reference import Regression
from tests.support.services.bucket_runs import assert_trained, fail, lose_disk, train
from tests.support.tiers import allow_warnings

import weft
from weft.errors import BucketError, Interrupted, RunFolderError

pytestmark = [
    pytest.mark.full,
    pytest.mark.timeout(120),
    pytest.mark.usefixtures("strict_warnings"),
    allow_warnings("Waiting for the last checkpoint"),
]


def delete(s3, prefix):
    for key in s3.objects(prefix):
        s3.client.delete_object(Bucket=s3.bucket, Key=key)


def on_requests(s3, method, text, *actions):
    """Call one action for each of the first matching requests."""
    remaining = list(actions)
    s3.fault = lambda each: remaining.pop(0)() if remaining and each.method == method and text in each.path else None


def terminate():
    time.sleep(0.5)  # until the launcher waits for this request
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(0.2)


def test_a_preemption_notice_does_not_cancel_the_last_upload(s3):
    on_requests(s3, "PUT", "step-00000012", terminate)
    train(s3.url, save_every=0)
    assert_trained(s3.url)


def test_a_signal_stops_a_download(s3):
    fail(s3.url, step=6)
    lose_disk(s3)
    on_requests(s3, "GET", "manifest.json", terminate)
    with pytest.raises(Interrupted, match="before training started"):
        train(s3.url)


@allow_warnings("Cannot access s3")
def test_a_slow_upload_after_a_failure_has_no_time_limit(s3, monkeypatch):
    monkeypatch.setattr("weft.driver.supervision.background_saver.DISK_WAITS", 0.1)
    monkeypatch.setattr("weft.driver.supervision.copier.RETRY_S", 0)
    on_requests(s3, "PUT", "manifest.json", lambda: 403, lambda: 403, lambda: time.sleep(1))
    train(s3.url, save_every=0)
    assert_trained(s3.url)


@allow_warnings("Cannot access s3")
def test_a_failed_last_upload_names_the_folder_with_the_checkpoint(s3, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("weft.driver.supervision.background_saver.DISK_WAITS", 0)
    s3.fault = lambda request: 403 if ".safetensors" in request.path else None
    with pytest.raises(BucketError, match=r"weft resume .*runs/"):
        train(None, checkpoint_copy=s3.url)


@allow_warnings("Cannot access s3")
def test_a_key_that_stays_expired_is_named_and_loses_nothing(s3, renew_key, monkeypatch):
    monkeypatch.setattr("weft.driver.supervision.background_saver.DISK_WAITS", 0)
    monkeypatch.setattr("weft.storage.bucket.RETRY_S", -1)
    on_requests(s3, "PUT", ".safetensors", lambda: setattr(s3, "valid_key", "none"))
    with pytest.raises(BucketError, match=r"credentials have probably expired.* has not reached"):
        train(s3.url, save_every=0)
    renew_key()
    on_requests(s3, "PUT", ".safetensors", renew_key)
    assert train(s3.url, save_every=0).resumed_at == 12
    assert_trained(s3.url)


def test_a_url_may_have_the_characters_of_globs(s3):
    url = f"{s3.url}/run[1] #2?"
    fail(url)
    lose_disk(s3)
    assert train(url).resumed_at == 8
    assert_trained(url)


def test_objects_that_are_lost_during_the_run_are_uploaded_again(s3):
    on_requests(s3, "PUT", "manifest.json", lambda: delete(s3, "config.json") or s3.put("origin.json", b"{"))
    train(s3.url, save_every=0)
    assert json.loads(s3.get("origin.json"))["id"]
    assert_trained(s3.url)


@pytest.mark.parametrize(
    "keys", [["origin.json", "checkpoints/step-00000099/manifest.json"], ["logs/mine.log"], ["config.json"]]
)
def test_a_new_run_does_not_adopt_other_objects(s3, keys):
    for key in keys:
        s3.put(key, b"{}")
    with pytest.raises(RunFolderError, match="would overwrite"):
        train(s3.url)
    assert s3.objects() == sorted(keys)


@pytest.mark.parametrize("deleted", ["run", "copy"])
@allow_warnings("had already finished")
def test_a_deleted_prefix_does_not_get_a_result_without_a_model(s3, deleted):
    train(f"{s3.url}/run", checkpoint_copy=f"{s3.url}/copy", save_every=0)
    delete(s3, deleted)
    assert_trained(train(f"{s3.url}/run", checkpoint_copy=f"{s3.url}/copy", save_every=0).run_dir)
    assert not s3.objects(f"{deleted}/result.json")


def test_the_remedy_for_a_damaged_origin_works(s3):
    fail(s3.url, step=6)
    s3.put("origin.json", b"{")
    with pytest.raises(RunFolderError, match="Remove it"):
        weft.resume(s3.url, task=Regression())
    delete(s3, "origin.json")
    assert weft.resume(s3.url, task=Regression()).resumed_at == 4


def test_a_start_that_saved_nothing_leaves_the_url_free(s3, monkeypatch):
    monkeypatch.setattr("weft.driver.supervision.background_saver.DISK_WAITS", 0)
    s3.fault = lambda request: 403 if request.method == "PUT" and ".claims" not in request.path else None
    fail(s3.url, step=1, batch=48)
    s3.fault = lambda _: None
    assert train(s3.url, save_every=0).steps == 12


@allow_warnings("had already finished")
def test_a_task_in_a_notebook_is_recognized_by_its_attributes(s3, monkeypatch):
    def run(**changes):
        task = Regression()
        vars(task).update({"widths": [8], "args": Namespace(lr=1), "file": Path("a"), "other": object()} | changes)
        return train(s3.url, task, save_every=0)

    monkeypatch.setattr(sys, "argv", ["ipykernel_launcher.py", "-f", "kernel-1.json"])
    seconds = run().seconds
    for change in ({"widths": [9]}, {"args": Namespace(lr=2)}, {"file": Path("b")}):
        with pytest.raises(RunFolderError, match="task attributes"):
            run(**change)
    sys.argv[-1] = "kernel-2.json"
    assert run().seconds == seconds
