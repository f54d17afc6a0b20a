"""A mistake in the machine's setup is named, and costs neither a restart nor a healthy GPU."""

import contextlib
import os
import subprocess
import sys

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.facts import MB
from tests.support.gpus import SIMULATOR
from tests.support.patterns.joining import events_of
from tests.support.reference import Regression
from torch import nn

import weft
from weft.errors import ConfigError, MemberFailed
from weft.tools.doctor.checks import Examiner

pytestmark = [pytest.mark.gpus(3), pytest.mark.multiprocess]
RUN = {"steps": 4, "batch": 24, "seed": 3, "dtype": "float64"}
SMALL_SHM = "ncclSystemError: x\nLast error:\nError while creating shared memory segment /dev/shm/nccl-a (size 9637888)"
NO_ROUTE = "ncclSystemError: x\nLast error:\nsocketStartConnect: Connect to 172.17.0.1<4000> failed"
NO_REASON = "ncclUnhandledCudaError: Call to CUDA function failed."


@pytest.fixture(autouse=True)
def small_gpus(with_gpus, monkeypatch):
    if "SIMULATED_GPUS" not in os.environ:
        pytest.skip("needs GPUs of a known size")
    monkeypatch.setenv("SIMULATED_GPU_BYTES", str(40 * MB))


class BrokenNccl(Regression):
    """NCCL cannot start on the ``gpus``. The file ``built`` appears if a worker builds its model."""

    def __init__(self, text, gpus, built):
        super().__init__()
        self.text = text
        self.gpus = gpus
        self.built = str(built)

    def __setstate__(self, state):
        vars(self).update(state)
        original = torch.distributed.ProcessGroupNCCL.allreduce

        def allreduce(*args):
            if torch.cuda.current_device() in self.gpus:
                raise torch.distributed.DistBackendError(self.text)
            return original(*args)

        torch.distributed.ProcessGroupNCCL.allreduce = allreduce

    def model(self):
        if torch.cuda.current_device() == 1:
            open(self.built, "w").close()
        return super().model()


@pytest.mark.parametrize(
    ("text", "pattern", "remedy"),
    [
        pytest.param(SMALL_SHM, "allreduce", "--shm-size", id="shm"),
        pytest.param(NO_ROUTE, "sharded", "NCCL_SOCKET_IFNAME", id="network"),
        pytest.param(NO_REASON, "allreduce", "NCCL_DEBUG", id="unknown", marks=pytest.mark.soak),
    ],
)
def test_nccl_that_fails_on_all_ranks_ends_the_run_before_the_model_is_built(tmp_path, text, pattern, remedy):
    with pytest.raises(MemberFailed) as caught:
        weft.run(BrokenNccl(text, [0, 1], tmp_path / "built"), pattern, workers=2, run_dir=tmp_path / "run", **RUN)
    assert text in caught.value.message
    assert remedy in caught.value.message
    assert not events_of(tmp_path / "run", "restarted")
    assert not (tmp_path / "built").exists()


BREAKS_NCCL = """
exec(open({simulator!r}).read())
replace_working_nccl = replace_nccl

def replace_nccl(torch):
    def allreduce(*args):
        raise torch.distributed.DistBackendError({text!r})

    replace_working_nccl(torch)
    torch.distributed.ProcessGroupNCCL.allreduce = allreduce
"""


@pytest.fixture
def broken_nccl(small_gpus, tmp_path, monkeypatch):
    """Break NCCL in all new processes, including those that load no task."""
    site = BREAKS_NCCL.format(simulator=str(SIMULATOR / "sitecustomize.py"), text=NO_ROUTE)
    (tmp_path / "sitecustomize.py").write_text(site)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)


TEMPORARY_WORKERS = {
    "while measuring the link": "--pattern auto",
    # With a choice of schedules, the measured step would decide whether the link is measured first.
    "in a trial of": "--pattern pipeline -o trial=always -o schedule=1f1b",
    "during the equivalence check": "--check-equivalence 2",
}


@pytest.mark.parametrize(("doing", "options"), TEMPORARY_WORKERS.items(), ids=["link", "trial", "equivalence"])
def test_temporary_workers_check_nccl_as_workers_do(broken_nccl, tmp_path, doing, options):
    done = weft_command("run", "digits-mlp", "--workers", "2", "--steps", "4", *options.split(), cwd=tmp_path)
    said = " ".join(done.stderr.split())
    assert done.returncode == 1, said
    assert doing in said
    assert "NCCL cannot start on any of the 2 workers" in said
    assert "NCCL_SOCKET_IFNAME" in said


def test_the_doctor_checks_nccl_as_workers_do(broken_nccl):
    examiner = Examiner({}, findings=[], insecure=False, timeout_s=120, on_begin=print)
    with contextlib.closing(examiner), pytest.raises(MemberFailed, match="NCCL cannot start on any of the 2 workers"):
        examiner.collectives("nccl", ["cuda:0", "cuda:1"])


