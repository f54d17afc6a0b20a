"""--keep-best, --stop-early and ReduceLROnPlateau match a plain loop, even after failures."""

from __future__ import annotations

import copy
import itertools
import json
import math
import os
import signal
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
from tests.support.reference import Regression, distance, seed
from tests.support.tiers import rest_soak
from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau
from typer.testing import CliRunner

import weft
from weft.cli import app
from weft.clusters.interrupts import Interrupts
from weft.config import COMMON_PART
from weft.data.sampler import Sampler
from weft.data.seeding import key_int
from weft.errors import CheckpointError, Paused
from weft.events import read_events
from weft.resilience import checkpoint
from weft.testing import kill, raise_error

pytestmark = pytest.mark.full

EVERY, PATIENCE, STEPS = 3, 4, 120
JOB: dict[str, Any] = {
    **{"workers": 2, "steps": STEPS, "dtype": "float64", "eval_every": EVERY, "save_every": 4, "keep": 1},
    **{"keep_best": "loss", "stop_early": f"loss:patience={PATIENCE}"},
}
IN_THREADS = JOB | {"cluster": "inprocess"}
REPLICATED = weft.ParameterServer(servers=3, replicas=2)


class Plateau(Regression):
    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        return ReduceLROnPlateau(optimizer, factor=0.7, patience=1)


class Reference(NamedTuple):
    steps: int
    last: dict[str, Tensor]
    best_step: int
    best_loss: float
    best: dict[str, Tensor]


def validation_loss(model: nn.Module) -> float:
    seed(key_int(0, "data"))
    return Plateau().loss(model, [t.double() for t in Plateau().data()[1][:]]).item()


@pytest.fixture(scope="module")
def expected() -> Reference:
    task = Plateau()
    seed(key_int(0, "data"))
    train, _ = task.data()
    seed(key_int(0, "init"))
    model = task.model().double()
    optimizer = task.optimizer(model.parameters())
    schedule, sampler = task.schedule(optimizer, STEPS), Sampler(len(train), 24, 0, 1, 0)
    best: Any = (0, math.inf, {})
    for step in range(1, STEPS):
        optimizer.zero_grad()
        task.loss(model, [t.double() for t in train[sampler.next().indices.tolist()]]).backward()
        optimizer.step()
        if step % EVERY == 0:
            schedule.step(loss := validation_loss(model))
            if loss < best[1]:
                best = (step, loss, copy.deepcopy(model.state_dict()))
            if step == best[0] + PATIENCE * EVERY:
                assert optimizer.param_groups[0]["lr"] < 0.03
                return Reference(step, model.state_dict(), *best)
    raise AssertionError("the plain loop does not end early")


def check_equal(result: weft.RunResult, expected: Reference) -> None:
    assert (result.steps, result.best_step) == (expected.steps, expected.best_step)
    assert f"since step {expected.best_step}" in result.ended_early
    assert result.best_metrics["loss"] == pytest.approx(expected.best_loss, rel=1e-9)
    assert distance(result.model().state_dict(), expected.last) < 1e-9
    assert distance(result.model(best=True).state_dict(), expected.best) < 1e-9
    saved = checkpoint.list_checkpoints(Path(result.run_dir) / "checkpoints")
    assert [checkpoint.step_of(path) for path in saved] == [expected.best_step, expected.steps]


def check_consistent(result: weft.RunResult, rates: bool = True) -> None:
    """Check a run against its own evaluations, for patterns that do not equal a plain loop."""
    folder = Path(result.run_dir)
    losses = {e.step: e.values["loss"] for e in read_events(folder / "events.jsonl") if e.kind == "eval"}
    assert list(losses) == list(range(EVERY, result.steps + 1, EVERY))
    assert result.best_step == min(losses, key=losses.__getitem__) == result.steps - PATIENCE * EVERY
    assert validation_loss(result.model(best=True)) == pytest.approx(result.best_metrics["loss"], rel=1e-9)
    optimizer = Plateau().optimizer([nn.Parameter(torch.ones(1))])
    schedule = Plateau().schedule(optimizer, STEPS)
    for loss in losses.values():
        schedule.step(loss)
    parts = checkpoint.load(checkpoint.list_checkpoints(folder / "checkpoints")[-1]).parts
    saved = {part["optimizer"]["param_groups"][0]["lr"] for part in parts.values() if "optimizer" in part}
    assert saved == {optimizer.param_groups[0]["lr"]} if rates else len(saved) == 1


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    "pattern", [weft.AllReduce(shared_step="on"), "sharded", weft.Pipeline(schedule="1f1b")], ids=str
)
def test_equals_a_plain_loop(tmp_path: Path, expected: Reference, pattern: Any) -> None:
    check_equal(weft.run(Plateau(), pattern=pattern, run_dir=tmp_path, **JOB), expected)


def test_two_servers_equal_a_plain_loop(tmp_path: Path, expected: Reference) -> None:
    check_equal(weft.run(Plateau(), pattern=weft.ParameterServer(servers=2), run_dir=tmp_path, **IN_THREADS), expected)


