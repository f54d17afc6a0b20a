"""Runs that are stored in an S3 bucket."""

import json
import random
import shutil
import sys
import threading
import time
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tests.support.command_line import weft_command
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.ssh_runs import TASK, assert_idle, on_one_host, output_of, wait_until
from tests.support.reference import Regression, distance
from tests.support.services.bucket_runs import assert_trained, fail, launched, lose_disk, manifests, train
from tests.support.services.s3 import PORT, SERVER, environment
from tests.support.strikes import AtSteps, Slow
from tests.support.tiers import allow_warnings
from torch import nn

import weft
from weft.errors import BucketError, ConfigError, Incompatible, MemberFailed, RunFolderError
from weft.finished_run.difference import final_parameters
from weft.storage import bucket
from weft.testing import raise_error

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.timeout(300),
    pytest.mark.warm,
    pytest.mark.usefixtures("strict_warnings"),
    allow_warnings("Waiting for the last checkpoint"),
]


def braked(s3, tmp_path, options):
    (tmp_path / "brake").touch()
    settings = f"--dtype float64 --save-every 3 --deadline 5 --run-dir {s3.url}/run --json"
    return f"run {TASK} -t brake={tmp_path}/brake {settings} {options}".split()


def test_a_run_that_is_killed_during_an_upload_continues_on_an_empty_machine(s3, tmp_path):
    options = "--pattern sharded --workers 2 --steps 100"
    command = braked(s3, tmp_path, options)
    is_uploading = threading.Event()

    def stall_the_second_checkpoint(request):
        if request.method == "PUT" and "slices-1" in request.path and manifests(s3):
            is_uploading.set()
            return "drop"
        return None

    s3.fault = stall_the_second_checkpoint
    with launched(command):
        wait_until(is_uploading.is_set)
    s3.fault = lambda _: None
    lose_disk(s3)
    (tmp_path / "brake").unlink()
    foreign = [
        "run/notes.txt",
        "run/checkpoints/mine/model.safetensors",
        "run2/checkpoints/step-00000001/a.safetensors",
    ]
    for key in foreign:
        s3.put(key, b"mine")
    for key in [*foreign, "run/checkpoints/step-00000005/common.safetensors"]:
        s3.client.create_multipart_upload(Bucket=s3.bucket, Key=key)

    with launched(command) as process:
        result = json.loads(output_of(process).splitlines()[-1])
    assert 0 < result["resumed_at"] < 100
    assert distance(final_parameters(result["run_dir"]), on_one_host(options)) == 0
    folders = {Path(key).parent for key in s3.objects("run/checkpoints/step-")}
    assert folders == {Path(key).parent for key in manifests(s3)}
    assert len(folders) <= 3
    assert {each["Key"] for each in s3.client.list_multipart_uploads(Bucket=s3.bucket)["Uploads"]} == set(foreign)
    assert [s3.get(key) for key in foreign] == [b"mine"] * 3
    assert not [key for key in s3.objects() if b"dummy-" in s3.get(key)]


@pytest.mark.hosts
@pytest.mark.parametrize("pattern", [pytest.param("allreduce", marks=pytest.mark.soak), "sharded"])
def test_a_run_survives_its_first_host(tmp_path, pattern):
    pytest.importorskip("moto")
    with ssh_hosts(tmp_path, 4) as (a, b, c, store), (tmp_path / "uploads").open("w") as log:
        env = environment(store.address, PORT) | {"XDG_CACHE_HOME": str(a.disk / "cache")}
        store.popen([sys.executable, SERVER, store.address], env | {"PYTHONSAFEPATH": "1"}, stdout=log)
        uploads = (tmp_path / "uploads").read_text
        wait_until(lambda: "ready" in uploads(), uploads)
        (tmp_path / "brake").touch()
        options = f"--pattern {pattern} --steps 100"
        command = f"run {TASK} -t brake={tmp_path}/brake {options} --dtype float64 --deadline 10 --save-every 5".split()
        command += ["--run-dir", "s3://runs/run", "--json", "--env", ",".join(env)]

        first = a.weft(*command, "--hosts", "a,b", env=env)
        wait_until(lambda: uploads().count("manifest.json") > 1 or first.poll() is not None)
        assert first.poll() is None, first.stdout.read()
        a.destroy()
        if pattern == "sharded":
            assert {line.split()[0] for line in uploads().splitlines() if "slices-1" in line} == {b.address}
        assert_idle(b)
        (tmp_path / "brake").unlink()

        result = json.loads(output_of(c.weft(*command, "--hosts", "c,b", env=env)).splitlines()[-1])
        assert 0 < result["resumed_at"] < 100
        output_of(b.weft("export", "s3://runs/run", env=env))
        assert distance(load_file(b.path("model.safetensors")), on_one_host(f"{options} --workers 2")) == 0