@pytest.mark.soak
@pytest.mark.parametrize("text", [NO_REASON, NO_ROUTE], ids=["unknown", "network"])
def test_a_gpu_on_which_nccl_alone_fails_is_set_aside(tmp_path, text):
    task = BrokenNccl(text, [2], tmp_path / "built")
    assert weft.run(task, workers=3, device="cuda", run_dir=tmp_path / "run", **RUN).world == 2


SCRIPT = """
import torch, weft

def allreduce(*args):
    raise torch.distributed.DistBackendError({text!r})

torch.distributed.ProcessGroupNCCL.allreduce = allreduce
run = weft.attach()
model = torch.nn.Linear(2, 2).to(run.device)
run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
"""


def test_a_script_is_not_restarted_if_nccl_fails_on_all_ranks(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT.format(text=NO_ROUTE))
    command = [sys.executable, "-m", "weft", "launch", "--workers", "2", "--restarts", "3", "script.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert done.returncode
    assert "NCCL_SOCKET_IFNAME" in done.stderr
    assert "Restart 1" not in done.stdout + done.stderr


class BesideAnotherProgram(Regression):
    """Another program leaves ``left`` bytes of GPU 1, from the start or from step ``arrives``."""

    def __init__(self, left, arrives=0):
        super().__init__()
        self.left = left
        self.arrives = arrives

    def __setstate__(self, state):
        vars(self).update(state)
        if not self.arrives and torch.cuda.is_available():
            torch.cuda._lazy_call(self.occupy)

    def occupy(self):
        if torch.cuda.current_device() == 1 and not hasattr(torch.cuda, "other_program"):
            free, _ = torch.cuda.mem_get_info()
            taken = torch.cuda.other_program = torch.empty(free - self.left, dtype=torch.uint8, device="cuda")
            reserved = torch.cuda.memory_reserved
            torch.cuda.memory_reserved = lambda device=None: reserved(device) - len(taken)

    def loss(self, model, batch):
        if self.arrives and self.progress.step >= self.arrives:
            self.occupy()
        return super().loss(model, batch) + torch.zeros(MB, dtype=torch.uint8, device=self.device).sum()


def test_an_occupied_gpu_is_named_at_the_start(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,3")
    with pytest.warns(UserWarning, match="Another program is using GPU 3, which leaves 21 MB of its 41.9 MB"):
        weft.run(BesideAnotherProgram(left=20 * MB), workers=2, run_dir=tmp_path, **RUN)


def test_a_lack_of_memory_is_measured_on_the_gpu_that_has_it(tmp_path):
    task = BesideAnotherProgram(left=MB // 2, arrives=2)
    with pytest.raises(MemberFailed, match=r"GPU 1 had 5\d\d kB of 41.9 MB free.*CUDA_VISIBLE_DEVICES") as caught:
        weft.run(task, workers=2, restarts=0, run_dir=tmp_path, **RUN)
    assert "smaller" not in caught.value.message


def test_too_few_gpus_give_a_warning(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    with pytest.warns(UserWarning, match="uses no GPU, because torch sees 1 GPU here, but 2 workers need one each"):
        weft.run(Regression(), workers=2, run_dir=tmp_path, **RUN)


class NeedsAFifthCopy(Regression):
    """Its parameters take 9 MB."""

    def __init__(self, fused=None):
        super().__init__()
        self.fused = fused

    def model(self):
        return nn.Sequential(nn.Linear(6, 256), *(nn.Linear(256, 256) for _ in range(17)), nn.Linear(256, 1))

    def optimizer(self, params):
        return torch.optim.AdamW(params, fused=self.fused)


def test_a_foreach_step_that_does_not_fit_names_the_option_that_does(tmp_path):
    with pytest.raises(ConfigError, match=r"optimizer step 8.9\d MB(.|\n)*Pass fused=True"):
        weft.run(NeedsAFifthCopy(), "allreduce", run_dir=tmp_path / "foreach", **RUN)  # which rules out offloading
    assert weft.run(NeedsAFifthCopy(fused=True), run_dir=tmp_path / "fused", **RUN).steps == 4


class CudnnLstm(nn.LSTM):
    """Has cuDNN's rule for the backward pass, and its dropout, which does not use torch's generator."""

    def forward(self, x):
        states = torch.nn.functional.linear(x, self.weight_ih_l0)
        if self.training and self.dropout:
            states = states * (1 + os.urandom(1)[0] / 1000)
        if states.requires_grad and not self.training:
            states.register_hook(self.reject)
        return states

    def reject(self, gradient):
        raise RuntimeError("cudnn RNN backward can only be called in training mode")


class Recurrent(Regression):
    def model(self):
        return nn.Sequential(CudnnLstm(6, 2, num_layers=2, dropout=0.1), nn.Linear(8, 1))

    def loss(self, model, batch):
        if model.training and len(batch[0]) > 12:
            raise torch.OutOfMemoryError("CUDA out of memory.")
        return super().loss(model, batch)


def test_the_batch_of_a_cudnn_rnn_can_be_divided(tmp_path):
    with pytest.warns(UserWarning, match="now uses -o accumulate=2"):
        assert weft.run(Recurrent(), run_dir=tmp_path, **RUN).steps == 4
