"""Replays of non-finite steps, and the comparison of repeated steps with their logged losses."""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from tests.support.reference import Regression, distance, max_abs_difference, seed, train_reference
from tests.support.tasks import Stack
from tests.support.training import EQUAL, table_row

import weft
from weft.data.sampler import Sampler
from weft.data.seeding import key_int
from weft.driver.supervision.replays import Replays
from weft.errors import Incompatible
from weft.events import Event
from weft.finished_run.difference import final_parameters
from weft.testing import raise_error

STEPS = 6
SAMPLER = Sampler(211, 24, 0, 1, 0)
BATCHES = [SAMPLER.next().indices.tolist() for _ in range(STEPS)]
SETTINGS: dict[str, Any] = {"workers": 2, "steps": STEPS, "dtype": "float64", "save_every": 2}


class Faulty(Regression):
    """The last example of each step in ``steps`` causes NaN. With a ``marker`` file, that happens only once."""

    def __init__(self, what: str = "", steps: tuple[int, ...] = (), marker: Path | None = None) -> None:
        super().__init__()
        self.what = what
        self.bad = torch.tensor([BATCHES[step - 1][-1] for step in steps])
        self.marker = marker

    def model(self) -> torch.nn.Module:
        return Stack()

    def data(self) -> Any:
        train, test = super().data()
        train.tensors += (torch.isin(torch.arange(len(train)), self.bad),)
        test.tensors += (torch.zeros(len(test), dtype=torch.bool),)
        if self.what == "data":
            train.tensors[0][self.bad] = torch.nan
        return train, test

    def loss(self, model: torch.nn.Module, batch: Any) -> torch.Tensor:
        loss = super().loss(model, batch[:2])
        if not batch[2].any() or (self.marker and not self.marker.exists()):
            return loss
        if self.marker:
            self.marker.unlink()
        return loss + (loss * 0).sqrt() if self.what == "gradient" else loss * torch.nan


class Warnings(weft.Observer):
    """Collects warnings, and creates ``marker`` once the preflight is over."""

    def __init__(self, marker: Path | None = None) -> None:
        self.marker = marker
        self.text = ""

    def on_event(self, event: Any) -> None:
        if event.kind == "plan" and self.marker:
            self.marker.touch()
        if event.kind == "warning":
            self.text += event.values["text"] + "\n"


def plain_loop(skipped: tuple[int, ...] = ()) -> dict[str, torch.Tensor]:
    task = Faulty()
    seed(key_int(0, "data"))
    train, _ = task.data()
    seed(key_int(0, "init"))
    model = task.model().double()
    optimizer = task.optimizer(model.parameters())
    schedule = task.schedule(optimizer, STEPS)
    for step, indices in enumerate(BATCHES, 1):
        if step not in skipped:
            optimizer.zero_grad()
            task.loss(model, [t.double() for t in train[indices]]).backward()
            optimizer.step()
        schedule.step()
    return model.state_dict()


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("device", "step"),
    [pytest.param("cpu", 4, marks=pytest.mark.ci)]
    + [pytest.param("cuda", step, marks=[pytest.mark.full, pytest.mark.gpus(2)]) for step in (3, STEPS)],
)
def test_a_gradient_that_is_nan_once_is_a_hardware_fault(tmp_path: Path, device: str, step: int) -> None:
    seen = Warnings(tmp_path / "marker")
    task = Faulty("gradient", (step,), seen.marker)
    result = weft.run(task, run_dir=tmp_path / "run", device=device, observer=seen, **SETTINGS)
    assert f"Step {step} was finite in its replay, which indicates a probable hardware fault on worker 1." in seen.text
    assert "was repeated" not in seen.text
    assert max_abs_difference(final_parameters(result.run_dir), plain_loop()) <= EQUAL


@pytest.mark.parametrize(
    ("pattern", "what", "cluster"),
    [
        table_row(f"{pattern}-{what}", "full", pattern, what, cluster, cluster=cluster)
        for pattern, what, cluster in [
            ("allreduce", "gradient", "inprocess"),
            ("allreduce", "loss", "inprocess"),
            ("allreduce", "data", "inprocess"),
            ("sharded", "gradient", "local"),
            ("pipeline", "gradient", "local"),
        ]
    ],
)
def test_bad_steps_are_named_and_then_skipped_as_in_a_plain_loop(
    tmp_path: Path, pattern: str, what: str, cluster: str
) -> None:
    task = Faulty(what, (5, STEPS))
    folder = tmp_path / "run"
    seen = Warnings()
    with pytest.raises(weft.MemberFailed, match=rf"(?s)at step {STEPS}.*examples \[.* {BATCHES[-1][-1]}\]"):
        weft.run(task, pattern, cluster, run_dir=folder, skip_bad_steps=1, observer=seen, **SETTINGS)
    weft.resume(folder, task=task, skip_bad_steps=2, observer=seen)
    assert json.loads((folder / "config.json").read_text())["skipped_steps"] == [5, STEPS]
    assert seen.text.count("Step 5 was non-finite") == 1
    assert "hardware" not in seen.text
    assert max_abs_difference(final_parameters(folder), plain_loop((5, STEPS))) <= EQUAL


