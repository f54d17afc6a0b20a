"""The allreduce pattern and the NCCL link on GPUs: results, synchronizations, traffic and failures."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from itertools import pairwise

import pytest
import torch
from tests.support.reference import Augmented, Odd, Regression, distance, train_reference
from tests.support.state_equality import assert_same
from tests.support.training import EQUAL
from torch import nn

import weft
from weft import AllReduce, Gossip
from weft.comm.nccl_progress import RECORDER
from weft.errors import WeftError
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.testing import kill

pytestmark = [pytest.mark.gpus(2), pytest.mark.multiprocess, pytest.mark.warm]
RUN = {"workers": 2, "device": "cuda", "dtype": "float64", "steps": 10, "seed": 3}
FOUR = pytest.mark.gpus(4)


class Wide(Regression):
    """A model with three buckets in float64."""

    def model(self):
        sizes = [6, 1850, 1850, 1850, 1]
        return nn.Sequential(*(layer for a, b in pairwise(sizes) for layer in (nn.Linear(a, b), nn.Tanh())))


class OnlySparse(Odd):
    """A model without dense gradients, and therefore without buckets."""

    def model(self):
        return nn.Embedding(12, 4, sparse=True)

    def loss(self, model, batch):
        return (model(batch["token"]) - batch["x"]).pow(2).mean()

    def num_examples(self, batch):
        return len(batch["x"])


class Normalized(Regression):
    def model(self):
        return nn.Sequential(nn.Linear(6, 600), nn.BatchNorm1d(600), nn.Tanh(), nn.Linear(600, 1))


@pytest.mark.parametrize(
    ("task", "pattern", "settings"),
    [
        pytest.param(Odd(), AllReduce(), {"batch": 17}, marks=pytest.mark.ci, id="unused-tied-sparse"),
        pytest.param(Regression(), AllReduce(accumulate=2, clip_norm=0.05), {"workers": 4}, marks=FOUR, id="clip"),
        pytest.param(Regression("adamw"), AllReduce(overlap="off"), {"trace": True}, id="no-overlap-traced"),
        pytest.param(Regression(), AllReduce(), {"workers": 1}, id="one-worker"),
        pytest.param(Regression(), AllReduce(), {"balance": "auto"}, id="balanced"),
        pytest.param(Wide(), AllReduce(), {"steps": 2}, id="buckets"),
        pytest.param(
            Wide(),
            AllReduce(overlap="on", compress="topk:1:full"),
            {"steps": 3},
            id="gathered-buckets",
        ),
        pytest.param(
            Wide(),
            AllReduce(overlap="on", compress="blocks:1"),
            {"steps": 3},
            marks=pytest.mark.soak,
            id="summed-buckets",
        ),
        pytest.param(OnlySparse(), AllReduce(), {}, id="no-buckets"),
        pytest.param(OnlySparse(), AllReduce(), {"batch": len(Odd().data()[0]) - 1}, id="sparse-empty-batch"),
    ],
)
def test_equals_one_process(tmp_path, task, pattern, settings):
    settings = RUN | {"batch": 24} | settings
    result = weft.run(task, pattern, run_dir=tmp_path / "run", **settings)
    expected = train_reference(
        task, steps=settings["steps"], batch=settings["batch"], run_seed=3, clip=pattern.clip_norm
    )
    assert distance(final_parameters(result.run_dir), expected) <= EQUAL


def test_running_buffers_are_averaged_as_on_cpus(tmp_path):
    on_gpus = weft.run(Normalized(), run_dir=tmp_path / "gpus", **RUN)
    on_cpus = weft.run(Normalized(), run_dir=tmp_path / "cpus", **RUN | {"device": "cpu"})
    assert distance(final_parameters(on_gpus.run_dir), final_parameters(on_cpus.run_dir)) <= EQUAL


def test_restart_after_a_kill_is_bit_exact(tmp_path):
    expected = weft.run(Augmented("adamw"), run_dir=tmp_path / "uninterrupted", save_every=4, **RUN)
    faults = {"faults": [kill(rank=1, step=7)], "restarts": 1}
    result = weft.run(Augmented("adamw"), run_dir=tmp_path / "run", save_every=4, **faults, **RUN)
    assert any(e.kind == "restarted" for e in read_events(tmp_path / "run" / "events.jsonl"))
    assert_same(final_parameters(result.run_dir), final_parameters(expected.run_dir))


class Hanging(Regression):
    calls = 0

    def loss(self, model, batch):
        self.calls += 1
        if batch[0].device.index == 1 and self.calls == 3:
            time.sleep(60)
        return super().loss(model, batch)


def test_a_hang_is_reported_before_the_nccl_watchdog_aborts(tmp_path):
    with pytest.raises(WeftError, match=r"(?i)(worker|rank) 1") as caught:
        weft.run(Hanging(), run_dir=tmp_path / "run", restarts=0, deadline_s=3, **RUN)
    assert "DeadlineExceeded" in str(caught.value)
    assert "SIGABRT" not in str(caught.value)


class Missing(Regression):
    def data(self):
        train, test = super().data()
        train.tensors[0][100, 0] = float("nan")
        return train, test


def test_nan_in_a_micro_batch_is_reported_as_a_data_error(tmp_path):
    with pytest.raises(WeftError, match="the batch contains NaN"):
        weft.run(Missing(), AllReduce(accumulate=4), run_dir=tmp_path / "run", restarts=0, **RUN)


class Counting:
    """Records the synchronizations so far at the start of each training forward pass."""

    log = ""

    def loss(self, model, batch):
        if model.training and hasattr(torch.cuda, "simulated_syncs") and batch[0].is_cuda:
            with open(f"{self.log}.{batch[0].device.index}", "a") as file:
                print(torch.cuda.simulated_syncs(), file=file)
        return super().loss(model, batch)


class CountingNormalized(Counting, Normalized): ...


class CountingWide(Counting, Wide): ...


class CountingLogged(CountingNormalized):
    def loss(self, model, batch):
        loss = super().loss(model, batch)
        weft.Task.log(self, "double", 2 * loss)  # self.log is the task's own attribute
        return loss


@pytest.mark.parametrize(
    ("task", "pattern"),
    [
        pytest.param(CountingNormalized("adamw"), AllReduce(), marks=pytest.mark.ci, id="batchnorm"),
        pytest.param(CountingNormalized(), AllReduce(accumulate=2, clip_norm=1.0), id="accumulate-clip"),
        pytest.param(CountingWide(), AllReduce(), id="buckets"),
        pytest.param(CountingLogged(), AllReduce(accumulate=2), id="logged"),
    ],
)
def test_a_step_synchronizes_once(tmp_path, task, pattern):
    task.log = str(tmp_path / "syncs")
    weft.run(task, pattern, run_dir=tmp_path / "run", save_every=0, restarts=0, **RUN | {"steps": 8})
    if not (log := tmp_path / "syncs.1").exists():
        pytest.skip("Only the simulated device counts synchronizations.")
    counts = [int(line) for line in log.read_text().split()][:: pattern.accumulate]
    # Steps 2, 3 and 5 also read a checksum of the parameters, which happens after 1, 2, 4, 8, ... updates.
    # Steps 2, 4 and 8 read the two tensors of a batch before their forward pass, to compare it with the other workers'.
    assert [after - before for before, after in pairwise(counts[-8:])] == [3, 2, 4, 1, 2, 1, 3]
    ticks = [e.values for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "ticks"]
    assert sum(tick["compute_s"] for tick in ticks) > 0


@pytest.mark.parametrize(
    ("task", "pattern", "workers"),
    [
        pytest.param("digits-mlp", Gossip(graph="ring"), 4, marks=[FOUR, pytest.mark.ci], id="gossip"),
        pytest.param("digits-mlp", Gossip(graph="ring", compress="int8"), 4, marks=FOUR, id="gossip-int8"),
        pytest.param(Normalized("adamw"), AllReduce(), 2, id="allreduce"),
    ],
)
def test_sent_bytes_match_the_plan(tmp_path, task, pattern, workers):
    settings = {"workers": workers, "device": "cuda", "steps": 30, "save_every": 0, "restarts": 0}
    result = weft.run(task, pattern, run_dir=tmp_path / "run", **settings)
    (link,) = json.loads((tmp_path / "run" / "plan.json").read_text())["links"]
    assert result.bytes_sent / result.steps / workers == pytest.approx(link["bytes_per_step"], rel=0.03)


FROM_A_THREAD = """
from concurrent.futures import ThreadPoolExecutor
import torch
from weft.comm.torch_distributed import TorchDistLink

