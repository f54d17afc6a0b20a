"""The example scripts of four frameworks, and the commands that launch them."""

import os
import subprocess
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file

from weft.scripts.recorder import LOCAL_COPIES

FRAMEWORKS = ("lightning", "sklearn.datasets", "transformers.models.gpt2.modeling_gpt2", "transformers.trainer")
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
