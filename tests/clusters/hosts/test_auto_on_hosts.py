"""``--pattern auto`` between real hosts, and the advice that leads to it."""

import json
import shutil

import pytest
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.ssh_runs import TASK, Run, assert_equals_one_host
from tests.support.machines.torchrun import finished, on_two_hosts
from tests.support.models import traffic_task
from tests.support.reference import distance, train_reference

from weft.finished_run.difference import final_parameters
from weft.storage.run_folder import RunFolder
from weft.testing.hosts import hosts, why_not

pytestmark = [pytest.mark.hosts, pytest.mark.multiprocess]


def test_one_host_trains_alone_if_the_link_is_too_slow_and_a_resume_keeps_that(tmp_path):
    if reason := why_not():
        pytest.skip(reason)
    task = f"{traffic_task.__file__}:Counted --batch 8 --dtype float64"
    commands = [f"run {task} -p auto --steps 300 --run-dir {tmp_path}/run", f"resume {tmp_path}/run --steps 320"]
    outputs = []
    with hosts(2, "20mbit") as pair:
        for command in commands:
            done = [
                finished(each, 200) for each in on_two_hosts(pair, f"-m weft {command} --insecure".split(), nproc=2)
            ]
            assert [code for code, _, _ in done] == [0, 0], done
            outputs.append(" ".join((done[0][1] + done[0][2]).split()))
    assert "It leaves 1 host idle" in outputs[0]
    assert "Chose" not in outputs[1]
    result = json.loads((tmp_path / "run/result.json").read_text())
    assert (result["world"], result["layout"]["name"]) == (2, "allreduce on one host")
    assert json.loads((tmp_path / "run/plan.json").read_text())["links"][0]["bytes_per_step"]
    assert (
        distance(final_parameters(tmp_path / "run"), train_reference(traffic_task.Counted(), steps=320, batch=8))
        <= 1e-9
    )


def test_a_run_chooses_again_without_a_lost_host(tmp_path):
    with ssh_hosts(tmp_path, 2) as (a, b):
        shutil.copy(TASK, a.path("task.py"))
        run = Run(a, "--hosts a:2,b:2 --steps 200 -p auto -o replicas=2", brake=True)
        run.train()
        run.wait_until(lambda: run.events("copied"))
        b.destroy()
        run.wait_until(lambda: run.events("resized"))
        run.finish()
        assert "Chose sharded" in run.events("resized")[0]["notes"][-1]
        assert RunFolder(run.folder).config().auto.hosts == [2]
        assert_equals_one_host(run.folder, "-w 1 --steps 200")


def test_a_run_that_its_network_limits_names_auto_while_it_trains(tmp_path):
    with ssh_hosts(tmp_path, 2, "20mbit") as (a, _):
        shutil.copy(traffic_task.__file__, a.path("task.py"))
        run = Run(a, "--hosts a,b --batch 8 --steps 100000", task="task.py:Counted")
        run.wait_until(lambda: run.events("advice"))
        assert "--pattern auto" in run.events("advice")[0]["text"]
