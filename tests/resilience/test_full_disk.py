"""A full disk loses neither the final nor the best model."""

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from tests.support.machines import disks
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.models import overshooting_task
from tests.support.models.overshooting_task import Overshooting
from tests.support.strikes import AtSteps, Slow

import weft
from weft.errors import CheckpointError
from weft.resilience import checkpoint
from weft.resilience.checkpoint_copies import copy_checkpoint

pytestmark = pytest.mark.multiprocess
JOB = {"steps": 40, "batch": 12, "workers": 2, "eval_every": 5, "keep_best": "loss"}
ROUNDS = {"rounds": 40, "clients": 2, "sample": 2, "local_steps": 1, "stack": "off"}
LAYOUTS = {
    "allreduce": {},
    "inprocess": {"cluster": "inprocess"},
    "localsgd": {"pattern": "localsgd", "pattern_options": {"every": 5}},
    "ps": {"pattern": "ps"},
    "gossip": {"pattern": "gossip"},
    "federated": {"pattern": "federated", "pattern_options": ROUNDS, "steps": None},
}


@pytest.fixture
def disk(tmp_path):
    with disks.small(tmp_path / "small", "3700k") as place:
        yield place


def steps_in(run):
    return sorted(int(path.name.split("-")[1]) for path in run.glob("checkpoints/step-*"))


def assert_has_models(run, steps=(20, 40)):
    for step in steps:
        saved = checkpoint.load(max(run.glob(f"checkpoints/step-{step:08d}*")))
        assert saved.parts["worker-0"]["model"]["weight"].item() == pytest.approx(step, abs=0.01)


class FullDisk(AtSteps):
    """Fills the disk before training, and frees it when the run asks for that."""

    def __init__(self, disk):
        super().__init__({})
        self.disk = disk

    def on_event(self, event):
        super().on_event(event)
        if event.kind == "plan":
            disks.fill(self.disk)
        if event.kind == "warning" and "Free some space now" in event.values["text"]:
            (self.disk / "filler").unlink()


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_best_and_final_models_wait_for_the_disk(disk, layout):
    result = weft.run(Overshooting(), **JOB | LAYOUTS[layout], run_dir=disk / "run", observer=FullDisk(disk))
    assert result.best_step == 20
    assert_has_models(disk / "run")


def test_training_waits_for_the_disk_if_there_is_no_memory(disk, monkeypatch):
    monkeypatch.setattr("weft.runtime.checkpointing.memory_left", lambda: 0)
    watch = FullDisk(disk)
    weft.run(Overshooting(), **JOB, cluster="inprocess", run_dir=disk / "run", observer=watch)
    assert any("to save step 5" in each["text"] for each in watch.values("warning"))
    assert_has_models(disk / "run")


def test_a_joined_peer_waits_for_its_disk(disk, tmp_path):
    brake = tmp_path / "brake"
    brake.touch()
    task = Overshooting(str(brake))
    stays = []

    def say(line):
        if "saves the run" in line:
            disks.fill(disk)
            brake.unlink()
        if "Free some space now" in line:
            (disk / "filler").unlink()

    def join(watch):
        address = watch.values("open")[0]["address"]
        stays.append(pool.submit(weft.join, address, task=task, run_dir=disk / "run", say=say))

    with ThreadPoolExecutor() as pool:
        weft.run(task, **JOB, pattern="gossip", max_workers=3, run_dir=tmp_path / "run", observer=AtSteps({1: join}))
        assert stays[0].result().ended
    assert_has_models(disk / "run")


@pytest.mark.hosts
def test_the_models_of_remote_hosts_wait_for_the_disk(disk, tmp_path):
    brake = tmp_path / "brake"
    brake.touch()
    options = f"-t brake={brake} --steps 40 --batch 12 --eval-every 5 --keep-best loss --run-dir {disk}/run"
    with ssh_hosts(tmp_path, 2) as hosts:
        process = hosts[0].weft("run", overshooting_task.__file__, "--hosts", "a,b", *options.split())
        for line in process.stdout:
            if "best loss so far" in line and brake.exists():
                disks.fill(disk)
                brake.unlink()
            if "only in memory" in line:
                (disk / "filler").unlink()
        process.communicate()
        assert process.returncode == 0
    assert not (disk / "filler").exists()
    assert_has_models(disk / "run")


