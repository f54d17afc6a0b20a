"""Compressed data parallelism: momentum, error feedback, plan notes and invalid options."""

from __future__ import annotations

import json
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.reference import Odd, Regression, distance, train_local_sgd, train_reference
from tests.support.tiers import rest_full
from tests.support.training import EQUAL, train
from torch import Tensor, nn, optim
from torch.optim import lr_scheduler

import weft
from weft import AllReduce, LocalSGD
from weft.config import Config, TaskRef
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.engine.training import compressed_buffers
from weft.errors import ConfigError, Incompatible, MemberFailed, UnknownName
from weft.finished_run.difference import final_parameters
from weft.resilience import checkpoint
from weft.tasks.digits import DigitsMLP
from weft.testing import raise_error

STEPS = 12
#: Codecs at full rate or full rank.
LOSSLESS = ["topk:1:full", "randomk:1", "blocks:1", "powersgd:64"]
BIASED = ["int8", "sign", "topk:0.05", "dgc:0.05", "randomk:0.25", "blocks:0.5", "powersgd:2"]


# -- lossless compression


@pytest.mark.smoke
@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize(
    ("compress", "workers", "island"), rest_full([("topk:1:full", 3, 1), ("powersgd:64", 4, 2), ("randomk:1", 4, 2)])
)
def test_local_sgd_with_lossless_compression_equals_the_reference(
    tmp_path: Path, compress: str, workers: int, island: int
) -> None:
    expected = train_local_sgd(Odd(), workers=workers, every=4, steps=STEPS, batch=17, island=island, run_seed=3)
    pattern = LocalSGD(every=4, island=island, compress=compress)
    assert distance(train(tmp_path, Odd(), workers, pattern=pattern, batch=17, steps=STEPS), expected) <= EQUAL


class Cycled(Regression):
    """Uses the named learning-rate schedule. Some of the schedules also set the momentum."""

    def __init__(self, schedule: str, optimizer: str = "sgd") -> None:
        super().__init__(optimizer)
        self.name = schedule

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        match self.name:
            case "cosine":
                return lr_scheduler.CosineAnnealingLR(optimizer, total_steps)
            case "one cycle":
                return lr_scheduler.OneCycleLR(optimizer, max_lr=0.1, total_steps=total_steps)
            case "one cycle of the rate":
                return lr_scheduler.OneCycleLR(optimizer, max_lr=0.1, total_steps=total_steps, cycle_momentum=False)
            case "cyclic":
                return lr_scheduler.CyclicLR(optimizer, 0.01, 0.1, step_size_up=4)
            case "written as it was":
                return lr_scheduler.CyclicLR(optimizer, 0.01, 0.1, step_size_up=4, base_momentum=0.9, max_momentum=0.9)
            case "late":
                return LateMomentum(optimizer, lambda step: 1.0)
        raise AssertionError(self.name)


class LateMomentum(lr_scheduler.LambdaLR):
    """Sets the momentum only after the first optimizer step, so a dry run of the schedule does not reveal it."""

    def step(self, epoch: int | None = None) -> None:
        super().step(epoch)
        if self.optimizer.state:
            self.optimizer.param_groups[0]["betas"] = (0.9, 0.999)


FULL_RATE = "topk:0.999999:full"  # sends all elements of small tensors, but applies momentum before compression


@pytest.mark.smoke
@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize(
    ("compress", "schedule", "taken"),
    rest_full(
        [
            (FULL_RATE, "cosine", True),
            (FULL_RATE, "one cycle", False),
            ("randomk:0.999999", "one cycle of the rate", True),
            ("randomk:0.999999", "cyclic", False),
            (FULL_RATE, "written as it was", False),
        ],
        keep=2,
    ),
)
@pytest.mark.filterwarnings("ignore:compress=.* increases the traffic")
def test_momentum_is_applied_once_with_any_schedule(tmp_path: Path, schedule: str, taken: bool, compress: str) -> None:
    expected = train_reference(Cycled(schedule), steps=STEPS, batch=24, run_seed=3)
    pattern = AllReduce(compress=compress)
    got = train(tmp_path, Cycled(schedule), 2, pattern=pattern, batch=24, steps=STEPS)
    assert distance(got, expected) <= EQUAL
    plan = (tmp_path / "run" / "plan.json").read_text()
    assert ("momentum of 0.9 is applied before" in plan) == taken
    assert ("changes the momentum during the run" in plan) != taken


