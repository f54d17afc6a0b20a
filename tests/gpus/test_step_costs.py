"""A steady step on GPUs costs no more than under plain DDP and FSDP2."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.step_costs import BATCH, COUNTED_STEP, STEPS, Counted

import weft
from weft import AllReduce, LocalSGD, Mesh, Sharded, Tensor

pytestmark = [pytest.mark.gpus(4), pytest.mark.multiprocess, pytest.mark.warm]


def costs_of(folder, pattern, workers, width=32, depth=8, frozen=0, steps=STEPS):
    if "SIMULATED_GPUS" not in os.environ:
        pytest.skip("Only the simulated device counts synchronizations and collectives.")
    path = folder / "weft.json"
    settings = {"batch": BATCH, "steps": steps, "save_every": 0, "restarts": 0}
    task = Counted(path, width, depth, frozen)
    weft.run(task, pattern, workers=workers, device="cuda", run_dir=folder / "run", **settings)
    return json.loads(path.read_text())


@pytest.mark.ci
@pytest.mark.parametrize(
    ("peer", "pattern", "workers", "width"),
    [
        pytest.param("ddp", AllReduce(clip_norm=1.0, accumulate=2), 2, 512, id="ddp"),
        pytest.param("fsdp", Sharded(clip_norm=1.0), 2, 64, id="fsdp"),
        pytest.param(
            "hsdp", Sharded(clip_norm=1.0, accumulate=2, replicas=2), 4, 64, id="hsdp", marks=pytest.mark.full
        ),
    ],
)
def test_costs_match_plain_pytorch(tmp_path, peer, pattern, workers, width):
    actual = costs_of(tmp_path, pattern, workers, width)
    arguments = [tmp_path / "plain.json", peer, workers, pattern.accumulate, width, 8]
    command = [sys.executable, "-m", "tests.support.step_costs", *map(str, arguments)]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True, timeout=250)
    plain = json.loads((tmp_path / "plain.json").read_text())
    print(f"Weft: {actual}\n{peer}: {plain}")

    assert actual["syncs"] == 1
    votes = 0 if peer == "ddp" else pattern.accumulate  # on the blocks that the workers have run
    assert actual["host_collectives"] == 1 + votes
    for name in ("collectives", "bytes", "bytes_after_backward", "peak_bytes"):
        assert 0 < actual[name] <= 1.1 * plain[name], name
    if peer == "ddp":  # its own peak is in the set-up, and would hide a second copy of the gradients
        assert actual["peak_bytes"] < 2.2 * actual["bytes"]


@pytest.mark.parametrize(
    ("pattern", "workers", "host_collectives"),
    [
        pytest.param(AllReduce(overlap="off"), 2, 1, id="no-overlap"),
        pytest.param(AllReduce(autocast="fp16", clip_norm=1.0), 2, 2, id="fp16"),
        pytest.param(LocalSGD(every=20, island=2), 2, 1, id="island"),
        pytest.param(Sharded(reshard=False, recompute=True, autocast="fp16"), 2, 3, id="sharded-fp16"),
        pytest.param(Tensor(clip_norm=1.0), 2, 1, id="tensor"),
        pytest.param(Mesh(data=2, tensor=2), 4, 1, id="data-tensor"),
        pytest.param(AllReduce(compress="sign"), 3, 1, id="sign"),
        pytest.param(AllReduce(compress="bf16"), 2, 1, id="bf16"),
        pytest.param(AllReduce(compress="topk:0.01"), 3, 1, id="topk"),
        pytest.param(Mesh(data=3, compress="qsgd:7"), 3, 1, id="data-qsgd", marks=pytest.mark.soak),
    ],
)
def test_a_step_synchronizes_once(tmp_path, pattern, workers, host_collectives):
    costs = costs_of(tmp_path, pattern, workers, depth=3)
    assert (costs["syncs"], costs["host_collectives"]) == (1, host_collectives)


@pytest.mark.soak
def test_quantized_buckets_leave_early_and_synchronize_once(tmp_path):
    costs = costs_of(tmp_path, AllReduce(compress="int8"), 3, width=512)
    assert (costs["syncs"], costs["host_collectives"]) == (1, 1)
    assert costs["bytes_after_backward"] < costs["bytes"] / 2


def test_the_operations_of_int8_grow_neither_with_a_bucket_nor_with_the_workers(tmp_path):
    small = costs_of(tmp_path, AllReduce(compress="int8"), 3, width=64, depth=1, steps=COUNTED_STEP)
    (tmp_path / "large").mkdir()
    large = costs_of(tmp_path / "large", AllReduce(compress="int8"), 4, width=768, depth=1, steps=COUNTED_STEP)
    assert large["operations"] <= small["operations"] + 5


def test_comparing_the_replicas_does_not_wait_for_each_frozen_tensor(tmp_path):
    costs = costs_of(tmp_path, AllReduce(), 2, depth=8, frozen=7)
    assert costs["syncs"] < costs["checked_syncs"] < 7
