"""Although NCCL only hangs, every failure ends the attempt with its own cause and rank."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
from tests.support.reference import Regression, distance, train_reference
from torch import nn

import weft
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.testing import drop

pytestmark = [pytest.mark.gpus(4), pytest.mark.multiprocess]
RUN = {"device": "cuda", "dtype": "float64", "steps": 8, "batch": 24, "seed": 3, "deadline_s": 2}
FAULT_AFTER = 5  # updates, which is between two of the checks that exchange values on the host
LAYOUTS = {
    "allreduce": (weft.AllReduce(), 2),
    "localsgd": (weft.LocalSGD(every=2), 2),
    "sharded": (weft.Sharded(), 2),
    "tensor": (weft.Tensor(), 2),
    "pipeline": (weft.Pipeline(schedule="1f1b", microbatches=2), 2),
    "replicas": (weft.Sharded(replicas=2), 4),
    "mesh": (weft.Mesh(tensor=2, pipeline=2, schedule="1f1b", microbatches=2), 4),
}
CAUSES = {
    "error": "OutOfMemoryError",
    "error in backward": "OutOfMemoryError",
    "error in evaluation": "OutOfMemoryError",
    "slow exit": "OutOfMemoryError",
    "kill": "SIGKILL",
    "freeze": "is stopped",
    "sleep": "time.sleep(3600)",
    "sleep in backward": "time.sleep(3600)",
}
TIERS = {
    ("tensor", "sleep in backward"): "full",
    ("sharded", "error in evaluation"): "full",
    ("sharded", "sleep in backward"): "ci",
    ("sharded", "kill"): "full",
    ("tensor", "slow exit"): "full",
    ("allreduce", "slow exit"): "full",
    ("localsgd", "freeze"): "full",
    ("pipeline", "error in backward"): "full",
}


class Faulty(Regression):
    """Fails once on one GPU. ``folder`` gets a file for the fault, and one if a communicator is released after it."""

    def __init__(self, folder, fault="", gpu=1):
        super().__init__()
        self.folder = Path(folder)
        self.fault = fault
        self.gpu = gpu

    def model(self):
        blocks = [nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6)) for _ in range(4)]
        return nn.Sequential(*blocks, nn.Linear(6, 1))

    def blocks(self, model):
        return list(model)[:4]

    def loss(self, model, batch):
        is_due = self.fault and self.progress.step >= FAULT_AFTER and self.device.index == self.gpu
        if is_due and "backward" not in self.fault and ("evaluation" in self.fault) != torch.is_grad_enabled():
            self.fail()
        loss = super().loss(model, batch)
        if is_due and "backward" in self.fault and loss.requires_grad:
            loss.register_hook(lambda grad: self.fail())
        return loss

    def fail(self):
        if (self.folder / "failed").exists():
            return
        (self.folder / "failed").touch()
        for kind in (torch.distributed.ProcessGroup, torch.distributed.ProcessGroupNCCL):
            if self.fault != "compile":
                kind.shutdown = kind.abort = lambda _: (self.folder / "released").touch()
        match self.fault.split()[0]:
            case "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            case "freeze":
                os.kill(os.getpid(), signal.SIGSTOP)
            case "sleep":
                time.sleep(3600)
            case "compile" | "loop":
                until = time.monotonic() + (5 if self.fault == "compile" else 3600)
                while time.monotonic() < until:
                    pass
            case "deadlock":  # the other rank waits in the model's group
                torch.distributed.recv(torch.ones(1, device=self.device), 0)
            case kind:
                if kind == "slow":
                    os._exit = lambda code: time.sleep(3600)
                raise torch.OutOfMemoryError("CUDA out of memory")


def train(folder, layout, fault="", **settings):
    pattern, workers = LAYOUTS[layout]
    task = Faulty(folder, fault, gpu=workers - 1)
    return weft.run(task, pattern, workers=workers, run_dir=folder / "run", **RUN | settings)


def failure(*args, **settings):
    with pytest.raises(MemberFailed) as caught:
        train(*args, restarts=0, **settings)
    return caught.value


@pytest.mark.parametrize(
    ("layout", "fault"),
    [
        pytest.param(layout, fault, marks=getattr(pytest.mark, TIERS.get((layout, fault), "soak")))
        for layout in LAYOUTS
        for fault in CAUSES
    ],
)
def test_a_failure_is_reported_with_its_cause_and_rank(tmp_path, layout, fault):
    error = failure(tmp_path, layout, fault)
    assert error.member == LAYOUTS[layout][1] - 1, error
    assert CAUSES[fault] in error.message
    assert not (tmp_path / "released").exists()


@pytest.mark.full
def test_a_deadlock_in_nccl_lists_what_each_worker_waits_for(tmp_path):
    error = failure(tmp_path, "tensor", "deadlock")
    assert "All workers are waiting, because NCCL's all_reduce" in error.message
    assert "unfinished in NCCL: all_reduce" in error.page


@pytest.mark.full
def test_a_run_restarts_after_a_deadlock_in_nccl(tmp_path):
    train(tmp_path, "tensor", "deadlock")
    assert (tmp_path / "run" / "hang.txt").exists()
    expected = train_reference(Faulty(tmp_path), steps=8, batch=24, run_seed=3)
    assert distance(final_parameters(tmp_path / "run"), expected) < 1e-9


@pytest.mark.full
def test_a_pipeline_waits_for_a_stage_that_is_busy_for_longer_than_the_deadline(tmp_path):
    train(tmp_path, "pipeline", "compile", restarts=0)
    assert (tmp_path / "failed").exists()


@pytest.mark.soak
def test_an_endless_loop_is_reported_before_the_nccl_watchdog_aborts_the_others(tmp_path):
    error = failure(tmp_path, "tensor", "loop", deadline_s=1)
    assert (error.member, error.signal) == (1, 0)


@pytest.mark.full
def test_dropped_connections_do_not_wait_for_a_shutdown(tmp_path):
    error = failure(tmp_path, "allreduce", faults=[drop(rank=1, step=3)])
    assert error.member == 1
    assert "DeadlineExceeded" not in error.cause


SETUP_TASK = """
import torch
from tests.gpus.test_nccl_failures import Faulty