@pytest.mark.full
@pytest.mark.usefixtures("everything_is_large")
def test_run_fails_if_the_task_restores_the_optimizer_momentum(tmp_path: Path) -> None:
    with pytest.raises(MemberFailed, match="AdamW before compression.*The task set it back to 0.9"):
        train(tmp_path, Cycled("late", "adamw"), 2, pattern=AllReduce(compress=FULL_RATE), batch=24, steps=STEPS)


@pytest.mark.smoke
@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize("compress", rest_full([FULL_RATE, "topk:1:full"]))
@pytest.mark.filterwarnings("ignore:compress=.* increases the traffic")
def test_clipping_bounds_the_gradient_and_not_the_momentum(tmp_path: Path, compress: str) -> None:
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3, clip=0.05)
    pattern = AllReduce(compress=compress, clip_norm=0.05)
    got = train(tmp_path, Regression(), 2, pattern=pattern, batch=24, steps=STEPS)
    assert distance(got, expected) <= EQUAL
    noted = "clip_norm would clip the momentum" in (tmp_path / "run" / "plan.json").read_text()
    assert noted == (compress != "topk:1:full")


# -- lossy compression


@pytest.mark.full
@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize("compress", ["bf16", "qsgd:7", *BIASED])
def test_every_codec_changes_the_result_and_still_learns(tmp_path: Path, compress: str) -> None:
    plain = weft.run(Regression(), cluster="inprocess", workers=3, steps=60, run_dir=tmp_path / "plain")
    got = weft.run(
        Regression(), AllReduce(compress=compress), "inprocess", workers=3, steps=60, run_dir=tmp_path / "run"
    )
    a, b = final_parameters(plain.run_dir), final_parameters(got.run_dir)
    assert any(not torch.equal(a[n], b[n]) for n in a)
    assert got.loss < 1.0, "the variance of the targets is about 1"


class Unused(Regression):
    """The second branch is used only in every fourth step."""

    def model(self) -> nn.Module:
        model = super().model()
        model.other = nn.Linear(6, 16)
        model.calls = 0
        return model

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        model.calls += 1
        loss = super().loss(model[:3], batch)
        return loss + model.other(batch[0]).pow(2).mean() if model.calls % 4 == 0 else loss


@pytest.mark.smoke
@pytest.mark.usefixtures("everything_is_large")
def test_residual_of_an_unused_parameter_is_not_lost(tmp_path: Path) -> None:
    """Values that are sent in a step that does not use the parameter must return to the residual."""
    held: list[Any] = []

    class Watched(compressed_buffers.CompressedBuffers):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            self.given = self.came = 0.0
            held.append(self)

        def all_reduce(self, *args: Any) -> None:
            self.given += float(self.views["other.weight"].sum())
            super().all_reduce(*args)
            self.joined = float(self.views["other.weight"].sum())
            self.came += self.joined

        def take_back(self, names: Any) -> None:
            names = list(names)
            super().take_back(names)
            if "other.weight" in names:
                self.came -= self.joined

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(compressed_buffers, "CompressedBuffers", Watched)
        train(tmp_path, Unused("plain"), 2, pattern=AllReduce(compress="topk:0.1:full"), batch=24, steps=STEPS)
    waits = sum(float(a.own_state()["0"]["residual"]["other.weight"].sum()) for a in held)
    assert held[0].came == pytest.approx(held[1].came)
    assert held[0].came + waits == pytest.approx(sum(a.given for a in held), abs=1e-12)
    assert abs(waits) > 1e-6


