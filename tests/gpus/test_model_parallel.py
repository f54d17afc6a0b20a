"""The model-parallel patterns on GPUs: results, checkpoints, traffic, memory and failures."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from statistics import fmean

import pytest
import torch
from tests.support.patterns.exact_cases import CASES
from tests.support.patterns.gpu_runs import EQUAL, JOB, reference, rewind
from tests.support.patterns.pipeline import MaskedBlocks, TensorFactories
from tests.support.patterns.split import ByNorm, Compressible, ShortSequences, Split, Wide, WithDropout, train
from tests.support.reference import Regression, distance, train_reference
from tests.support.state_equality import assert_same
from torch import nn

import weft
from weft import Mesh, Pipeline, Sharded, Tensor
from weft.errors import MemberFailed
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.base import SplitPattern
from weft.testing import freeze

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm, pytest.mark.usefixtures("split_finely")]


def row(name, tier, task, pattern, workers, *values):
    marks = [getattr(pytest.mark, tier), pytest.mark.gpus(workers)]
    return pytest.param(task, pattern, workers, *values, id=name, marks=marks)


def plan_of(run_dir):
    return json.loads((run_dir / "plan.json").read_text())


def device_of(run_dir):
    return plan_of(run_dir)["members"][0]["device"]


class OwnAdamW(torch.optim.AdamW):
    """Not known to be elementwise, so its foreach kernels get both DTensors and plain tensors."""


class WithOwnAdamW(Wide):
    def optimizer(self, params):
        return OwnAdamW(params, lr=0.01)


@pytest.mark.parametrize(
    ("task", "pattern", "workers"),
    [
        row("sharded", "ci", Split("adamw"), Sharded(), 2),
        row("tensor", "ci", WithOwnAdamW(), Tensor(), 2),
        row("pipeline", "ci", MaskedBlocks("adamw"), Pipeline(schedule="zbv", microbatches=5), 2),
        row("tensor x pipeline", "ci", Split("adamw"), Mesh(tensor=2, pipeline=2, schedule="1f1b"), 4),
        row("sharded x tensor", "soak", ByNorm(), Mesh(sharded=2, tensor=2), 4),
    ],
)
def test_equals_one_process_and_resumes_exactly(tmp_path, task, pattern, workers):
    run_dir = tmp_path / "run"
    first = weft.run(task, pattern, workers=workers, run_dir=run_dir, device="cuda", save_every=3, **JOB)
    expected = {name: t.clone() for name, t in final_parameters(run_dir).items()}
    assert distance(expected, reference(task)) <= EQUAL

    rewind(run_dir)
    second = weft.resume(run_dir, task=task)
    assert [e.values["step"] for e in read_events(run_dir / "events.jsonl") if e.kind == "resumed"] == [3]
    assert_same(final_parameters(run_dir), expected)
    assert second.metrics == first.metrics


@pytest.mark.soak
@pytest.mark.parametrize(
    ("make", "pattern", "settings", "tolerance"),
    [
        pytest.param(*case.values, id=case.id, marks=pytest.mark.gpus(case.values[2]["workers"]))
        for case in CASES
        if isinstance(case.values[1], SplitPattern) and case.values[0] is not TensorFactories  # that task calls .cpu()
    ],
)
def test_cpu_reference_cases_equal_one_process_on_gpus(tmp_path, make, pattern, settings, tolerance):
    settings = settings | {"device": "cuda", "link": "auto"}
    result = weft.run(make(), pattern, run_dir=tmp_path / "run", **settings)
    sizes = {"steps": settings["steps"], "batch": settings["batch"], "dtype": getattr(torch, settings["dtype"])}
    expected = train_reference(make(), run_seed=settings["seed"], clip=pattern.clip_norm, **sizes)
    assert distance(final_parameters(result.run_dir), expected) <= tolerance


@pytest.mark.gpus(2)
def test_a_checkpoint_moves_to_the_cpu_and_back(tmp_path):
    task, run_dir = Split("adamw"), tmp_path / "run"
    weft.run(task, Sharded(), workers=2, run_dir=run_dir, save_every=2, **JOB)
    devices = [device_of(run_dir)]
    for checkpoints, pattern, link in ((2, Sharded(), "shm"), (1, Tensor(), "nccl")):  # the link decides the device
        rewind(run_dir, checkpoints)
        weft.resume(run_dir, task=task, pattern=pattern, link=link)
        devices.append(device_of(run_dir))
    assert devices == ["cuda", "cpu", "cuda"]
    assert distance(final_parameters(run_dir), reference(task)) <= EQUAL


class Large(Regression):
    """17 MB of parameters in float64."""

    def model(self):
        pairs = (
            nn.Sequential(nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 256), nn.LayerNorm(256)) for _ in range(16)
        )
        return nn.Sequential(nn.Linear(6, 256), *pairs, nn.Linear(256, 1))

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=1e-4)


@pytest.mark.parametrize(
    ("task", "pattern", "workers"),
    [
        row("sharded", "soak", Large(), Sharded(), 4),
        row("pipeline", "soak", Large(), Pipeline(schedule="1f1b", microbatches=1), 4),
    ],
)
def test_the_model_need_not_fit_on_one_gpu(tmp_path, monkeypatch, task, pattern, workers):
    if "SIMULATED_GPUS" not in os.environ:
        pytest.skip("Only a simulated GPU can be made small.")
    monkeypatch.setenv("SIMULATED_GPU_BYTES", str(8 * sum(p.numel() for p in task.model().parameters()) - 1))
    weft.run(
        task, pattern, workers=workers, run_dir=tmp_path / "run", device="cuda", save_every=1, **JOB | {"steps": 2}
    )
    rewind(tmp_path / "run")
    weft.resume(tmp_path / "run", task=task)
    assert distance(final_parameters(tmp_path / "run"), reference(task, steps=2)) <= EQUAL


@pytest.mark.parametrize(
    ("task", "pattern", "workers", "groups"),
    [
        row("sharded x tensor", "soak", Compressible(), Mesh(sharded=2, tensor=2), 4, ["sharded", "tensor"]),
        row(
            "data x pipeline", "soak", Compressible(), Mesh(data=2, pipeline=2, microbatches=2), 4, ["data", "pipeline"]
        ),
    ],
)
def test_sent_bytes_match_the_plan(tmp_path, task, pattern, workers, groups):
    """Two runs differ by one steady step. The first steps also send checks."""
    ticks = {}
    for steps, folder in ((2, tmp_path / "shorter"), (3, tmp_path / "run")):
        job = JOB | {"batch": 64, "steps": steps}
        weft.run(task, pattern, workers=workers, run_dir=folder, device="cuda", save_every=0, **job)
        ticks[steps] = [e.values["sent"] for e in read_events(folder / "events.jsonl") if e.kind == "ticks"]

    def sent_in(steps, group):
        links = [item for tick in ticks[steps] for item in tick.items()]
        return sum(n for name, n in links if name == group or (group == "pipeline" and ">" in name))

    for group in groups:
        sent = sent_in(3, group) - sent_in(2, group)
        planned = fmean(link["bytes_per_step"] for link in plan_of(tmp_path / "run")["links"] if link["group"] == group)
        assert sent / workers == pytest.approx(planned, rel=0.05, abs=1024), group  # the plan omits message headers


@pytest.mark.parametrize(
    ("task", "pattern", "workers"),
    [
        row("tensor", "soak", WithDropout(), Tensor(), 2),
        row("sequence", "soak", ShortSequences(dropout=0.4), Tensor(sequence=True), 2),
    ],
)
def test_tensor_parallel_dropout_equals_a_single_gpu(tmp_path, task, pattern, workers):
    on_gpus = partial(train, device="cuda")
    expected = on_gpus(tmp_path / "one", task, weft.AllReduce(), 1)
    assert distance(on_gpus(tmp_path / "run", task, pattern, workers), expected) <= EQUAL


class Stuck(Wide):
    def loss(self, model, batch):
        if torch.distributed.is_initialized() and torch.distributed.get_rank() == 1:
            time.sleep(200)
        return super().loss(model, batch)


@pytest.mark.parametrize(
    ("task", "pattern", "workers", "faults", "message"),
    [
        row("frozen shard", "soak", Wide(), Sharded(), 2, [freeze(rank=1, step=3)], "Worker 1 failed"),
        row("stuck stage", "soak", Stuck(), Pipeline(schedule="1f1b"), 2, [], "Worker 1 failed .* DeadlineExceeded"),
    ],
)
def test_a_failure_is_reported_by_weft_and_not_by_nccl(tmp_path, task, pattern, workers, faults, message):
    with pytest.raises(MemberFailed, match=message) as caught:
        train(tmp_path / "run", task, pattern, workers, device="cuda", faults=faults, deadline_s=10.0, restarts=0)
    assert "SIGABRT" not in str(caught.value)


SCRIPTS = """
import sys
from functools import partial
from pathlib import Path
from tests.support.scripts import attached_scripts as laws

def on_gpus(script, attach):
    run = attach()
    assert isinstance(run, laws.Plain) or run.device.type == "cuda"
    return {name: t.cpu() for name, t in script(lambda: run).items()}

scripts = {kind: partial(laws.train, kind=kind) for kind in ("tokens", "accumulates", "overflow", "reentrant", *laws.SKIPS)}
scripts |= {"own checkpoints": laws.own_checkpoints, "only blocks": laws.skips_with_only_blocks}
laws.check_equal({name: partial(on_gpus, each) for name, each in scripts.items()}, Path(sys.argv[1]), 2, "sharded")
"""


@pytest.mark.gpus(2)
def test_attached_scripts_equal_plain_pytorch(tmp_path):
    root = Path(__file__).parents[2]
    subprocess.run([sys.executable, "-c", SCRIPTS, tmp_path], cwd=root, check=True, timeout=250)
