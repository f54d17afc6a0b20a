"""Runs that torchrun or plain variables start on hosts with separate disks."""

from __future__ import annotations

import json
import re
import shlex
import signal
import time

import pytest
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.torchrun import finished, on_host, wait_for
from tests.support.reference import distance

import weft
from weft.clusters.channel import MIN_SILENCE_S
from weft.comm.tls import make_key
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.registry import PATTERNS

pytestmark = [pytest.mark.hosts, pytest.mark.multiprocess, pytest.mark.warm]

JOB = {"task": "digits-mlp", "steps": 6, "batch": 60, "dtype": "float64", "workers": 2}
SETTINGS = {
    "localsgd": {"pattern_options": {"every": 2}, "save_every": 2},
    "mesh": {"pattern_options": {"data": 2, "tensor": 2}, "workers": 4},
    "ps": {"pattern_options": {"servers": 2, "replicas": 2}},
    "federated": {"pattern_options": {"clients": 4, "sample": 4, "rounds": 2}, "steps": None},
}
PROGRAM = "import json, sys, weft\nfor settings in json.loads(sys.argv[1]):\n    weft.run(**settings)\n"
#: It crawls for as long as the file ``slow`` exists, so that a test can act in the middle of the run.
SLOW_TASK = """
import os, time
from weft.tasks.digits import DigitsMLP

class Slow(DigitsMLP):
    def loss(self, model, batch):
        time.sleep(0.5 * os.path.exists({slow!r}))
        return super().loss(model, batch)
"""
STEPS = 400


@pytest.fixture
def pair(tmp_path):
    make_key(tmp_path / "weft.key")
    with ssh_hosts(tmp_path, 2) as made:
        yield made


def under_torchrun(pair, tmp_path, runs):
    """Start all ``runs`` in one launch, and compare them with the same runs on one host. Return their plans."""
    (program := tmp_path / "program.py").write_text(PROGRAM)
    listed = json.dumps([settings | {"run_dir": name} for name, settings in runs.items()])
    done = [finished(each, 800) for each in [on_host(pair, k, [program, listed]) for k in range(2)]]
    assert [code for code, _, _ in done] == [0, 0], done
    for name, settings in runs.items():
        assert not pair[1].path(name).exists()
        assert pair[0].path(f"{name}/result.json").exists()
        if settings.get("pattern") != "gossip":
            here = {key: value for key, value in settings.items() if key not in ("key", "insecure", "link")}
            local = weft.run(**here, run_dir=tmp_path / name).run_dir
            assert distance(final_parameters(pair[0].path(name)), final_parameters(local)) <= 1e-9, name
    assert [host.processes() for host in pair] == [[], []]
    assert not list(pair[1].path("state").rglob("*.json")), "the copies of finished runs are deleted"
    return {name: pair[0].path(f"{name}/plan.json").read_text() for name in runs}


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_every_pattern_under_torchrun_equals_one_host(pair, tmp_path):
    runs = {name: JOB | {"pattern": name, "insecure": True} | SETTINGS.get(name, {}) for name in PATTERNS}
    plans = under_torchrun(pair, tmp_path, runs)
    assert all("neither encrypted nor authenticated" in plan for plan in plans.values())
    assert "Host 10.213.0.2 runs worker 1 and server" in plans["ps"]


def test_a_key_encrypts_everything_but_gloo(pair, tmp_path):
    job = JOB | {"key": str(tmp_path / "weft.key")}
    plans = under_torchrun(pair, tmp_path, {"tls": job, "both": job | {"insecure": True, "link": "gloo"}})
    assert "Traffic between hosts uses TLS." in plans["tls"]
    assert "uses TLS, except that of Gloo" in plans["both"]


# -- RANK, WORLD_SIZE and MASTER_ADDR


class PlainJob:
    """A slow run, started as a container runtime would start it. Its folder is on the first host."""

    def __init__(self, pair, base):
        self.pair, self.base, self.slow = pair, base, base / "slow"
        self.run_dir = pair[0].path("run")
        self.slow.touch()
        (base / "task.py").write_text(SLOW_TASK.format(slow=str(self.slow)))
        self.command = ["run", f"{base}/task.py:Slow", "--steps", STEPS, "--dtype", "float64", "--run-dir", "run"]
        self.processes = [self.start(rank) for rank in range(2)]
        self.wait_for("copied")
        wait_for(lambda: any(pair[1].path("state").rglob("events.jsonl")) and self.events("ticks")[3:])

    def start(self, rank, *command):
        env = {"RANK": str(rank), "WORLD_SIZE": "2", "MASTER_ADDR": self.pair[0].address, "WEFT_JOB_ID": "job"}
        return self.pair[rank].weft(*(command or self.command), "--key", self.base / "weft.key", env=env)

    def events(self, kind):
        path = self.run_dir / "events.jsonl"
        return [event for event in read_events(path) if event.kind == kind] if path.exists() else []

    def wait_for(self, kind, count=1):
        wait_for(lambda: len(self.events(kind)) >= count, self.processes[0])

    def finish(self, processes, run_dir=None):
        """Let the run finish, and compare it with an undisturbed one."""
        self.slow.unlink()
        done = [finished(process) for process in processes]
        assert [code for code, _, _ in done] == [0] * len(done), done
        local = weft.run("digits-mlp", steps=STEPS, dtype="float64", run_dir=self.base / "local").run_dir
        assert distance(final_parameters(run_dir or self.run_dir), final_parameters(local)) <= 1e-9


def test_a_restarted_follower_is_taken_back(pair, tmp_path):
    job = PlainJob(pair, tmp_path)
    job.processes[1].kill()
    finished(job.processes[1])
    job.wait_for("resized")
    follower = job.start(1)
    job.wait_for("resized", 2)
    job.finish([job.processes[0], follower])
    assert [event.values["workers"] for event in job.events("resized")] == [1, 2]
    assert not list(pair[1].path("state").rglob("*.json"))


@pytest.mark.parametrize("command", [("resume", "run"), ()], ids=["weft resume", "the same job"])
def test_a_stopped_run_resumes_although_only_the_first_host_has_its_folder(pair, tmp_path, command):
    job = PlainJob(pair, tmp_path)
    job.processes[1].send_signal(signal.SIGTERM)
    assert all(finished(process)[0] for process in job.processes)
    assert not pair[1].path("run").exists()
    job.finish([job.start(rank, *command) for rank in range(2)])
    assert [event.step for event in job.events("resumed")] == [event.step for event in job.events("stopped")]
    assert json.loads((job.run_dir / "result.json").read_text())["world"] == 2


def test_a_follower_prints_how_to_resume_when_rank_0_is_lost(pair, tmp_path):
    job = PlainJob(pair, tmp_path)
    wait_for(lambda: len(job.events("ticks")) > 12)
    pair[0].destroy()
    finished(job.processes[0])
    code, out, _ = finished(job.processes[1])
    assert code != 0
    found = re.search(r"run this on 10.213.0.2: weft (resume \S+)", " ".join(out.split()))
    assert found, out
    assert "no heartbeat for 5 s" in " ".join(out.split())
    wait_for(lambda: not pair[1].processes())
    command = shlex.split(found[1])
    job.finish([pair[1].weft(*command)], pair[1].path(command[1]))


def test_a_follower_waits_while_rank_0_cannot_send_heartbeats(pair, tmp_path):
    job = PlainJob(pair, tmp_path)
    job.processes[0].send_signal(signal.SIGSTOP)
    time.sleep(MIN_SILENCE_S + 3)
    job.processes[0].send_signal(signal.SIGCONT)
    job.finish(job.processes)
    assert not job.events("failed")
