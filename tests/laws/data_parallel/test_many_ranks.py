"""Runs with up to 96 real workers, under the usual soft limit of 1,024 open files."""

import json
import os
import resource
import signal
import subprocess
import sys

import pytest
from tests.support.machines import ssh_runs
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.ssh_runs import events_in, output_of, wait_until
from tests.support.models import many_tensors
from tests.support.reference import distance, train_reference

from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.soak, pytest.mark.multiprocess, pytest.mark.timeout(1800)]
STEPS = 4
BATCH = 480


@pytest.fixture(autouse=True)
def usual_limits(monkeypatch):
    monkeypatch.setattr(ssh_runs, "LIMIT_S", 900)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.fixture
def gate(tmp_path):
    (tmp_path / "gate").touch()
    return tmp_path / "gate"


@pytest.fixture
def start(tmp_path, request):
    def start(options):
        command = [sys.executable, "-m", "weft", *arguments(options)]
        process = subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        request.addfinalizer(lambda: (process.kill(), process.wait()))
        return process

    return start


def arguments(options):
    common = f"--batch {BATCH} --dtype float64 --run-dir run --steps {STEPS}"
    return ["run", f"{many_tensors.__file__}:ManyTensors", *common.split(), *options.split()]


def values(folder, kind):
    return [event.values for event in events_in(folder) if event.kind == kind]


def wait_for(process, condition):
    wait_until(lambda: condition() or process.poll() is not None)
    assert process.poll() is None, process.stdout.read()


def assert_equals_a_plain_loop(folder, tensors, steps):
    expected = train_reference(many_tensors.ManyTensors(tensors), steps=steps, batch=BATCH)
    assert distance(final_parameters(folder), expected) < 1e-9


@pytest.mark.hosts
def test_sharded_on_8_hosts_loses_one_and_resumes_on_all_32_workers(tmp_path, gate):
    with ssh_hosts(tmp_path, 8) as hosts:
        first = hosts[0]
        folder = first.path("run")
        listed = ",".join(f"{host.name}:4" for host in hosts)
        process = first.weft(*arguments(f"-p sharded --hosts {listed} -t tensors=720 -t gate={gate} --save-every 2"))
        wait_for(process, lambda: values(folder, "saved"))
        hosts[5].destroy()
        gate.unlink()
        output_of(process)
        assert [each["from_step"] for each in values(folder, "restarted")] == [2]

        hosts[5].boot()
        hosts[5].connect(True)
        output_of(first.weft("resume", "run", "--steps", STEPS + 2))
        assert [each["workers"] for each in values(folder, "resized")] == [28]
        assert json.loads((folder / "result.json").read_text())["world"] == 32
        assert len(values(folder, "failed")) == 1
        assert_equals_a_plain_loop(folder, 720, STEPS + 2)


def test_allreduce_on_96_workers_survives_a_kill(tmp_path, gate, start):
    folder = tmp_path / "run"
    process = start(f"-w 96 -t gate={gate} --save-every 2")
    wait_for(process, lambda: values(folder, "saved"))
    os.kill(values(folder, "started")[-1]["pid"], signal.SIGKILL)
    gate.unlink()
    output_of(process)
    assert [each["from_step"] for each in values(folder, "restarted")] == [2]
    assert not values(folder, "resized")
    assert_equals_a_plain_loop(folder, 2, STEPS)


@pytest.mark.parametrize("pattern", ["gossip", "ps"])
def test_all_of_80_workers_train(tmp_path, start, pattern):
    folder = tmp_path / "run"
    (tmp_path / "seen").mkdir()
    output_of(start(f"-w 80 -p {pattern} --restarts 0 -t seen={tmp_path / 'seen'}"))
    assert len(os.listdir(tmp_path / "seen")) == 80
    assert not values(folder, "left")
    if pattern == "ps":
        assert_equals_a_plain_loop(folder, 2, STEPS)
