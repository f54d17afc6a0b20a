"""Runs the files and commands of docs/fine_tuning.md, with tiny models and a few workers on one host."""

from __future__ import annotations

import json
import re
import runpy
import shlex
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.models.pretrained import WORDS

import weft
from weft.finished_run.difference import final_parameters

pytestmark = pytest.mark.multiprocess

DOCS = Path(__file__).parents[1] / "docs"
PAGE = (DOCS / "fine_tuning.md").read_text()
COMMANDS = re.findall(r"^\$ weft (.*)", re.sub(r"\\\n +", "", PAGE), re.MULTILINE)
TASK, LOADING = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
DENSE = "Qwen/Qwen3-8B"
MIXTURE = "Qwen/Qwen3-30B-A3B"
SIZES = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "head_dim": 16}
HEADS = {"num_attention_heads": 2, "num_key_value_heads": 1}
#: Each model of the page, with the type and the further sizes of its tiny substitute.
MODELS = {
    DENSE: ("qwen3", {}),
    MIXTURE: ("qwen3_moe", {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}),
    "HuggingFaceTB/SmolLM2-135M-Instruct": ("llama", {}),
}
LENGTH = 8
TOY_SIZE = {
    "--workers 8": "--workers 2",
    "--workers 16": "--workers 4",
    r"(accumulate|experts)=\d+": r"\1=2",
    r" (-t length=|--batch |--steps |--eval-every )\d+": "",
    r" --hosts \S+ --insecure": "",  # tests/clusters/hosts/ covers ssh
}
TIMEOUT_S = 600


@pytest.fixture(scope="module", autouse=True)
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Change to a directory with the page's files. A model's folder takes precedence over the hub."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HUB_OFFLINE", "1")
        pytest.importorskip("peft")
        import transformers

        patch.chdir(tmp_path_factory.mktemp("fine_tuning"))
        patch.syspath_prepend(Path.cwd())
        Path("tune.py").write_text(TASK)
        (chunked_loss,) = re.findall(r"```python\n(.*?)```", (DOCS / "chunked_loss.md").read_text(), re.DOTALL)
        Path("language_model.py").write_text(chunked_loss)
        np.save("tokens.npy", np.random.default_rng(0).integers(len(WORDS), size=128 * LENGTH))

        torch.manual_seed(0)
        for name, (family, sizes) in MODELS.items():
            # Large weights make the loss depend on each of them.
            config = transformers.AutoConfig.for_model(family, **SIZES, **HEADS, **sizes, initializer_range=0.2)
            transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(name)
        transformers.BertTokenizer(vocab={word: k for k, word in enumerate(WORDS)}).save_pretrained(DENSE)

        modules = ["peft", *(f"transformers.models.{family}.modeling_{family}" for family, _ in MODELS.values())]
        if find_spec("bitsandbytes"):  # peft imports it for each adapter
            modules.append("bitsandbytes")
        with weft.warm(modules):
            yield
        for module in ("tune", "language_model"):
            sys.modules.pop(module, None)


def commands(verb: str) -> list[str]:
    return [command for command in COMMANDS if command.startswith(f"{verb} ")]


def run_weft(command: str, device: str = "cpu") -> str:
    """Run a command that must print no warning, and return its standard output."""
    arguments = shlex.split(command.replace("--device cuda", f"--device {device}"))
    if device == "cpu":
        done = weft_command(*arguments)
    else:  # only a new process sees the simulated GPUs
        program = [sys.executable, "-m", "weft"]
        done = subprocess.run([*program, *arguments], capture_output=True, text=True, timeout=TIMEOUT_S)
    output = done.stderr + done.stdout
    assert done.returncode == 0, output
    assert "warning" not in output.lower(), output
    return done.stdout


def train(command: str, run: Path, device: str) -> None:
    for written, here in TOY_SIZE.items():
        command = re.sub(written, here, command)
    run_weft(f"{command} -t length={LENGTH} --batch 4 --steps 2 --eval-batch 32 --run-dir {run}", device)


def export_and_load(run: Path) -> Any:
    """Return the model that the page's export and its Python block make of a run."""
    (export,) = commands("export")
    folder = f"{run}-exported"
    run_weft(export.replace("runs/tune", str(run)).replace("tuned", folder))
    names: dict[str, Any] = {}
    exec(LOADING.replace('"tuned"', repr(folder)), names)
    assert Path(folder, "tokenizer.json").exists()
    return names["model"]


def assert_has_the_reported_loss(model: Any, run: Path) -> None:
    """Compare the model's own loss with the chunked one of the run, both in 16 bits."""
    _, validation = runpy.run_path("tune.py")["Tune"](length=LENGTH).data()
    loss = model(**torch.utils.data.default_collate(validation)).loss.item()
    assert loss == pytest.approx(json.loads((run / "result.json").read_text())["loss"], abs=0.02)


@pytest.mark.parametrize("command", commands("explain"), ids=["one_host", "two_hosts", "long", "experts"])
def test_a_plan_ends_with_a_command(command: str) -> None:
    output = run_weft(re.sub(r" -t length=\d+", "", command) + f" -t length={LENGTH}")
    printed = output.splitlines()[-1]
    assert printed.startswith("weft run tune.py ")
    assert " --device cuda " in printed
    assert "\nmissing " not in output  # the trace has covered the loss


RUNS = dict(zip(["small", "one_host", "two_hosts", "experts"], commands("run"), strict=True))
#: The simulator cannot run the grouped experts of transformers.
ON_GPUS = [
    pytest.param(name, "cuda", marks=[pytest.mark.soak, pytest.mark.gpus(count)])
    for name, count in {"one_host": 2, "two_hosts": 4}.items()
]


@pytest.mark.parametrize(("case", "device"), [*((name, "cpu") for name in RUNS), *ON_GPUS])
def test_a_run_exports_its_trained_weights(case: str, device: str, tmp_path: Path) -> None:
    import transformers

    run = tmp_path / "run"
    train(RUNS[case], run, device)
    if case == "one_host":
        (resume,) = commands("resume")
        run_weft(resume.replace("runs/tune", str(run)) + " --steps 3", device)
        assert json.loads((run / "result.json").read_text())["steps"] == 3

    model = export_and_load(run)
    source = next((name for name in MODELS if name in RUNS[case]), DENSE)
    initial = transformers.AutoModelForCausalLM.from_pretrained(source).state_dict()
    trained = final_parameters(run)
    assert model.state_dict().keys() == initial.keys()
    for name, exported in model.state_dict().items():
        assert torch.equal(exported, trained[name].bfloat16()), name
        assert 0 < (trained[name] - initial[name]).abs().max() < 1e-3, f"{name} was not fine-tuned"
    assert any(not torch.equal(exported, initial[name]) for name, exported in model.state_dict().items())
    assert_has_the_reported_loss(model, run)


def test_a_mixture_with_lora_exports_its_trained_adapter(tmp_path: Path) -> None:
    run = tmp_path / "run"
    train(RUNS["experts"] + " -t lora=true", run, "cpu")

    model = export_and_load(run)
    trained = final_parameters(run)
    adapter = {name: tensor for name, tensor in model.state_dict().items() if "lora_" in name}
    assert len(adapter) == 4 * SIZES["num_hidden_layers"]
    for name, exported in adapter.items():
        assert torch.equal(exported.bfloat16(), trained[f"base_model.model.{name}"].bfloat16()), name
        assert exported.any(), f"{name} was not trained"
    assert_has_the_reported_loss(model, run)
