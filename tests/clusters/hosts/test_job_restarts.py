"""A job with an identity repeats its command, and continues from the newest state on any of its hosts."""

import itertools
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from subprocess import PIPE

import psutil
import pytest
from tests.support.command_line import weft_command
from tests.support.machines.ssh_runs import TASK, events_in, output_of, wait_until
from tests.support.machines.torchrun import finished, wait_for
from tests.support.ports import free_port
from tests.support.reference import distance
from tests.support.tiers import rest_soak

from weft.comm.tls import make_key
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.full, pytest.mark.multiprocess]

COPIES = "state/weft/copies/*"


def saved_step(host, folder):
    return max((int(path.name.split("-")[1]) for path in host.path().glob(f"{folder}/checkpoints/step-*")), default=0)


class Job:
    """One command on several hosts, which trains slowly until ``finish``. Their order gives their ranks."""

    def __init__(self, hosts, options="", name="job", run_dir="run"):
        base = hosts[0].base
        self.hosts = hosts
        self.name = name
        self.brake = base / "brake"
        self.brake.touch()
        if not (base / "weft.key").exists():
            make_key(base / "weft.key")
        self.command = (
            f"run {TASK} -t brake={self.brake} --steps 300 --key {base}/weft.key --run-dir {run_dir} {options}"
        )
        self.processes = {}

    def start(self, without=()):
        """Start the command wherever it is not running, as a scheduler does."""
        env = {"WORLD_SIZE": str(len(self.hosts)), "MASTER_ADDR": self.hosts[0].address, "WEFT_JOB_ID": self.name}
        for rank, host in enumerate(self.hosts):
            if host not in without and (host not in self.processes or self.processes[host].poll()):
                self.processes[host] = host.weft(*self.command.split(), env=env | {"RANK": str(rank)})

    def train_until(self, condition):
        def is_reached():
            first = self.processes.get(self.hosts[0])
            assert all(each.poll() not in (0, 2) for each in self.processes.values()), output_of(first)
            self.start()
            return condition()

        wait_until(is_reached, lambda: [self.events(kind) for kind in ("warning", "failed", "restarted", "saved")])

    def kill(self):
        self.processes[self.hosts[0]].kill()
        for process in self.processes.values():
            process.communicate(timeout=150)
        self.processes = {}

    def finish(self):
        self.brake.unlink(missing_ok=True)
        self.start()
        outputs = [output_of(self.processes.pop(host)) for host in self.hosts]
        return outputs[0]

    def events(self, kind):
        return [event.values for event in events_in(self.hosts[0].path("run")) if event.kind == kind]


def replace(host):
    host.destroy()
    host.boot()
    host.connect(True)


@pytest.mark.hosts
@pytest.mark.timeout(600)
@pytest.mark.parametrize("pattern", rest_soak(["allreduce", "sharded"]))
def test_each_host_in_turn_is_replaced_by_an_empty_one(hosts, pattern):
    a, b, c = hosts
    options = f"--pattern {pattern} --min-workers 3 --collective ring"  # the automatic one follows measured times
    job = Job(hosts, options)
    step = 0
    for host in (b, a, c):
        job.train_until(lambda step=step: max(saved_step(b, COPIES), saved_step(c, COPIES)) > step + 10)
        job.train_until(lambda: saved_step(a, "run"))
        step = max(saved_step(b, COPIES), saved_step(c, COPIES))
        replace(host)
        job.processes.pop(host).communicate(timeout=60)
    assert "This job continues from step" in job.finish()

    starts = [each["from_step"] for each in job.events("restarted")] + [each["step"] for each in job.events("resumed")]
    assert len(starts) >= 3
    assert min(starts) > 0
    assert not [path for host in hosts for path in host.path().glob(COPIES)]
    Job(hosts, options, name="other", run_dir="undisturbed").finish()
    assert distance(final_parameters(a.path("run")), final_parameters(a.path("undisturbed"))) == 0