assert not torch.cuda.is_initialized()
CONSTANT = torch.ones(1, device="cuda")
create = torch.distributed.ProcessGroupNCCL.__init__

def record_timeout(group, store, rank, world, options):
    with open({log!r}, "a") as log:
        print(CONSTANT.device.index, options._timeout.total_seconds(), file=log)
    create(group, store, rank, world, options)

torch.distributed.ProcessGroupNCCL.__init__ = record_timeout

class Task(Faulty):
    def __init__(self):
        super().__init__("")
"""


@pytest.mark.full
def test_the_task_is_imported_before_cuda_starts_and_every_group_has_a_timeout(tmp_path):
    log = tmp_path / "timeouts"
    (tmp_path / "task.py").write_text(SETUP_TASK.format(log=str(log)))
    settings = RUN | {"steps": 1, "deadline_s": 1000}
    weft.run(f"{tmp_path}/task.py:Task", LAYOUTS["mesh"][0], workers=4, run_dir=tmp_path / "run", **settings)
    gpus, timeouts = zip(*map(str.split, log.read_text().splitlines()))
    assert set(gpus) == set("0123")
    assert all(10_000 < float(timeout) < 15_000 for timeout in timeouts)


DEAD_PEER = """
import datetime, os, sys, threading, time
import torch, torch.distributed as dist

rank = int(os.fork() == 0)
torch.cuda.set_device(rank)
timeout = datetime.timedelta(seconds=4)
dist.init_process_group("nccl", store=dist.FileStore(sys.argv[1], 2), rank=rank, world_size=2, timeout=timeout)
other = dist.new_group(timeout=timeout)
for group in (None, other):
    dist.all_reduce(torch.ones(1).cuda(), group=group)
if rank:
    time.sleep(0.5)
    os._exit(0)
os.wait()
threading.Thread(target=lambda: (other.shutdown(), print("returned", flush=True))).start()
dist.all_reduce(torch.ones(1).cuda())
print("returned", flush=True)
"""


@pytest.mark.full
def test_the_simulator_hangs_on_a_dead_peer_until_its_watchdog_aborts(tmp_path):
    if "SIMULATED_GPUS" not in os.environ:
        pytest.skip("needs the simulator")
    command = [sys.executable, "-c", DEAD_PEER, tmp_path / "store"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, cwd=tmp_path)
    assert (done.returncode, done.stdout) == (-signal.SIGABRT, ""), done.stderr
    assert "Watchdog caught" in done.stderr
