"""Exporting a run's model for plain PyTorch: the file's content, the choice of checkpoint, and errors."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, load_model
from tests.support.command_line import weft_command
from tests.support.reference import Regression
from tests.support.tiers import rest_full
from torch import Tensor, nn

import weft
from weft.errors import CheckpointError, ConfigError, MemberFailed, RunFolderError, UnknownName
from weft.finished_run.difference import final_parameters
from weft.tasks.codelm import CodeLM
from weft.testing import raise_error


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Checkpoints of steps 2, 4, 6."""
    run_dir = tmp_path_factory.mktemp("export") / "run"
    weft.run(Regression(), cluster="inprocess", workers=2, steps=6, save_every=2, run_dir=run_dir)
    return run_dir


def test_export_loads_in_plain_torch(tmp_path: Path, finished: Path) -> None:
    done = weft.export(finished, output=tmp_path / "deep" / "m.safetensors")
    state = load_file(done.path)
    assert {n: t.tolist() for n, t in state.items()} == {n: t.tolist() for n, t in final_parameters(finished).items()}
    Regression().model().load_state_dict(state)
    with safe_open(done.path, "pt") as file:
        assert file.metadata() == {"format": "pt", "task": "Regression", "step": "6", "weft": weft.__version__}
    assert (done.step, done.num_tensors, done.bytes) == (6, 4, done.path.stat().st_size)
    assert [p.name for p in done.path.parent.iterdir()] == ["m.safetensors"], "nothing half written"


def test_export_of_a_given_step(tmp_path: Path, finished: Path) -> None:
    first, last = (
        load_file(weft.export(finished, output=tmp_path / f"{step}", step=step).path) for step in (2, 6)
    )  # fmt: skip
    assert not torch.equal(first["0.weight"], last["0.weight"])
    with pytest.raises(CheckpointError, match=r"has no checkpoint for step 3\. Available steps: 2, 4, 6\."):
        weft.export(finished, output=tmp_path / "3", step=3)


@pytest.mark.smoke
@pytest.mark.parametrize("positions", rest_full(["learned", "rotary"]))
def test_a_tied_head_is_stored_once_and_stays_tied(tmp_path: Path, positions: str) -> None:
    task = CodeLM(size="tiny", seq_len=16, test_windows=8, positions=positions)
    weft.run(task, cluster="inprocess", workers=2, steps=2, batch=4, run_dir=tmp_path / "run")
    done = weft.export(tmp_path / "run")
    assert "embed.weight" in load_file(done.path)
    assert "head.weight" not in load_file(done.path)
    model = task.model()
    load_model(model, done.path)
    assert model.head.weight is model.embed.weight
    as_torch = task.model()
    as_torch.load_state_dict(torch.load(weft.export(tmp_path / "run", "torch").path))
    truth = final_parameters(tmp_path / "run")
    for each in (model, as_torch):
        assert all(torch.equal(t, truth[n]) for n, t in each.state_dict().items() if n in truth)


class Unusual(Regression):
    """A model with channels-last weights, equal but untied parameters, an integer buffer and optional extra state."""

    def __init__(self, extra: bool = False) -> None:
        super().__init__()
        self.extra = extra

    def model(self) -> nn.Module:
        model = nn.Sequential(
            nn.Linear(6, 4),
            nn.Unflatten(1, (4, 1, 1)),
            nn.Conv2d(4, 4, 1),
            nn.Flatten(),
            Versioned() if self.extra else Twins(),
        )
        return model.to(memory_format=torch.channels_last)