@pytest.mark.parametrize(
    "pattern", [weft.LocalSGD(every=EVERY), weft.Gossip(), weft.Federated(clients=4, local_steps=2)], ids=str
)
def test_patterns_with_local_updates_stop_and_resume_consistently(tmp_path: Path, pattern: Any) -> None:
    job = IN_THREADS | {"pattern": pattern, "steps": 5000, "save_every": 2 * EVERY}
    whole = weft.run(Plateau(), run_dir=tmp_path / "whole", **job)
    check_consistent(whole)
    with pytest.raises(weft.MemberFailed):
        weft.run(Plateau(), run_dir=tmp_path / "run", faults=[raise_error(1, whole.steps - 2)], **job)
    resumed = weft.resume(tmp_path / "run", task=Plateau())
    assert (resumed.steps, resumed.best_metrics) == (whole.steps, whole.best_metrics)
    assert distance(resumed.model().state_dict(), whole.model().state_dict()) == 0


def failed_run(run_dir: Path, step: int) -> Path:
    with pytest.raises(weft.MemberFailed):
        weft.run(Plateau(), run_dir=run_dir, faults=[raise_error(1, step)], **IN_THREADS)
    return run_dir


@pytest.mark.parametrize(
    ("after_best", "pattern"),
    [
        (0, "allreduce"),
        pytest.param(7, "allreduce", marks=pytest.mark.smoke),
        pytest.param(11, "ps", marks=pytest.mark.ci),
    ],
)
def test_resume_keeps_the_patience_counter(tmp_path: Path, expected: Reference, after_best: int, pattern: str) -> None:
    failed_run(tmp_path, expected.best_step + after_best)
    check_equal(weft.resume(tmp_path, task=Plateau(), pattern=pattern, workers=3), expected)


def test_pause_does_not_count_toward_patience(tmp_path: Path, expected: Reference) -> None:
    """`weft tune` pauses its trials in this way."""
    pause = Interrupts()
    pause.pause_at = (expected.best_step + 1) / STEPS
    with pytest.raises(Paused):
        weft.resume(failed_run(tmp_path, 2), task=Plateau(), interrupts=pause)
    check_equal(weft.resume(tmp_path, task=Plateau()), expected)


def test_changing_the_metric_resets_the_best_value(tmp_path: Path, expected: Reference) -> None:
    result = weft.resume(
        failed_run(tmp_path, expected.steps - 1), task=Plateau(), keep_best="loss:max", stop_early="loss:max:patience=4"
    )
    assert result.resumed_at < result.best_step == result.steps - PATIENCE * EVERY
    assert "--keep-best was loss" in (tmp_path / "plan.json").read_text()


class KilledWhileSaving(Plateau):
    """Kills the first process that commits the checkpoint of ``step``, before or after the commit."""

    def __init__(self, step: int, when: str, mark: Path) -> None:
        super().__init__()
        self.step, self.when, self.mark, self.launcher = step, when, mark, os.getpid()

    def data(self) -> Any:
        commit = checkpoint.store.commit

        def dying(*args: Any, **known: Any) -> Any:
            if known["step"] == self.step and not self.mark.exists():
                self.mark.touch()
                if self.when == "after":
                    commit(*args, **known)
                os.kill(os.getpid(), signal.SIGKILL)
            return commit(*args, **known)

        if os.getpid() != self.launcher:
            checkpoint.commit = checkpoint.store.commit = dying
        return super().data()


RECOVERIES: dict[str, dict[str, Any]] = {
    "restart": {"restarts": 1},
    "server": {"pattern": "ps"},
    "new lead": {"pattern": REPLICATED, "restarts": 0},
}
ALL_KILLS = list(itertools.product(RECOVERIES, ("best_step", "steps"), ("before", "after")))
KILLS = [("restart", "steps", "after"), ("server", "best_step", "after"), ("new lead", "best_step", "before")]


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("recovery", "step", "when"),
    [*KILLS, *rest_soak([row for row in ALL_KILLS if row not in KILLS], keep=0)],
)
def test_killed_while_saving(tmp_path: Path, expected: Reference, recovery: str, step: str, when: str) -> None:
    task = KilledWhileSaving(getattr(expected, step), when, tmp_path / "died")
    check_equal(weft.run(task, run_dir=tmp_path / "run", **JOB | RECOVERIES[recovery]), expected)
    assert task.mark.exists()


@pytest.mark.multiprocess
def test_restarted_server_keeps_the_patience_counter(tmp_path: Path, expected: Reference) -> None:
    faults = [kill(2, expected.best_step + 5)]
    check_equal(weft.run(Plateau(), pattern=REPLICATED, faults=faults, run_dir=tmp_path, **JOB), expected)