class Scaled(Regression):
    """Scales the loss by a constant, to which Adam is invariant."""

    def __init__(self, scale: float, strange: bool = False) -> None:
        self.scale, self.strange = scale, strange

    def optimizer(self, params: Any) -> optim.Optimizer:
        return optim.AdamW(params, lr=0.01, eps=1e-30)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss = super().loss(model, batch) * self.scale
        if self.strange and threading.current_thread().name.endswith("1"):
            loss = loss + (model[0].weight * 0).sqrt().sum() * 0
        return loss


@pytest.mark.full
@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize("compress", ["topk:0.1", "dgc:0.1", "int8", "bf16"])
def test_compression_is_invariant_to_the_gradient_scale(tmp_path: Path, compress: str) -> None:
    pattern = AllReduce(compress=compress)
    runs = [
        train(tmp_path, Scaled(scale), 2, pattern=pattern, run_dir=tmp_path / f"{scale}", dtype="float32")
        for scale in (1.0, 2.0**-33, 2.0**33)
    ]
    assert all(distance(run, runs[0]) <= 1e-5 for run in runs)


@pytest.mark.full
@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize(
    ("strange", "message"), [(False, "compress=fp16 overflows above 65504. Use bf16 or int8"), (True, "Look for sqrt")]
)
def test_codec_overflow_is_distinguished_from_a_non_finite_task_gradient(
    tmp_path: Path, strange: bool, message: str
) -> None:
    with pytest.raises(MemberFailed, match=message):
        train(tmp_path, Scaled(1.0 if strange else 1e7, strange), 2, pattern=AllReduce(compress="fp16"))


# -- state


@pytest.mark.full
@pytest.mark.parametrize(("before", "after"), [(3, 2), (3, 1), (1, 3)])
def test_compressed_run_resumes_with_another_world_size(tmp_path: Path, before: int, after: int) -> None:
    """The codec applies the momentum if there are several workers, and the optimizer does otherwise."""
    pattern = AllReduce(compress="topk:0.01")
    settings: dict[str, Any] = {
        "cluster": "inprocess",
        "workers": before,
        "steps": 24,
        "batch": 60,
        "save_every": 8,
        "run_dir": tmp_path / "run",
    }
    with pytest.raises(MemberFailed):
        weft.run("digits-mlp", pattern, faults=[raise_error(rank=before - 1, step=19)], **settings)
    result = weft.resume(tmp_path / "run", workers=after)
    assert (result.steps, result.world) == (24, after)
    found, _ = checkpoint.newest_good(tmp_path / "run" / "checkpoints")
    assert found is not None
    (group,) = found.parts["worker-0"]["optimizer"]["param_groups"]
    assert group["momentum"] == (0.9 if after == 1 else 0.0)


def test_redistributing_residuals_preserves_their_sum() -> None:
    states = [{"0": {"residual": {"w": torch.full((2,), float(r))}}} for r in range(3)]
    shared = compressed_buffers.divide_evenly(states, 2)
    assert torch.equal(2 * shared["0"]["residual"]["w"], torch.full((2,), 3.0))


# -- bytes


@pytest.mark.full
@pytest.mark.parametrize(
    ("compress", "clip_norm", "copies"),
    [("topk:0.1", None, 2), ("topk:0.1", 1.0, 1), ("int8", None, 1), ("bf16", None, 0)],
)
def test_plan_predicts_error_feedback_memory(
    tmp_path: Path, compress: str, clip_norm: float | None, copies: int
) -> None:
    """The residual and the momentum each have the size of the flat buffer of compressed tensors."""
    held: list[Any] = []

    class Watched(compressed_buffers.CompressedBuffers):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            held.append(self)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(compressed_buffers, "CompressedBuffers", Watched)
        pattern = AllReduce(compress=compress, clip_norm=clip_norm)
        weft.run("digits-mlp", pattern, "inprocess", workers=2, steps=2, run_dir=tmp_path / "run")
    state = held[0].own_state()["0"]
    kept = sum(t.nbytes for tensors in state.values() for t in tensors.values())
    plan = json.loads((tmp_path / "run" / "plan.json").read_text())
    assert plan["members"][0]["memory"]["error feedback"] == kept == copies * held[0].buffers[0].nbytes


