"""The four commands of the README's "Use your existing script", on a plain DistributedDataParallel script."""

import json
import re
import shlex
from pathlib import Path

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.reference import distance
from tests.support.scripts.toy_script import METRIC, write_script

import weft
from weft.tools.comparison.folder import read

pytestmark = [pytest.mark.ci, pytest.mark.multiprocess, pytest.mark.warm]

README = (Path(__file__).parents[2] / "README.md").read_text()
SECTION = README.partition("## Use your existing script")[2].partition("\n## ")[0]
LAUNCH, LOCAL_SGD, COMPARE, TUNE = (
    shlex.split(line, comments=True)[1:] for line in re.findall(r"^weft .*", SECTION, re.MULTILINE)
)


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    write_script(tmp_path)
    monkeypatch.chdir(tmp_path)


def averaged_models(steps, every):
    """Train the script's model on the batches of two ranks in plain PyTorch, and average it every ``every`` steps."""
    models = []
    for _ in range(2):
        torch.manual_seed(0)
        models.append(torch.nn.Linear(4, 1))
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.1) for model in models]
    generators = [torch.Generator().manual_seed(rank) for rank in range(2)]
    for step in range(1, steps + 1):
        for model, optimizer, generator in zip(models, optimizers, generators):
            optimizer.zero_grad()
            model(torch.randn(8, 4, generator=generator)).square().mean().backward()
            optimizer.step()
        if step % every == 0 or step == steps:
            for first, second in zip(models[0].parameters(), models[1].parameters()):
                mean = (first.data + second.data) / 2
                first.data.copy_(mean)
                second.data.copy_(mean)
    return {f"module.{name}": tensor for name, tensor in models[0].state_dict().items()}


def run_last_line(done):
    return weft_command(*shlex.split(done.stdout.splitlines()[-1])[1:], check=True)


@pytest.mark.parametrize(
    ("command", "every"),
    [pytest.param(LAUNCH, 1, id="allreduce", marks=pytest.mark.cold), pytest.param(LOCAL_SGD, 20, id="localsgd")],
)
def test_launch_equals_plain_pytorch_and_names_the_bottleneck(command, every):
    done = weft_command(*command, "--steps", "80", check=True)  # 40 on each worker
    assert distance(torch.load("model.pt"), averaged_models(40, every)) < 1e-4
    (result,) = Path("runs").glob("*/result.json")
    bottleneck = json.loads(result.read_text())["bottleneck"]
    assert bottleneck
    assert bottleneck in " ".join(done.stderr.split())


@pytest.mark.hosts
def test_compare_prints_the_command_of_the_fastest_pattern():
    verb, *arguments = COMPARE
    shortened = ["--patterns", "allreduce,localsgd", "--rounds", "1", "--no-baseline"]
    done = weft_command(verb, *shortened, "--run-dir", "all", *arguments, check=True)
    found = read(Path("all"))
    assert {row.entry for row in found.ranking} == {"allreduce", "localsgd"}
    assert Path("model.pt").read_text() == "the user's model"
    run_last_line(done)
    trial = Path(found[found.advice.leaders[0]].trials[0].run_dir)
    assert distance(torch.load("model.pt"), torch.load(trial / "outputs" / "model.pt")) == 0


def test_tune_prints_the_command_of_the_best_learning_rate():
    done = weft_command(*TUNE, "--trials", "3", "--metric", METRIC, "--study", "study", check=True)
    study = weft.tune(study="study", show=True)
    errors = {trial.params["lr"]: trial.metrics["val_error"] for trial in study.trials if not trial.failure}
    assert len(set(errors.values())) > 1
    assert all(1e-4 <= lr <= 1 for lr in errors)
    assert float(run_last_line(done).stdout.split()[-1]) == min(errors.values())