@pytest.mark.multiprocess
@pytest.mark.parametrize(("when", "restarts"), [("before", None), ("after", 0)])
def test_gossip_survives_the_loss_of_the_saving_peer(tmp_path: Path, when: str, restarts: int | None) -> None:
    task = KilledWhileSaving(4 * EVERY, when, tmp_path / "died")
    job = JOB | {"workers": 3, "steps": 5000, "link": "tcp", "restarts": restarts}
    check_consistent(weft.run(task, pattern="gossip", run_dir=tmp_path / "run", **job), rates=False)
    assert task.mark.exists()


class Scripted(Regression):
    """The metric "score" takes the next of ``values`` after each step."""

    def __init__(self, *values: float) -> None:
        super().__init__()
        self.values = values

    def model(self) -> nn.Module:
        model = super().model()
        model.register_buffer("steps", torch.zeros((), dtype=torch.int64))
        return model

    def loss(self, model: Any, batch: Any) -> Tensor:
        model.steps += model.training
        return super().loss(model, batch)

    def evaluate(self, model: Any, batch: Any) -> Any:
        return {"score": (self.values[(int(model.steps) - 1) % len(self.values)], 1)}


@pytest.mark.unit
@pytest.mark.parametrize(
    ("values", "options", "best", "end"),
    [
        ((1, 2, 2, 2, 3, 4), "", 2, 4),
        ((math.nan, 1, math.inf, math.nan, 5, 6), "", 2, 4),
        ((math.nan,), "", 0, 2),
        ((1, 1.25, 1.5, 9, 9, 9), ":min_delta=0.5", 3, 3),
        ((1, 0, 2, 3, 0, 0), "", 4, 6),
    ],
)
@pytest.mark.filterwarnings("ignore:There is no best checkpoint")
def test_improvement_handles_ties_non_finite_values_and_min_delta(
    tmp_path: Path, values: tuple[float, ...], options: str, best: int, end: int
) -> None:
    watched = {"keep_best": "score:max", "stop_early": f"score:patience=2{options}"}
    result = weft.run(Scripted(*values), steps=6, cluster="inprocess", run_dir=tmp_path, **watched)
    assert (result.best_step, result.steps, bool(result.ended_early)) == (best, end, end < 6)
    if best:
        assert result.model(best=True).steps == best
    else:
        with pytest.raises(CheckpointError, match="finite score"):
            result.model(best=True)


@pytest.mark.unit
@pytest.mark.parametrize(
    ("asked", "words"),
    [
        ({"keep_best": "auc"}, "Choose from: loss, score"),
        ({"stop_early": "score"}, "score:max or score:min"),
        ({"keep_best": "loss:patience=2"}, "rmse:min"),
        *(
            ({"stop_early": text}, "patience=N")
            for text in ("loss:patience=0", "loss:5", "loss:min:max", "loss:min_delta=nan")
        ),
    ],
)
def test_invalid_metric_options_are_rejected(tmp_path: Path, asked: dict[str, Any], words: str) -> None:
    with pytest.raises(weft.ConfigError, match=words):
        weft.run(Scripted(1), cluster="inprocess", run_dir=tmp_path, **asked)


@pytest.mark.unit
def test_plateau_scheduler_uses_the_schedule_metric(tmp_path: Path) -> None:
    class Named(Scripted):
        schedule_metric = "score"

        def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
            return ReduceLROnPlateau(optimizer, "max", factor=0.5, patience=0)

    weft.run(Named(1, 0, 0, 0, 2), steps=5, cluster="inprocess", check_equivalence=2, run_dir=tmp_path / "run")
    state = checkpoint.load(tmp_path / "run/checkpoints/step-00000005").parts[COMMON_PART]
    assert state["optimizer"]["param_groups"][0]["lr"] == 0.05 / 8
    for Named.schedule_metric, words in (("loss", "mode='min'"), ("auc", "Choose from: loss, score")):
        with pytest.raises(weft.TaskError, match=words):
            weft.run(Named(1), cluster="inprocess", run_dir=tmp_path / "refused")


def test_cli_reports_and_exports_the_best_checkpoint(tmp_path: Path) -> None:
    def output_of(line: str) -> str:
        done = CliRunner().invoke(app, line.replace("RUN", str(tmp_path)).split())
        assert done.exit_code == 0, done.output
        return " ".join(done.output.split())

    output = output_of(
        "run digits-mlp --cluster inprocess --stop-early accuracy:patience=2 --keep-best accuracy --run-dir RUN"
    )
    result = weft.RunResult.from_json(json.loads((tmp_path / "result.json").read_text()))
    assert all(words in output for words in ("--eval-every", f"ended early at step {result.steps} of", "--best"))
    listed = output_of("ckpt list RUN")
    assert listed.partition("(best accuracy)")[0].rpartition(" step ")[2].startswith(f"{result.best_step} ")
    assert listed.endswith(result.ended_early)
    assert f"step {result.best_step} " in output_of("export RUN --best --to torch")
    before = torch.get_rng_state()
    assert distance(result.model(best=True).state_dict(), torch.load(tmp_path / "model.pt")) == 0
    assert torch.equal(before, torch.get_rng_state())