@pytest.mark.hosts
@pytest.mark.timeout(400)
def test_the_first_host_may_change_and_may_return_with_an_older_folder(hosts):
    a, b, c = hosts
    job = Job([a, b], "--save-every 4 --eval-every 4 --keep-best loss:max")
    job.train_until(lambda: saved_step(b, COPIES) >= 8)
    job.kill()
    listed = json.loads(output_of(b.weft("runs", "--json")))
    assert [Path(each["run_dir"]).parent.name for each in listed["copies"]] == ["copies"]

    # The holder of the copy becomes the first host.
    job.hosts = [b, c]
    job.train_until(lambda: saved_step(c, COPIES) > saved_step(a, "run") + 8)
    job.kill()

    # The newest checkpoint of the only copy is damaged.
    newest = saved_step(c, COPIES)
    (file,) = c.path().glob(f"{COPIES}/checkpoints/step-{newest:08d}/worker-0.safetensors")
    file.write_bytes(file.read_bytes()[:-4] + b"lost")
    os.utime(file, (0, 0))
    job.hosts = [a, c]
    steps = sorted(int(path.name.split("-")[1]) for path in file.parent.parent.glob("step-*"))
    output = job.finish()
    assert "Skipped a checkpoint" in output
    assert job.events("resumed")[-1]["step"] == steps[-2], (steps, output)

    # Another host has the finished run.
    job.hosts = [b, a]
    assert "had already finished" in job.finish()
    best_step = json.loads(b.path("run/result.json").read_text())["best_step"]
    assert list(b.path("run/checkpoints").glob(f"step-{best_step:08d}*"))
    assert distance(final_parameters(a.path("run")), final_parameters(b.path("run"))) == 0


@pytest.mark.hosts
@pytest.mark.timeout(400)
def test_a_copy_that_is_not_adopted_is_kept_and_named(hosts):
    a, b, _ = hosts
    options = "--start-timeout 10 --save-every 150"
    job = Job([a, b], options)
    job.train_until(lambda: job.events("ticks") and job.events("copied"))
    job.processes[a].terminate()
    output_of(job.processes.pop(a), 130)
    output_of(job.processes.pop(b), 130)
    step = saved_step(b, COPIES)
    assert step

    # Neither another job nor another command continues from it.
    for other, is_named in [(Job([a, b], options, name="other"), True), (Job([a, b], f"{options} --seed 1"), False)]:
        shutil.rmtree(a.path("run"))
        assert (f"has step {step} of another run" in other.finish()) == is_named
        assert not other.events("resumed")

    # Its host arrives after the job has started over.
    shutil.rmtree(a.path("run"))
    job.brake.touch()
    job.start(without=[b])
    wait_until(lambda: job.events("ticks"))
    job.train_until(lambda: job.events("resized"))
    assert f"has step {step} of this run" in job.finish()
    assert saved_step(b, f"{COPIES}.kept-*") == step


@pytest.mark.hosts
def test_another_checkout_leaves_the_copy_alone(hosts):
    a, b, _ = hosts
    job = Job([a, b], "--save-every 4")
    job.train_until(lambda: saved_step(b, COPIES))
    job.kill()
    step = saved_step(b, COPIES)
    (origin,) = b.path().glob(f"{COPIES}/origin.json")
    stored = json.loads(origin.read_text())
    stored["surroundings"]["folder"] = "/home/user/other-checkout"
    stored["record"]["code"]["source_hash"] = "0" * 16
    origin.write_text(json.dumps(stored))

    shutil.rmtree(a.path("run"))
    assert "other code in another working directory" in " ".join(job.finish().split())
    assert not job.events("resumed")
    assert origin.exists()
    assert saved_step(b, COPIES) == step