def test_only_one_launcher_writes(s3, tmp_path, monkeypatch):
    command = braked(s3, tmp_path, "--steps 1000 --workers 1")
    with launched(command) as first:
        wait_until(lambda: manifests(s3))
        assert "still active" in weft_command("resume", f"{s3.url}/run").stderr
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "another machine"))
        with pytest.raises(RunFolderError, match=f"process {first.pid} .* has claimed"):
            weft.resume(f"{s3.url}/run")

        first.suspend()
        (tmp_path / "brake").unlink()
        assert weft.resume(f"{s3.url}/run", save_every=0).steps == 1000
        finished = {key: s3.get(key) for key in [*manifests(s3), "run/result.json"]}
        first.resume()
        assert "has claimed" in output_of(first, status=2)
    assert finished == {key: s3.get(key) for key in [*manifests(s3), "run/result.json"]}


@pytest.mark.parametrize("option", ["run_dir", "checkpoint_copy"])
@allow_warnings("had already finished")
def test_the_same_command_continues_and_another_is_rejected(s3, tmp_path, monkeypatch, option):
    monkeypatch.chdir(tmp_path)
    url = f"{s3.url}/my runs/ä+1"
    fail(None, **{option: url})
    lose_disk(s3)
    for change in ({"steps": 13}, {"task": Regression("adamw")}):
        with pytest.raises(RunFolderError, match="another command"):
            train(None, **{option: url}, **change)
    result = train(None, **{option: url})
    assert result.resumed_at == 8
    assert_trained(url)
    lose_disk(s3)
    again = train(None, **{option: f"{url}/"})
    assert again.seconds == result.seconds
    assert distance(again.model().state_dict(), final_parameters(url)) == 0
    assert not list(tmp_path.glob("s3*"))


def test_a_run_that_was_resumed_from_its_copy_cannot_overwrite_it(s3, tmp_path):
    fail(tmp_path, checkpoint_copy=s3.url)
    assert weft.resume(s3.url, task=Regression()).resumed_at == 8
    with pytest.raises(RunFolderError, match="already resumed from its copy"):
        weft.resume(tmp_path, task=Regression())


@pytest.mark.parametrize("damage", [lambda data: data[:-9], lambda data: data[:-1] + bytes([data[-1] ^ 1])])
def test_a_damaged_object_loses_nothing(s3, damage):
    fail(s3.url, step=6)
    with pytest.raises(MemberFailed):
        weft.resume(s3.url, task=Regression(), faults=[raise_error(rank=1, step=10)])
    key = manifests(s3)[-1].replace("manifest.json", "worker-0.safetensors")
    s3.put(key, damage(s3.get(key)))
    lose_disk(s3)
    assert weft_command("ckpt", "verify", s3.url).returncode == 1
    with pytest.warns(UserWarning, match="Skipped a checkpoint"):
        assert train(s3.url).resumed_at == 4
    assert_trained(s3.url)


def test_a_fifth_of_the_requests_may_fail(s3):
    rng = random.Random(0)
    s3.fault = lambda _: rng.choice([500, 503, "drop", "cut"]) if rng.random() < 0.2 else None
    fail(s3.url)
    lose_disk(s3)
    assert train(s3.url).resumed_at == 8
    assert_trained(s3.url)