link = TorchDistLink(0, 1, "gloo", store=torch.distributed.HashStore(), host="127.0.0.1")
torch.cuda.set_device(1)
torch.accelerator.current_stream = lambda device=None, real=torch.accelerator.current_stream: (
    print(real(device).device) or real(device)
)

def call(tensor):
    with link._call("all_reduce", [tensor]):
        pass

ThreadPoolExecutor().submit(call, torch.ones(1, device="cuda")).result()
"""


@pytest.mark.soak
def test_a_background_thread_waits_for_its_own_gpu():
    assert subprocess.check_output([sys.executable, "-c", FROM_A_THREAD], text=True, timeout=100).split() == ["cuda:1"]


class FrozenBase(Regression):
    """It has 80 MB of frozen weights in float64."""

    def model(self):
        base = nn.Sequential(*(nn.Linear(500, 500) for _ in range(40))).requires_grad_(False)
        return nn.Sequential(nn.Linear(6, 500), base, nn.Linear(500, 1))


def test_the_first_broadcast_needs_no_copy_of_the_model(tmp_path, monkeypatch):
    monkeypatch.setenv("SIMULATED_GPU_BYTES", str(130_000_000))
    assert weft.run(FrozenBase(), run_dir=tmp_path / "run", **RUN | {"steps": 1}).steps == 1


class BadLastLayer(Wide):
    def loss(self, model, batch):
        if self.progress.step == 2 and self.device.index == 1:
            model[4].weight.register_hook(lambda gradient: gradient * torch.nan)
        return super().loss(model, batch)


def test_a_bad_gradient_in_an_early_bucket_names_only_its_rank(tmp_path):
    with pytest.raises(WeftError, match="A gradient is NaN or infinite on rank 1 at step 3"):
        weft.run(BadLastLayer(), run_dir=tmp_path / "run", restarts=0, **RUN)


class WaitsForItsBuckets(Regression):
    """Its backward pass waits for NCCL, as a device-wide synchronization does. Step 3 has one example."""

    def model(self):
        return nn.Sequential(nn.Linear(6, 2600), nn.Linear(2600, 2600), nn.Linear(2600, 1))

    def data(self):
        return [torch.utils.data.Subset(each, range(5)) for each in super().data()]

    def loss(self, model, batch):
        def wait(gradient):
            deadline = time.monotonic() + 30
            while RECORDER.read(with_entries=True).pending:
                assert time.monotonic() < deadline, "the other rank does not send its buckets"
                time.sleep(0.05)

        hidden = model[0](batch[0])
        if hidden.requires_grad:
            hidden.register_hook(wait)
        return model[1:](hidden).float().square().mean()


def test_a_rank_without_examples_sends_its_buckets_before_the_overflow_check(tmp_path):
    settings = RUN | {"dtype": "float32", "batch": 2, "steps": 3, "restarts": 0}
    assert weft.run(WaitsForItsBuckets(), AllReduce(autocast="fp16"), run_dir=tmp_path / "run", **settings).steps == 3