def test_a_waiting_job_turns_away_the_process_of_another(tmp_path):
    env = os.environ | {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}

    def start(job, rank, timeout_s):
        command = f"-m weft run digits-mlp --steps 3 --start-timeout {timeout_s} --run-dir {job}".split()
        own = {"WEFT_JOB_ID": job, "RANK": str(rank), "COLUMNS": "500"}
        return subprocess.Popen([sys.executable, *command], env=env | own, cwd=tmp_path, stderr=PIPE, text=True)

    first = start("a", 0, 100)
    wait_for(lambda: any(each.status == "LISTEN" for each in psutil.Process(first.pid).net_connections()), first)
    stranger = finished(start("b", 1, 3))
    outcomes = [finished(process) for process in (start("a", 1, 100), first)]
    assert stranger[0] != 0
    assert "belongs to WEFT_JOB_ID a" in stranger[2]
    assert [status for status, _, _ in outcomes] == [0, 0], outcomes


@pytest.mark.hosts
def test_a_person_repeats_the_command_on_another_machine(hosts):
    a, b, c = hosts
    brake = a.base / "brake"
    brake.touch()
    command = f"run {TASK} -t brake={brake} --steps 200 --hosts b".split()
    a.weft(*command, env={"WEFT_JOB_ID": "job"})
    wait_until(lambda: saved_step(b, COPIES))
    a.destroy()
    brake.unlink()
    assert "resumed at step" in output_of(c.weft(*command, env={"WEFT_JOB_ID": "job"}))


@pytest.mark.parametrize("variable", ["WEFT_JOB_ID", "SLURM_JOB_ID"])
def test_a_finished_job_gets_its_result_only_with_the_same_code(tmp_path, monkeypatch, variable):
    task = Path(shutil.copy(TASK, tmp_path))
    command = ["run", str(task), "--run-dir", str(tmp_path / "run"), "--json"]
    monkeypatch.setenv(variable, "7")
    monkeypatch.setattr("weft.driver.launch._run_counter", itertools.repeat(1))  # each command is a program's first run
    first = weft_command(*command, check=True)
    assert json.loads(weft_command(*command, check=True).stdout) == json.loads(first.stdout)
    task.write_text(task.read_text().replace("lr=0.005", "lr=0.01"))
    edited = weft_command(*command)
    assert edited.returncode == 2
    assert "started by this job with other code" in edited.stderr + edited.stdout


FOLD = """
import os, torch, weft

class Fold(weft.Task):
    def model(self):
        return torch.nn.Linear(1, 1)

    def data(self):
        return [(x, int(os.environ["FOLD"]) * x) for x in torch.linspace(-1, 1, 64)[:, None]], None

    def loss(self, model, batch):
        assert self.progress.step < int(os.environ["LAST_STEP"])
        return torch.nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)
"""


@pytest.mark.warm
def test_the_next_fold_of_separate_processes_starts_its_own_run(tmp_path):
    (tmp_path / "fold.py").write_text(FOLD)
    command = [sys.executable, "-m", "weft", "run", "fold.py", "--steps=8", "--save-every=2", "--json"]

    def train(fold, last_step=8):
        env = os.environ | {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        env |= {"WEFT_JOB_ID": "job", "XDG_STATE_HOME": str(tmp_path), "FOLD": str(fold), "LAST_STEP": str(last_step)}
        processes = [
            subprocess.Popen(command, env=env | {"RANK": rank}, cwd=tmp_path, stdout=PIPE, stderr=PIPE, text=True)
            for rank in "01"
        ]
        first, _ = [finished(process) for process in processes]
        return first

    assert "AssertionError" in train(1, last_step=5)[2]
    results = []
    for fold in (2, 1):
        status, output, errors = train(fold)
        assert status == 0, errors
        assert ("has other data" in " ".join(errors.split())) == (fold == 2)
        results.append(json.loads(output.splitlines()[-1]))
    assert results[0]["resumed_at"] == 0
    assert results[1]["resumed_at"] >= 4