def test_a_resumed_run_reports_a_lost_best_model(tmp_path):
    weft.run(Overshooting(), **JOB, keep=20, cluster="inprocess", run_dir=tmp_path)
    shutil.rmtree(tmp_path / "checkpoints/step-00000020")
    watch = AtSteps({})
    assert weft.resume(tmp_path, task=Overshooting(), steps=45, keep=1, observer=watch).best_step == 15
    assert any("step 20, is lost" in each["text"] for each in watch.values("warning"))
    assert_has_models(tmp_path, [15])


@pytest.mark.parametrize("pattern", ["allreduce", "sharded"])
def test_room_for_three_checkpoints_is_enough(disk, pattern):
    watch = AtSteps({})
    job = {"steps": 12, "batch": 12, "workers": 2, "save_every": 2}
    weft.run(Overshooting(ballast=1_000_000), **job, pattern=pattern, run_dir=disk / "run", observer=watch)
    assert steps_in(disk / "run") == [8, 10, 12]
    assert any("lower --keep" in each["text"] for each in watch.values("warning"))


def save(run, step, nbytes=1_000_000, **options):
    parts = {"worker-0": {"w": torch.zeros(nbytes // 4)}}
    return checkpoint.save(run / "checkpoints", parts, step=step, world=1, meta={}, **options).path


@pytest.mark.parametrize("is_copy", [False, True])
@pytest.mark.parametrize(
    ("nbytes", "keep", "spare", "is_damaged", "expected"),
    [
        pytest.param(1_000_000, 3, [], False, [2, 3, 4], id="one is enough"),
        pytest.param(2_000_000, 1, [], False, [1, 2, 3], id="two would be needed"),
        pytest.param(1_000_000, 4, [], False, [1, 2, 3], id="all are kept"),
        pytest.param(1_000_000, 3, [1], False, [1, 2, 3], id="only the best could go"),
        pytest.param(1_000_000, 2, [1], False, [1, 3, 4], id="the one after the best goes"),
        pytest.param(1_000_000, 3, [], True, [1, 2, 3], id="the newest is damaged"),
    ],
)
def test_what_is_deleted_to_make_room(disk, tmp_path, is_copy, nbytes, keep, spare, is_damaged, expected):
    for step in (1, 2, 3):
        file = save(disk, step) / "worker-0.safetensors"
    if is_damaged:
        file.write_bytes(file.read_bytes()[:-1] + b"x")
        os.utime(file, (0, 0))  # so that only the checksum shows it
    try:
        if is_copy:
            copy_checkpoint(save(tmp_path, 4, nbytes), disk / "checkpoints", keep, spare)
        else:
            save(disk, 4, nbytes, keep=keep, spare=spare)
    except CheckpointError:
        assert 4 not in expected
    assert steps_in(disk) == expected


def test_output_on_a_full_disk_does_not_end_the_run(disk, tmp_path):
    disks.fill(disk)
    options = f"--steps 40 --batch 12 --eval-every 1 --run-dir {tmp_path}/run"
    command = [sys.executable, "-m", "weft", "run", overshooting_task.__file__, *options.split()]
    with (disk / "log").open("w") as log:
        subprocess.run(command, stdout=log, stderr=log, check=True, timeout=150)
    assert_has_models(tmp_path / "run", [40])


def test_an_exception_in_the_launcher_writes_the_newest_snapshot(tmp_path, monkeypatch):
    def fail_once_there_is_a_snapshot(saver):
        if saver.snapshots.newest:
            raise ZeroDivisionError

    monkeypatch.setattr("weft.driver.supervision.background_saver.BackgroundSaver.poll", fail_once_there_is_a_snapshot)
    with pytest.raises(ZeroDivisionError):
        weft.run(Slow(), steps=100_000, workers=2, run_dir=tmp_path)
    assert steps_in(tmp_path)