@pytest.mark.full
def test_plan_notes_when_there_is_nothing_to_compress(tmp_path: Path) -> None:
    weft.run(Regression(), AllReduce(compress="int8"), "inprocess", workers=2, steps=2, run_dir=tmp_path / "small")
    assert "no tensor of this model is large enough" in (tmp_path / "small" / "plan.json").read_text()
    weft.run("digits-mlp", AllReduce(compress="int8"), "inprocess", workers=1, steps=2, run_dir=tmp_path / "alone")
    assert "a single worker sends nothing" in (tmp_path / "alone" / "plan.json").read_text()


@pytest.mark.full
@pytest.mark.parametrize(
    ("pattern", "compress", "saves"),
    [
        *((AllReduce, compress, False) for compress in (*LOSSLESS, "topk:1", "powersgd:1000000000")),
        *((AllReduce, compress, True) for compress in ("int8", "sign", "topk:0.5")),
        (LocalSGD, "topk:1", False),
        (LocalSGD, "topk:0.5", True),
    ],
)
def test_plan_notes_when_compression_saves_no_bytes(compress: str, saves: bool, pattern: Any) -> None:
    task, made = DigitsMLP(), pattern(compress=compress)
    config = Config(task=TaskRef("none"), pattern=made.name, workers=2, batch=24, steps=40)
    notes = made.notes(preflight(PreflightRequest(task, made, config)), config)
    assert any("Remove it, or compress more strongly" in note for note in notes) != saves


# -- invalid options


class WithOptimizer(Regression):
    def __init__(self, optimizer: Any, **options: Any) -> None:
        self.make, self.options = optimizer, options

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return self.make(params, lr=0.01, **self.options)


DGC = {"compress": "dgc:0.1"}


@pytest.mark.parametrize(
    ("task", "pattern", "options", "kind", "message"),
    [
        (
            WithOptimizer(optim.SGD),
            "allreduce",
            DGC,
            Incompatible,
            "not possible with the task's SGD: its momentum is 0",
        ),
        (
            WithOptimizer(optim.SGD, momentum=0.9, nesterov=True),
            "allreduce",
            DGC,
            Incompatible,
            "its nesterov, dampening or",
        ),
        (
            WithOptimizer(optim.Adam, weight_decay=0.1),
            "allreduce",
            DGC,
            Incompatible,
            "its weight_decay enters the momentum",
        ),
        (
            WithOptimizer(optim.RMSprop),
            "allreduce",
            DGC,
            Incompatible,
            "not possible with the task's RMSprop: it is not torch's",
        ),
        (Odd(), "allreduce", DGC, Incompatible, "some gradients are sparse"),
        (
            Cycled("one cycle", "adamw"),
            "allreduce",
            DGC,
            Incompatible,
            "OneCycleLR changes the momentum during the run",
        ),
        (Regression(), "allreduce", DGC | {"clip_norm": 1.0}, Incompatible, "clip_norm would clip the momentum"),
        (
            Regression(),
            "localsgd",
            {"compress": "dgc:0.1"},
            Incompatible,
            "local SGD averages parameters instead of gradients",
        ),
        (
            Regression(),
            "localsgd",
            {"compress": "powersgd:4:0.1"},
            Incompatible,
            "too few averaging rounds for a warm-up",
        ),
        (Regression(), "localsgd", {"within": {"compress": "int8"}}, Incompatible, "compress=int8"),
        (Regression(), "allreduce", {"compress": "topkk:1"}, UnknownName, "Did you mean 'topk'"),
        (Regression(), "allreduce", {"compress": "topk"}, ConfigError, "Use topk:RATIO"),
    ],
)
def test_incompatible_compression_is_rejected(
    tmp_path: Path, task: weft.Task, pattern: str, options: dict[str, Any], kind: type, message: str
) -> None:
    with pytest.raises(kind, match=message):
        weft.run(task, pattern, "inprocess", pattern_options=options, workers=2, run_dir=tmp_path / "run")
    assert not (tmp_path / "run").exists()
