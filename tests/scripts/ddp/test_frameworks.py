"""The four examples of docs/scripts.md under `weft launch` and under torchrun."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tests.support.reference import distance

from weft.events import read_events
from weft.scripts.recorder import LOCAL_COPIES

FRAMEWORKS = ("lightning", "sklearn.datasets", "transformers.models.gpt2.modeling_gpt2", "transformers.trainer")

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm(*FRAMEWORKS)]

EXAMPLES = Path(__file__).parents[3] / "examples" / "unmodified"
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
LAUNCH = [sys.executable, "-m", "weft", "launch", "--standalone"]
UNUSED = "register_parameter('unused', torch.nn.Parameter(torch.ones(3)))"
#: For each example: the edits that add an unused parameter, and the arguments of a short run.
KINDS = {
    "ddp": ({"model = DistributedDataParallel(net.to(device))": f"net.{UNUSED}\nmodel = DistributedDataParallel(net.to(device), find_unused_parameters=True)"}, "--epochs 2"),
    "accelerate": (
        {
            "import Accelerator": "import Accelerator, DistributedDataParallelKwargs as Options",
            "Accelerator(cpu": "Accelerator(kwargs_handlers=[Options(find_unused_parameters=True)], cpu",
            "optimizer = torch": f"model.{UNUSED}\noptimizer = torch",
        },
        "--epochs 2",
    ),
    "trainer": (
        {
            "    save_strategy=": "    ddp_find_unused_parameters=True,\n    save_strategy=",
            "trainer.train()": f"trainer.model.{UNUSED}\ntrainer.train()",
            "eval_steps=0.1": "eval_steps=0.5",
        },
        "--epochs 0.4 --width 64",
    ),
    "lightning": (
        {'"ddp"': '"ddp_find_unused_parameters_true"', "super().__init__()": f"super().__init__(); self.{UNUSED}"},
        "--epochs 2",
    ),
}  # fmt: skip


def train(folder, kind, launcher, name):
    """Run the example in float64 with gradient accumulation, and return the weights that it saves."""
    edits, arguments = KINDS[kind]
    text = (EXAMPLES / f"with_{kind}.py").read_text()
    for old, new in (edits | {"args = parser": "torch.set_default_dtype(torch.float64)\nargs = parser"}).items():
        assert old in text
        text = text.replace(old, new, 1)
    if launcher is TORCHRUN:
        # Plain PyTorch aborts if a Gloo thread frees its last tensor, which needs the GIL, while Python shuts down.
        text += "import time\ntime.sleep(1)\n"
    (folder / "train.py").write_text(text)
    command = [*launcher, "--nproc-per-node", "2", "train.py", *arguments.split(), "--accumulate", "2", "--out", name]
    env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1"}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr
    assert "weft: warning" not in done.stderr.replace(LOCAL_COPIES, "")
    saved = load_file(folder / name / "model.safetensors") if kind == "trainer" else torch.load(folder / name, "cpu")
    return saved.get("state_dict", saved)


@pytest.fixture(params=KINDS)
def kind(request):
    pytest.importorskip({"trainer": "transformers", "ddp": "torch"}.get(request.param, request.param))
    return request.param


@pytest.mark.ci
def test_the_result_is_that_of_torchrun(tmp_path, kind):
    expected = train(tmp_path, kind, TORCHRUN, "expected")
    found = train(tmp_path, kind, [*LAUNCH, "--run-dir", "run"], "found")
    assert found["unused"].dtype == torch.float64
    assert distance(found, expected) < 1e-9
    assert json.loads((tmp_path / "run" / "plan.json").read_text())["choices"]["link"] in ("shm", "tcp")


# Rounds at the end of each epoch add to the scheduled ones. Top-k sends indices, and small tensors in full.
LOCAL_SGD = ("-p localsgd -o every=10", 0.09, 0.16)
TOP_K = ("--compress topk:0.01", 0.01, 0.25)


@pytest.mark.parametrize(
    ("kind", "options", "low", "high"),
    [("ddp", *TOP_K), ("accelerate", *LOCAL_SGD), ("trainer", *LOCAL_SGD), ("lightning", *TOP_K)],
    indirect=["kind"],
)
@pytest.mark.cold  # Weft patches each framework while the script imports it
def test_it_trains_with_fewer_bytes(tmp_path, kind, options, low, high):
    metric = ["--metric", "val_accuracy=accuracy (.*)"] * (kind == "ddp")
    train(tmp_path, kind, [*LAUNCH, *options.split(), *metric, "--run-dir", "run"], "found")
    result, plan = (json.loads((tmp_path / "run" / f"{name}.json").read_text()) for name in ("result", "plan"))
    assert result["eval_loss"] < 4.5 if kind == "trainer" else result["val_accuracy"] > 0.7
    ticks = [e for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "ticks" and e.member == 0]
    assert low < sum(e.values["bytes_sent"] for e in ticks) / (result["steps"] * 8 * plan["num_trainable"]) < high


def test_patch_ddp_does_the_same_under_torchrun(tmp_path, monkeypatch):
    expected = train(tmp_path, "ddp", [*LAUNCH, "-p", "localsgd", "-o", "every=4"], "expected")
    call = "import weft\nweft.patch_ddp(weft.LocalSGD(every=4), run_dir='run')\ndist.init"
    monkeypatch.setitem(KINDS["ddp"][0], "dist.init", call)
    assert distance(train(tmp_path, "ddp", TORCHRUN, "found"), expected) == 0
    assert json.loads((tmp_path / "run" / "result.json").read_text())["steps"] == 48