@pytest.mark.unit
@pytest.mark.parametrize(
    "settings", [{"restarts": 0}, {"pattern": "federated"}, {"pattern_options": {"combine": "median"}}]
)
def test_skipping_is_rejected_where_steps_are_not_replayed(settings: dict[str, Any]) -> None:
    with pytest.raises(Incompatible, match="--skip-bad-steps"):
        weft.run("digits", workers=3, skip_bad_steps=1, **settings)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("pattern", "what"), [(weft.LocalSGD(every=2), "gradient"), ("ps", "gradient"), ("ps", "loss")]
)
def test_patterns_that_cannot_skip_still_replay(tmp_path: Path, pattern: Any, what: str) -> None:
    seen = Warnings(tmp_path / "marker")
    weft.run(Faulty(what, (4,), seen.marker), pattern, run_dir=tmp_path / "run", observer=seen, **SETTINGS)
    weft.run(Faulty(), pattern, run_dir=tmp_path / "twin", **SETTINGS)
    assert "Step 4 was finite in its replay" in seen.text
    assert max_abs_difference(final_parameters(tmp_path / "run"), final_parameters(tmp_path / "twin")) == 0


@pytest.mark.parametrize(("saved_step", "warns"), [(3, False), (4, True), (6, True)])
def test_a_bad_step_that_was_saved_before_the_restart_counts_as_replayed(saved_step, warns):
    log = Mock()
    replays = Replays(log, Mock(host_names=[]), Mock(skipped_steps=[], restarts=None))
    replays.on_event(Event(kind="bad_step", role="worker", values={"step": 4, "ranks": [1]}))
    assert replays.reason_to_restart(Mock(), saved_step)
    assert ("hardware fault on worker 1" in str(log.emit.call_args)) == warns


class Forgetful(Regression):
    def data(self) -> Any:
        self.scales = itertools.count(1)
        return super().data()

    def loss(self, model: torch.nn.Module, batch: Any) -> torch.Tensor:
        return super().loss(model, batch) * np.sqrt(next(self.scales))


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "pattern", "resumed_workers", "warnings"),
    [
        (Forgetful, "allreduce", None, 1),
        (Forgetful, "allreduce", 2, 1),
        (Forgetful, "allreduce", 3, 0),
        (Regression, "allreduce", None, 0),
        (Regression, "localsgd", None, 0),
    ],
)
def test_a_repeated_step_with_another_loss_is_reported_once(
    tmp_path: Path, task: Any, pattern: str, resumed_workers: int | None, warnings: int
) -> None:
    seen = Warnings()
    settings = SETTINGS | {"steps": 12, "save_every": 4, "run_dir": tmp_path / "run", "observer": seen}
    settings["faults"] = [raise_error(rank=1, step=8)]
    if resumed_workers:
        with pytest.raises(weft.MemberFailed):
            weft.run(task(), pattern, "inprocess", **settings)
        weft.resume(tmp_path / "run", task=task(), workers=resumed_workers, observer=seen)
    else:
        weft.run(task(), pattern, "inprocess", restarts=1, **settings)
        assert seen.text.count("Checkpoints do not hold Forgetful.scales") == warnings
    assert seen.text.count("was repeated") == seen.text.count("Step 5 was repeated") == warnings


class CleansGradients(Regression):
    def loss(self, model, batch):
        return super().loss(model, batch) + (0 * next(model.parameters())).sum().sqrt()

    def optimizer(self, params):
        def clean(optimizer, *_):
            for p in optimizer.param_groups[0]["params"]:
                p.grad.nan_to_num_(0.0)

        optimizer = torch.optim.SGD(params, lr=0.01)
        optimizer.register_step_pre_hook(clean)
        return optimizer


def test_an_optimizer_hook_may_clean_the_gradients(tmp_path):
    weft.run(CleansGradients(), workers=2, steps=3, batch=8, seed=3, dtype="float64", run_dir=tmp_path)
    assert distance(final_parameters(tmp_path), train_reference(CleansGradients(), steps=3, batch=8, run_seed=3)) < 1e-9