class Twins(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = nn.Parameter(torch.ones(4)), nn.Parameter(torch.ones(4), requires_grad=False)
        self.c = nn.Parameter(torch.ones(4), requires_grad=False)
        self.register_buffer("count", torch.tensor(7))

    def forward(self, x: Tensor) -> Tensor:
        return (x * self.a * self.b * self.c).sum(1, keepdim=True)


class Versioned(Twins):
    def get_extra_state(self) -> dict[str, int]:
        return {"version": 2}

    def set_extra_state(self, state: dict[str, int]) -> None: ...


def test_equal_tensors_are_not_treated_as_tied(tmp_path: Path) -> None:
    weft.run(Unusual(), cluster="inprocess", workers=1, steps=2, run_dir=tmp_path / "run")
    model = Unusual().model()
    state = load_file(weft.export(tmp_path / "run").path)
    model.load_state_dict(state)
    assert state["4.b"].equal(state["4.c"])
    assert state["4.count"] == 7


@pytest.mark.full
def test_non_tensor_state_is_rejected_for_safetensors(tmp_path: Path) -> None:
    weft.run(Unusual(extra=True), cluster="inprocess", workers=1, steps=2, run_dir=tmp_path / "run")
    with pytest.raises(ConfigError, match="4._extra_state is not one. Use --to torch"):
        weft.export(tmp_path / "run")
    assert not (tmp_path / "run" / "model.safetensors").exists()
    assert torch.load(weft.export(tmp_path / "run", "torch").path)["4._extra_state"] == {"version": 2}


def test_overwriting_requires_force(tmp_path: Path, finished: Path) -> None:
    (tmp_path / "mine").write_text("mine")
    with pytest.raises(ConfigError, match=r"mine' already exists. Pass --force \(force=True"):
        weft.export(finished, output=tmp_path / "mine")
    assert (tmp_path / "mine").read_text() == "mine"
    assert load_file(weft.export(finished, output=tmp_path / "mine", force=True).path)


@pytest.mark.parametrize(
    ("settings", "kind", "says"),
    [
        ({"to": "safetensor"}, UnknownName, "Unknown format 'safetensor'. Did you mean 'safetensors'"),
        ({"output": "."}, ConfigError, "is a folder"),
        ({"output": "dangling/m.safetensors"}, CheckpointError, "Cannot write dangling/m.safetensors"),
        ({"output": "file/m.safetensors"}, CheckpointError, "Cannot write file/m.safetensors"),
    ],
)
def test_invalid_format_or_output_is_rejected(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    finished: Path,
    settings: dict[str, Any],
    kind: type[Exception],
    says: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    (tmp_path / "dangling").symlink_to("missing")
    with pytest.raises(kind, match=says):
        weft.export(finished, **settings)


@pytest.mark.full
def test_a_run_that_has_saved_nothing(tmp_path: Path) -> None:
    with pytest.raises(RunFolderError):
        weft.export(tmp_path)
    with pytest.raises(MemberFailed):
        weft.run(Regression(), cluster="inprocess", steps=6, run_dir=tmp_path / "run", faults=[raise_error(0, 2)])
    with pytest.raises(CheckpointError, match="has no checkpoint yet"):
        weft.export(tmp_path / "run")


@pytest.mark.multiprocess
def test_command_exports_after_resuming_under_another_pattern(tmp_path: Path) -> None:
    """Train with allreduce, resume with sharded, then export. A damaged checkpoint is skipped with a warning."""
    run_dir = tmp_path / "run"
    job: dict[str, Any] = {"workers": 1, "steps": 8, "batch": 60, "save_every": 2}
    with pytest.raises(MemberFailed):
        weft.run("digits-mlp", run_dir=run_dir, faults=[raise_error(rank=0, step=6)], **job)
    command = ["resume", str(run_dir), "--pattern", "sharded", "-o", "replicas=2", "--workers", "2", "--json"]
    done = weft_command(*command, check=True)
    assert json.loads(done.stdout.splitlines()[-1])["world"] == 2
    assert "Resuming from step 4 of allreduce with 1 worker" in done.stderr
    newest = run_dir / "checkpoints" / "step-00000008" / "worker-0.safetensors"
    newest.write_bytes(newest.read_bytes()[:-1])
    done = weft_command("export", str(run_dir), "--output", str(tmp_path / "m"), "--json", check=True)
    assert json.loads(done.stdout)["step"] == 6
    assert "Skipped a checkpoint that cannot be loaded" in done.stderr
    assert weft_command("export", str(run_dir), "--to", "torch", "--step", "6", check=True).stdout.startswith(
        str(run_dir / "model.pt")
    )