def test_training_continues_during_an_outage(s3):
    trained = threading.Event()

    def begin_outage(_):
        until = time.monotonic() + 30
        s3.fault = lambda _: None if trained.is_set() and time.monotonic() > until else "drop"

    watch = AtSteps({1: begin_outage, 200: lambda _: trained.set()})
    train(s3.url, Slow(), steps=200, observer=watch, cluster="local", deadline_s=10)
    assert any("keeps trying" in each["text"] for each in watch.values("warning"))
    assert_trained(s3.url, 200)


@allow_warnings("Cannot access s3")
def test_a_last_checkpoint_that_cannot_be_uploaded_stays_on_the_machine(s3, monkeypatch):
    monkeypatch.setattr("weft.driver.supervision.background_saver.DISK_WAITS", 0)
    s3.fault = lambda request: 403 if request.method == "PUT" and ".claims" not in request.path else None
    with pytest.raises(BucketError, match="has not reached"):
        train(s3.url)
    s3.fault = lambda _: None
    assert train(s3.url).resumed_at == 12
    assert_trained(s3.url)


class Wide(Regression):
    """Has a frozen layer, and 8 MB of parameters with twice as much optimizer state."""

    def model(self):
        return nn.Sequential(nn.Linear(6, 2000).requires_grad_(False), nn.Linear(2000, 500), nn.Linear(500, 1))


def test_commands_download_only_what_they_need(s3, tmp_path):
    local = tmp_path / "local"
    result = train(local, Wide("adamw"), checkpoint_copy=s3.url, keep=1, keep_best="loss:max", eval_every=2)
    assert result.best_step < 12
    assert len(manifests(s3)) == 2
    assert sum(each.method == "PUT" and "frozen-" in each.path for each in s3.requests) == 1
    for command, limit_mb, printed in [
        (["report"], 1, "report.html"),
        (["ckpt", "list"], 1, f"{s3.url}/checkpoints/step-00000012"),
        (["export", "--best"], 14, f"step {result.best_step} "),
        (["diff", str(local)], 14, "all parameters are equal"),
    ]:
        s3.bytes_served = 0
        assert printed in weft_command(*command, s3.url, cwd=tmp_path, check=True).stdout
        assert s3.bytes_served < limit_mb * 1e6, command
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), result.model(best=True).state_dict())


@pytest.mark.parametrize(
    ("url", "fault", "error", "message"),
    [
        ("{}-missing/run", None, BucketError, "does not exist"),
        ("{}/run", 403, BucketError, "credentials"),
        ("{}/data", None, RunFolderError, "already contains data.json"),
        ("s3://id:secret@bucket/run", None, ConfigError, "without a password"),
        ("dropbox://folder/run", None, ConfigError, "dropboxdrivefs"),
    ],
)
def test_an_unusable_url_is_reported_before_training(s3, url, fault, error, message):
    s3.put("data/data.json", b"[]")
    s3.fault = lambda _: fault
    watch = AtSteps({})
    with pytest.raises(error, match=message):
        train(url.format(s3.url), observer=watch)
    assert not watch.events
    assert s3.objects() == ["data/data.json"]


def test_a_private_run_rejects_a_url(s3):
    with pytest.raises(Incompatible, match="differential privacy"):
        weft.run("digits", "federated", pattern_options={"privacy": "client"}, run_dir=s3.url)
    assert not s3.requests


def test_another_scheme_works(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with pytest.raises(RunFolderError, match="run folder itself"):
        train(tmp_path, checkpoint_copy=f"file://{tmp_path}")
    fail(f"file://{tmp_path}/run")
    shutil.rmtree(bucket.cache_folder())
    assert train(f"file://{tmp_path}/run").resumed_at == 8
    assert_trained(tmp_path / "run")  # the objects form an ordinary run folder
