"""A validation that fails at the last step, a stop or a pause loses no training."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.reference import Regression, distance
from torch.optim.lr_scheduler import ReduceLROnPlateau
from typer.testing import CliRunner

import weft
from weft.cli import app
from weft.clusters.forked_process import STOP
from weft.clusters.interrupts import Interrupts
from weft.errors import CheckpointError
from weft.events import read_events
from weft.resilience import checkpoint
from weft.resilience.checkpoint_folder import PROVISIONAL
from weft.testing import raise_error

pytestmark = [pytest.mark.full, pytest.mark.filterwarnings("ignore:Splitting saves almost no memory")]

STEPS = 12
JOB: dict[str, Any] = {"workers": 2, "steps": STEPS, "dtype": "float64", "save_every": 0, "cluster": "inprocess"}
BEST = {"keep_best": "last:max", "eval_every": 4}
PROCESSES = {"cluster": "local"}


class Fragile(Regression):
    """Fails in the validation of ``step`` while ``flag`` exists. Each metric is best at the step that it names."""

    def __init__(self, flag: Path, how: str = "error", step: int = STEPS) -> None:
        super().__init__()
        self.flag = flag
        self.how = how
        self.step = step

    def evaluate(self, model: Any, batch: Any) -> Any:
        step = self.progress.step
        has_begun = (self.flag.parent / "run/events.jsonl").exists()  # the preflight tries the final validation too
        if has_begun and step == self.step and self.flag.exists():
            self.fail(len(batch[0]))
        return {"last": (step, 1), "first": (-step, 1)}

    def fail(self, batch_size: int) -> None:
        if self.how == "memory":
            if batch_size > 6:
                raise MemoryError
            return

        # A job that is killed as a whole leaves only what is on disk now.
        saved = checkpoint.list_checkpoints(self.flag.parent / "run/checkpoints")
        assert self.step in map(checkpoint.step_of, saved)
        if self.how == "error":
            raise ValueError("evaluate is broken")
        try:
            self.flag.unlink()
        except FileNotFoundError:  # only one process is killed
            return
        os.kill(os.getpid(), signal.SIGKILL)


class Plateau(Fragile):
    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        return ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.9)  # each evaluation lowers the rate


class Stopped(Plateau):
    """Asks its worker to stop during ``step``."""

    def loss(self, model: Any, batch: Any) -> Any:
        if model.training and self.progress.step == self.step - 1 and self.flag.exists():
            os.kill(os.getpid(), STOP)
        return super().loss(model, batch)


def folders(result: weft.RunResult) -> list[str]:
    return sorted(os.listdir(Path(result.run_dir) / "checkpoints"))


def rate_of(result: weft.RunResult) -> float:
    last = checkpoint.load(Path(result.run_dir) / "checkpoints" / folders(result)[-1])
    return next(part["optimizer"]["param_groups"][0]["lr"] for part in last.parts.values() if "optimizer" in part)


def check_same_outcome(result: weft.RunResult, twin: weft.RunResult) -> None:
    assert (result.steps, result.best_step, rate_of(result)) == (twin.steps, twin.best_step, rate_of(twin))
    assert result.loss == pytest.approx(twin.loss, rel=1e-12)  # a smaller --eval-batch rounds differently
    assert result.metrics == pytest.approx(twin.metrics, rel=1e-12)
    assert result.best_metrics == pytest.approx(twin.best_metrics, rel=1e-12)
    for best in {False, bool(twin.best_step)}:
        assert distance(result.model(best=best).state_dict(), twin.model(best=best).state_dict()) == 0
    for command in (["ckpt", "verify"], ["export", "--to", "torch", *(["--best"] if twin.best_step else [])]):
        done = CliRunner().invoke(app, [*command, result.run_dir])
        assert done.exit_code == 0, done.output


def row(name: str, settings: dict[str, Any], kept: list[int], task: type = Fragile) -> Any:
    marks = [pytest.mark.multiprocess] if "cluster" in settings else []
    return pytest.param(task, JOB | settings, kept, id=name, marks=marks)


FAMILIES = {
    "allreduce": {},
    "sharded": {"pattern": "sharded"} | PROCESSES,
    "pipeline": {"pattern": "pipeline"} | PROCESSES,
    "localsgd": {"pattern": weft.LocalSGD(every=4)},
    "ps": {"pattern": weft.ParameterServer(servers=2)} | PROCESSES,
    "gossip": {"pattern": "gossip", "link": "tcp"} | PROCESSES,
    "federated": {"pattern": weft.Federated(clients=4, local_steps=2, rounds=STEPS), "steps": None},
}


@pytest.mark.parametrize(
    ("task_class", "job", "kept"),
    [
        *(row(name, settings | BEST, [4, 8, 12], Plateau) for name, settings in FAMILIES.items()),
        *(row(f"{name} unmonitored", FAMILIES[name], [12]) for name in ("allreduce", "ps", "gossip", "federated")),
        row("earlier best", BEST | {"keep_best": "first:max", "keep": 1}, [4, 12]),
        row("only evaluation", BEST | {"eval_every": 100}, [12]),
        row("stop early", {"stop_early": "last:max", "eval_every": 5}, [12]),
        row("scheduler", {"eval_every": 4}, [12], Plateau),
    ],
)
def test_a_resume_repeats_only_the_validation(
    tmp_path: Path, task_class: type, job: dict[str, Any], kept: list[int]
) -> None:
    task = task_class(tmp_path / "flag")
    twin = weft.run(task, run_dir=tmp_path / "twin", **job)
    assert folders(twin) == [f"step-{step:08d}" for step in kept]

    task.flag.touch()
    with pytest.raises(weft.MemberFailed, match="evaluate is broken"):
        weft.run(task, run_dir=tmp_path / "run", **job)
    task.flag.unlink()
    result = weft.resume(tmp_path / "run", task=task)
    assert (result.resumed_at, folders(result)) == (STEPS, folders(twin))
    check_same_outcome(result, twin)


@pytest.mark.multiprocess
@pytest.mark.filterwarnings("ignore:.*(out of memory|is gone)")
@pytest.mark.parametrize(
    ("how", "family"), [("kill", "allreduce"), ("kill", "ps"), ("kill", "gossip"), ("memory", "allreduce")]
)
def test_recovery_repeats_only_the_validation(tmp_path: Path, how: str, family: str) -> None:
    task = Plateau(tmp_path / "flag", how)
    job = JOB | BEST | PROCESSES | FAMILIES[family] | {"save_every": None}
    twin = weft.run(task, run_dir=tmp_path / "twin", **job)

    task.flag.touch()
    result = weft.run(task, run_dir=tmp_path / "run", **job)
    events = list(read_events(tmp_path / "run/events.jsonl"))
    assert any(event.kind in ("restarted", "left") for event in events)  # ps and gossip continue without a worker
    assert all(event.values["from_step"] == STEPS for event in events if event.kind == "restarted")
    check_same_outcome(result, twin)


@pytest.mark.parametrize("reason", ["pause", pytest.param("stop", marks=pytest.mark.multiprocess)])
def test_a_failed_validation_at_a_stop_loses_no_step(tmp_path: Path, reason: str) -> None:
    task = (Stopped if reason == "stop" else Plateau)(tmp_path / "flag", step=8)
    job = JOB | BEST | (PROCESSES if reason == "stop" else {})
    twin = weft.run(task, run_dir=tmp_path / "twin", **job)

    # Only a resume can be told to pause.
    with pytest.raises(weft.MemberFailed):
        weft.run(task, run_dir=tmp_path / "run", faults=[raise_error(1, 6)], **job)
    task.flag.touch()
    interrupts = Interrupts(pause_at=8 / STEPS if reason == "pause" else None)
    with pytest.raises(weft.MemberFailed, match="evaluate is broken"):
        weft.resume(tmp_path / "run", task=task, interrupts=interrupts)
    task.flag.unlink()
    result = weft.resume(tmp_path / "run", task=task)
    assert (result.resumed_at, folders(result)) == (8, folders(twin))
    check_same_outcome(result, twin)


@pytest.mark.warns("No space left")
def test_the_scores_reach_the_folder_and_its_copy_after_a_disk_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = checkpoint.store.commit

    def failing(*args: Any, **known: Any) -> Any:
        if PROVISIONAL not in known["meta"]:
            raise CheckpointError("No space left.") from OSError()
        return commit(*args, **known)

    monkeypatch.setattr(checkpoint.store, "commit", failing)  # only the workers call it
    job = JOB | {"eval_every": 4, "checkpoint_copy": str(tmp_path / "copy")}
    result = weft.run(Plateau(tmp_path / "flag"), run_dir=tmp_path / "run", **job)
    assert folders(result) == os.listdir(tmp_path / "copy/checkpoints") == ["step-00000012"]


@pytest.mark.parametrize("change", ["none", "weights", "damage", "no hard links"])
def test_only_unchanged_files_are_linked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str) -> None:
    def refuse(*_: Any) -> None:
        raise PermissionError

    weights = torch.ones(100)
    parts = {"worker-0": {"model": weights}}
    provisional = checkpoint.save(tmp_path, parts, step=3, world=1, meta={PROVISIONAL: True}).path
    with (provisional / "worker-0.safetensors").open("r+b") as file:  # while it is open, its inode is not reused
        if change == "weights":
            weights[-1] = 2
        elif change == "damage":
            os.pwrite(file.fileno(), b"x", os.fstat(file.fileno()).st_size - 9)
        elif change == "no hard links":
            monkeypatch.setattr(os, "link", refuse)
        final = checkpoint.save(tmp_path, parts, step=3, world=1, meta={}).path
        is_linked = os.path.samestat(os.fstat(file.fileno()), (final / "worker-0.safetensors").stat())
    assert is_linked == (change == "none")
    assert os.listdir(tmp_path) == ["step-00000003"]
    assert torch.equal(checkpoint.load(final).parts["worker-0"]["model"], weights)
