"""`--check-equivalence` passes runs that equal a single process up to rounding.

It rejects other runs, names the parameter that differs, and leaves no files behind.
"""

from __future__ import annotations

import json
import math
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
import typer
from tests.support.command_line import weft_command
from tests.support.facts import facts_of
from tests.support.models.layouts import Strided
from tests.support.patterns.sequences import Plain, Sequences
from tests.support.reference import Augmented, Odd, Ragged, Regression, largest, seed
from tests.support.tiers import rest_full
from torch import Tensor, nn

import weft
from weft import AllReduce, LocalSGD, Sharded
from weft.cli import app
from weft.config import CHECKED_STEPS
from weft.data.sampler import Sampler
from weft.data.seeding import key_int
from weft.driver import equivalence_check
from weft.driver.request import make_config
from weft.engine.training.gradient_all_reduce import GradientAllReduce
from weft.engine.training.replica import Replica
from weft.engine.update import Dense, Update
from weft.errors import ConfigError, Incompatible, MemberFailed, NotEquivalent, RunFolderError, TaskError
from weft.events import read_events
from weft.job.equivalence_plan import EquivalenceRequest
from weft.storage.run_folder import RunFolder
from weft.testing import kill

EQUAL = 1e-14  # float64: some ulps, far below the tolerance


def checked(tmp_path: Path, task: Any, **settings: Any) -> dict[str, Any]:
    """Run with the equivalence check, and return the values of its event."""
    settings = {"cluster": "inprocess", "steps": 4, "dtype": "float64", "check_equivalence": True} | settings
    run_dir = tmp_path / "run"
    result = weft.run(task, run_dir=run_dir, **settings)
    assert result.steps == settings["steps"]
    assert sorted(p.name for p in run_dir.iterdir() if p.name.startswith(".")) == [".lock"]
    (event,) = [e for e in read_events(RunFolder(run_dir).events) if e.kind == "equivalence"]
    assert event.values["text"] == result.equivalence
    assert len(event.values["steps"]) == int(settings["check_equivalence"]) * (
        CHECKED_STEPS if settings["check_equivalence"] is True else 1
    )
    return event.values


def difference(values: dict[str, Any]) -> float:
    return largest(step["difference"] for step in values["steps"])


def refused(tmp_path: Path, task: Any, **settings: Any) -> NotEquivalent:
    """Assert that the check fails before training and leaves no run folder. Return the error."""
    with pytest.raises(NotEquivalent) as caught:
        checked(tmp_path, task, **settings)
    assert not (tmp_path / "run").exists()
    assert "Nothing was trained" in str(caught.value)
    return caught.value


class Dropout(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Dropout(0.5), nn.Linear(16, 1))


class Summed(Regression):
    """Its count keeps Weft from adding up the parts."""

    depends_on_batch_division = True

    def num_examples(self, batch):
        return len(batch[0])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        return F.mse_loss(model(x), y, reduction="sum")


class Uncounted(Ragged):
    depends_on_batch_division = True
    num_examples = weft.Task.num_examples


class Normed(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))


class Scaled(nn.Linear):
    """A layer whose weight gradient depends on the batch size."""

    def forward(self, x: Tensor) -> Tensor:
        weight = self.weight.detach() + (self.weight - self.weight.detach()) * len(x)
        return F.linear(x, weight, self.bias)


class Scaling(Regression):
    depends_on_batch_division = True

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), Scaled(16, 1))


class Drawing(Regression):
    """A task that uses an unseeded random generator."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        generator = torch.Generator()
        generator.seed()
        return F.mse_loss(model(x + torch.randn(x.shape, generator=generator).to(x)), y)


# -- equivalent runs


@pytest.mark.parametrize(
    ("task", "workers"),
    rest_full([(Ragged(), 3), (Regression(), 1), (Odd(), 2)]),
    ids=["ragged", "one worker", "sparse"],
)
def test_threads_equal_one_process(tmp_path: Path, task: weft.Task, workers: int) -> None:
    values = checked(tmp_path, task, workers=workers)
    assert difference(values) <= EQUAL
    assert not values["by_shares"]
    assert all(step["loss_difference"] <= EQUAL for step in values["steps"])


@pytest.mark.full
@pytest.mark.parametrize(
    "settings",
    [
        {"pattern": AllReduce(accumulate=3, clip_norm=0.01)},
        {"partition": "contiguous", "batch": 23},
        {"pattern": LocalSGD(start=3, every=2, within=AllReduce(clip_norm=0.01, accumulate=2))},
        {"balance": "auto"},
        {"check_equivalence": 4},
        {"pattern": AllReduce(compress="auto")},
    ],
    ids=str,
)
def test_equivalence_holds_with_other_settings(tmp_path: Path, settings: dict[str, Any]) -> None:
    assert difference(checked(tmp_path, Regression("adamw"), workers=3, **settings)) <= EQUAL


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("task", "workers", "settings"),
    [
        pytest.param(
            Dropout("adamw"),
            2,
            {"pattern": AllReduce(shared_step="on", clip_norm=0.01)},
            id="shared step",
            marks=pytest.mark.smoke,
        ),
        pytest.param(Dropout(), 2, {"pattern": AllReduce(overlap="on"), "link": "tcp", "port": 27110}, id="overlap"),
        pytest.param(Dropout("adamw"), 2, {"pattern": Sharded()}, id="sharded with dropout", marks=pytest.mark.ci),
        pytest.param(
            Regression("adamw"), 4, {"pattern": Sharded(replicas=2, accumulate=2, clip_norm=0.01)}, id="sharded"
        ),
        pytest.param(Dropout("adamw"), 4, {"pattern": weft.Mesh(data=2, pipeline=2, schedule="1f1b")}, id="mesh"),
    ],
)
def test_processes_equal_one_process(tmp_path: Path, task: weft.Task, workers: int, settings: dict[str, Any]) -> None:
    values = checked(tmp_path, task, workers=workers, cluster="local", **settings)
    assert difference(values) <= EQUAL
    assert values["by_shares"] == isinstance(task, Dropout)


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "accumulate"), [(Dropout("adamw"), 2), (Augmented(), 1)], ids=["dropout", "augmentation"]
)
def test_reference_uses_the_random_state_of_each_worker(tmp_path: Path, task: weft.Task, accumulate: int) -> None:
    values = checked(tmp_path, task, workers=3, pattern=AllReduce(accumulate=accumulate))
    assert values["by_shares"]
    assert difference(values) <= EQUAL
    assert "using each worker's random state" in values["text"]
    assert "not compared: an undivided batch" in values["text"]
    assert "equal to a single process" not in values["text"]


class SummedDropout(Summed, Dropout):
    pass


@pytest.mark.full
def test_a_reference_that_divides_batches_does_not_excuse_a_summed_loss(tmp_path: Path) -> None:
    assert "SummedDropout.loss" in str(refused(tmp_path, SummedDropout(), workers=2))
    assert checked(tmp_path, SummedDropout(), workers=1)["text"].startswith("equal to a single process")


class Flat(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return 0 * super().loss(model, batch)


@pytest.mark.full
def test_zero_gradients_are_inconclusive(tmp_path: Path) -> None:
    assert checked(tmp_path, Flat(), workers=2)["text"].startswith("inconclusive")


@pytest.mark.full
@pytest.mark.parametrize("data", ["counting", "shuffled", "stateful"])
def test_streaming_data_passes(tmp_path: Path, data: str) -> None:
    from tests.support.data.streaming_task import Watched

    (tmp_path / "notes").mkdir()
    assert difference(checked(tmp_path, Watched(data, str(tmp_path / "notes")), workers=3)) <= EQUAL


@pytest.mark.full
def test_sharded_data_passes(tmp_path: Path) -> None:
    import numpy as np
    from tests.support.data.streaming_task import Watched

    (tmp_path / "notes").mkdir()
    (tmp_path / "data").mkdir()
    for k in range(4):
        np.save(tmp_path / "data" / f"{k}.npy", np.arange(50 * k, 50 * k + 50)[:, None])
    task = Watched(str(tmp_path / "data" / "*.npy"), str(tmp_path / "notes"))
    assert difference(checked(tmp_path, task, workers=3)) <= EQUAL


@pytest.mark.full
def test_float32_and_bf16_have_tolerances_of_their_own(tmp_path: Path) -> None:
    single = checked(tmp_path / "float32", Regression(), workers=3, dtype="float32")
    assert EQUAL < difference(single) <= single["tolerance"] == 1e-5
    half = checked(tmp_path / "bf16", Regression(), workers=3, dtype="float32", pattern=AllReduce(autocast="bf16"))
    assert single["tolerance"] < difference(half) <= half["tolerance"] == 2**-8 * (1 + math.sqrt(3))


class FrozenBF16(Regression):
    """Trains a float32 layer through a deep frozen bfloat16 network, whose rounding errors add up."""

    def model(self):
        blocks = [nn.Sequential(nn.Linear(16, 16), nn.LayerNorm(16), nn.Tanh()) for _ in range(24)]
        frozen = nn.Sequential(*blocks, nn.Linear(16, 1)).bfloat16().requires_grad_(False)
        return nn.Sequential(nn.Linear(6, 16), frozen)

    def loss(self, model, batch):
        x, y = batch
        return F.mse_loss(model[1](model[0](x).bfloat16()), y.bfloat16())


class LossInBF16(Regression):
    def loss(self, model, batch):
        x, y = batch
        return F.mse_loss(model(x).bfloat16(), y.bfloat16()).float()


class AutocastInLoss(Regression):
    def loss(self, model, batch):
        with torch.autocast("cpu", torch.bfloat16):
            return super().loss(model, batch)


class UnusedBF16(Regression):
    """Has a bfloat16 parameter and a bfloat16 metric, and neither affects the gradient."""

    def model(self):
        model = super().model()
        model.spare = nn.Parameter(torch.ones(3, 3).bfloat16(), requires_grad=False)
        return model

    def loss(self, model, batch):
        (model.spare @ model.spare).sum().item()
        return super().loss(model, batch)


AS_WRITTEN = {"dtype": "auto", "workers": 2, "batch": 23}


@pytest.mark.filterwarnings("error:.*loss.*:UserWarning")
@pytest.mark.parametrize(
    ("task", "too_strict"), [(FrozenBF16, 2**-8 * (1 + math.sqrt(2))), (LossInBF16, 1e-5), (AutocastInLoss, 1e-5)]
)
def test_the_tolerance_follows_the_precision_of_the_computation(tmp_path, monkeypatch, task, too_strict):
    values = checked(tmp_path / "right", task(), **AS_WRITTEN)
    assert too_strict < difference(values) <= values["tolerance"]
    scale_one(monkeypatch, "0.weight", 1.5)
    assert refused(tmp_path, task(), **AS_WRITTEN).parameter == "0.weight"


def test_a_low_precision_that_does_not_affect_the_gradient_hides_nothing(tmp_path, monkeypatch):
    scale_one(monkeypatch, "0.weight", 1.001)
    assert "exceeds 1e-05" in str(refused(tmp_path, UnusedBF16(), **AS_WRITTEN))


@pytest.mark.full
def test_an_explicit_tolerance_is_never_widened(tmp_path):
    assert "exceeds 1e-05" in str(refused(tmp_path, FrozenBF16(), tolerance=1e-5, **AS_WRITTEN))


class WarmingUp(FrozenBF16):
    """Counts its own steps, so measuring the rounding must not advance the count."""

    calls = 0

    def loss(self, model, batch):
        self.calls += model.training
        return super().loss(model, batch) * self.calls


class InferenceBackbone(Regression):
    """Rounds like a kernel that depends on the batch size, in a backbone that runs in inference mode."""

    def model(self):
        return nn.Sequential(nn.Linear(6, 16).bfloat16().requires_grad_(False), nn.Linear(16, 1))

    def loss(self, model, batch):
        x, y = batch
        with torch.inference_mode():
            features = model[0]((x * len(x)).bfloat16().div(len(x)))
        return F.mse_loss(model[1](features.float()), y)


class Forbidden(Regression):
    """Has an infinite parameter, like the forbidden transitions of a CRF."""

    def model(self):
        model = nn.Linear(6, 3)
        model.bias.data[2] = -math.inf
        return model

    def loss(self, model, batch):
        return F.cross_entropy(model(batch[0]), (batch[1][:, 0] > 0).long())


class AddedParameters(Regression):
    """Autograd gives both parameters the same gradient storage."""

    def model(self):
        return nn.ParameterList([torch.randn(6), torch.randn(6)])

    def loss(self, model, batch):
        return (batch[0] + (model[0][None] + model[1][None])).square().mean()


class WithMuon(Regression):
    def model(self):
        return nn.Sequential(nn.Linear(6, 256, bias=False), nn.Tanh(), nn.Linear(256, 1, bias=False))

    def optimizer(self, params):
        return torch.optim.Muon(params, lr=1e-4)


@pytest.mark.full
@pytest.mark.parametrize("task", [WarmingUp, InferenceBackbone, Forbidden, AddedParameters, WithMuon])
def test_unusual_but_correct_tasks_pass(tmp_path, task):
    checked(tmp_path, task(), pattern=AllReduce(clip_norm=0.1), **AS_WRITTEN)


@pytest.mark.full
def test_rounding_does_not_excuse_a_loss_that_the_preflight_warned_about(tmp_path):
    class Deep(Uncounted):
        def model(self):
            blocks = [nn.Sequential(nn.Linear(16, 16), nn.LayerNorm(16), nn.Tanh()) for _ in range(24)]
            return nn.Sequential(nn.Linear(6, 16), *blocks, nn.Linear(16, 1))

    error = refused(tmp_path, Deep(), pattern=AllReduce(autocast="bf16"), **AS_WRITTEN)
    assert "exceeds 0.0094" in str(error)
    assert "def num_examples" in str(error)


class Lora(weft.Task):
    """PEFT's float32 adapters on a bfloat16 Llama, with padded sequences."""

    def model(self):
        import peft
        import transformers

        sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 8, "num_attention_heads": 4}
        base = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=256, **sizes)).bfloat16()
        return peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")).train()

    def data(self):
        rows = [torch.randint(1, 256, (5 + k % 7,)) for k in range(48)]
        return rows[:40], rows[40:]

    def collate(self, rows):
        return nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=-100)

    def num_examples(self, batch):
        return int((batch[:, 1:] >= 0).sum())

    def loss(self, model, batch):
        return model(input_ids=batch.clamp(min=0), labels=batch).loss

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=1e-3)


@pytest.mark.full
@pytest.mark.multiprocess
@pytest.mark.filterwarnings("error:.*Lora.loss.*:UserWarning")
def test_lora_on_a_bfloat16_model_passes_without_a_warning(tmp_path):
    pytest.importorskip("peft")
    checked(tmp_path, Lora(), workers=2, batch=8, dtype="auto", cluster="local")


@pytest.mark.full
def test_clipping_a_large_gradient_is_accurate(tmp_path):
    class Large(Regression):
        def model(self):
            model = nn.Sequential(nn.Linear(6, 3000), nn.Linear(3000, 3000), nn.Linear(3000, 1))
            model[0].requires_grad_(False)
            return model

        def optimizer(self, params):
            return torch.optim.SGD(params, lr=1.0)

    settings = {"dtype": "float32", "steps": 1, "check_equivalence": 1}
    checked(tmp_path, Large(), workers=2, pattern=AllReduce(clip_norm=1.0), **settings)


# -- runs that are not equivalent


@pytest.mark.parametrize(
    ("task", "name", "why"),
    rest_full(
        [
            (Summed(), "", "is a sum over the examples, but Weft averages it"),
            (Scaling(), "2.weight", "on a full batch is not the mean of its parts' gradients"),
            (Uncounted(), "", "is a mean, but not over examples. "),
            (Normed(), "", "BatchNorm normalizes each local batch"),
            (Drawing(), "", "The task may use random numbers"),
        ],
        keep=2,
    ),
    ids=lambda t: type(t).__name__,
)
def test_task_that_depends_on_the_batch_split_is_rejected(tmp_path: Path, task: weft.Task, name: str, why: str) -> None:
    error = refused(tmp_path, task, workers=2)
    assert why in str(error)
    assert error.parameter in ([name] if name else dict(task.model().named_parameters()))
    assert f"in {error.parameter} (" in str(error)
    assert error.code == 3


def gradient_of_first_batch(task: weft.Task, batch: int) -> dict[str, Tensor]:
    """Compute the gradient of the first batch in plain PyTorch."""
    seed(key_int(0, "data"))
    train, _ = task.data()
    seed(key_int(0, "init"))
    model = task.model().double()
    x, y = (t.double() for t in train[Sampler(len(train), batch, 0, 1, 0).next().indices])
    task.loss(model, (x, y)).backward()
    return {n: p.grad for n, p in model.named_parameters()}


def scale_one(monkeypatch: pytest.MonkeyPatch, name: str, factor: float, from_step: int = 0) -> None:
    combined = GradientAllReduce._combined

    def scaled(self: GradientAllReduce, update: Update, *args: Any) -> Update:
        joined = combined(self, update, *args)
        entry = joined.entries[name]
        assert isinstance(entry, Dense)
        if self.replica.step >= from_step:
            entry.tensor *= factor
        return joined

    monkeypatch.setattr(GradientAllReduce, "_combined", scaled)


def test_reported_difference_matches_the_injected_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gradient = gradient_of_first_batch(Regression(), 24)
    whole = math.sqrt(sum(float(g.pow(2).sum()) for g in gradient.values()))
    truth = 0.25 * float(gradient["0.bias"].norm()) / whole
    scale_one(monkeypatch, "0.bias", 1.25)
    values = checked(tmp_path, Regression(), workers=2, tolerance=0.9, check_equivalence=1)
    (step,) = values["steps"]
    assert step["difference"] == pytest.approx(truth, rel=1e-9)
    assert step["worst"] == pytest.approx(truth, rel=1e-9)
    assert step["own"] == pytest.approx(0.25, rel=1e-9)
    assert (step["name"], step["shape"]) == ("0.bias", [16])


@pytest.mark.parametrize("clip_norm", rest_full([1e-3, None]))
def test_a_wrong_exchange_is_refused_though_clipping_would_hide_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clip_norm: float | None
) -> None:
    scale_one(monkeypatch, "0.weight", 1 + 1e-6, from_step=1)
    error = refused(tmp_path, Regression(), workers=2, pattern=AllReduce(clip_norm=clip_norm))
    assert error.parameter == "0.weight"
    assert "at step 2" in str(error)
    assert "a bug in Weft" in str(error)


@pytest.mark.full
def test_bf16_does_not_hide_a_wrong_gradient(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scale_one(monkeypatch, "0.weight", 1.1)
    error = refused(tmp_path, Regression(), workers=2, dtype="float32", pattern=AllReduce(autocast="bf16"))
    assert error.parameter == "0.weight"
    assert "--dtype float32" in str(error)


@pytest.mark.full
def test_nan_gradient_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scale_one(monkeypatch, "2.bias", math.nan)
    error = refused(tmp_path, Regression(), workers=2)
    assert error.parameter == "2.bias"
    assert "at step 1" in str(error)
    assert "A gradient is NaN or infinite" in str(error)


@pytest.mark.parametrize("wrong_step", [1, CHECKED_STEPS])
def test_a_wrong_update_is_rejected_even_in_the_last_step(tmp_path, monkeypatch, wrong_step):
    apply = Replica.apply

    def moved(self, update):
        apply(self, update)
        if self.step == wrong_step:
            self.params["2.bias"].data += 1e-6

    monkeypatch.setattr(Replica, "apply", moved)
    error = refused(tmp_path, Regression(), workers=2)
    assert f"at step {wrong_step}: the gradients agree, but the parameters then differ" in str(error)
    assert error.parameter == "2.bias"


@pytest.mark.full
def test_one_step_detects_a_missing_update(tmp_path, monkeypatch):
    monkeypatch.setattr(Replica, "apply", lambda self, update: setattr(self, "step", self.step + 1))
    refused(tmp_path, Regression(), workers=2, check_equivalence=1)


def test_the_reference_does_not_inherit_the_layout_of_the_gradients(tmp_path, monkeypatch):
    checked(tmp_path / "right", Strided(), workers=2)
    monkeypatch.setattr("weft.engine.gradients.collected_gradients.in_layout_of", lambda tensor, param: tensor)
    assert "at step 1: the gradients agree" in str(refused(tmp_path, Strided(), workers=2))


@pytest.mark.full
def test_tolerance_decides_whether_the_check_passes(tmp_path: Path) -> None:
    values = checked(tmp_path, Normed(), workers=2, tolerance=0.9)
    assert 0.01 < difference(values) < 0.9
    assert refused(tmp_path / "strict", Regression(), workers=2, tolerance=0.0).parameter


@pytest.mark.multiprocess
def test_sharded_workers_are_refused_too(tmp_path: Path) -> None:
    assert refused(tmp_path, Scaling(), workers=2, pattern=Sharded(), cluster="local").parameter == "2.weight"


@pytest.mark.multiprocess
@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "chunks", "why"),
    [
        (Normed(), 1, "BatchNorm normalizes each micro-batch separately"),
        (
            Sequences(partial(Plain, num_layers=2, dropout=0.5)),
            2,
            "each pipeline stage draws its own for every time chunk",
        ),
    ],
    ids=lambda value: type(value).__name__,
)
@pytest.mark.usefixtures("split_finely")
def test_pipeline_difference_is_reported_with_its_cause(tmp_path: Path, task: weft.Task, chunks: int, why: str) -> None:
    pattern = weft.Pipeline(chunks=chunks)
    assert why in str(refused(tmp_path, task, workers=2, pattern=pattern, cluster="local"))


@pytest.mark.full
def test_a_member_that_fails_is_named_and_nothing_is_left(tmp_path: Path) -> None:
    class Fails(Regression):
        def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
            self.clock = super().schedule(optimizer, total_steps)
            return self.clock

        def loss(self, model: nn.Module, batch: Any) -> Tensor:
            if self.clock.last_epoch == 1 and model.training:
                raise RuntimeError("the second batch")
            return super().loss(model, batch)

    with pytest.raises(MemberFailed, match="failed during the equivalence check: .*second batch"):
        checked(tmp_path, Fails(), workers=2)
    assert not (tmp_path / "run").exists()


@pytest.mark.full
def test_failure_of_the_reference_process_is_reported(tmp_path: Path) -> None:
    class Large(Regression):
        def loss(self, model: nn.Module, batch: Any) -> Tensor:
            if len(batch[0]) > 12:
                raise RuntimeError("no memory")
            return super().loss(model, batch)

    with pytest.raises(TaskError, match=r"in a single process, on the global batch:\n[\s\S]*no memory"):
        checked(tmp_path, Large(), workers=2)
    assert not (tmp_path / "run").exists()


def test_a_disk_that_cannot_hold_the_gradients_is_refused(tmp_path: Path) -> None:
    with pytest.raises(RunFolderError, match=r"needs 1,?220 PB .*--check-equivalence=1"):
        equivalence_check.make_room(tmp_path / "place", 1_220 * 10**15)


@pytest.mark.multiprocess
@pytest.mark.full
def test_check_ignores_injected_faults_and_is_not_repeated_on_resume(tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    with pytest.raises(MemberFailed, match="Worker 1 failed after step"):
        weft.run(
            Regression(), workers=2, steps=4, check_equivalence=2, save_every=1, faults=[kill(1, 2)], run_dir=run_dir
        )
    result = weft.resume(run_dir, task=Regression())
    kinds = [e.kind for e in read_events(RunFolder(run_dir).events) if e.kind in ("equivalence", "failed", "finished")]
    assert kinds == ["equivalence", "failed", "finished"]
    assert RunFolder(run_dir).config().check_equivalence == 2
    assert result.steps == 4


@pytest.mark.parametrize(
    ("settings", "kind", "says"),
    rest_full(
        [
            (
                {"check_equivalence": -1},
                ConfigError,
                "check-equivalence=-1 is invalid. Use an integer of 0 or more",
            ),
            ({"check_equivalence": 5}, ConfigError, "check_equivalence=5 is more than the 4 steps of the run"),
            ({"tolerance": 1.0}, ConfigError, "tolerance=1.0 is invalid. .* at least 0 and below 1"),
            ({"tolerance": -1e-9}, ConfigError, "tolerance=-1e-09 is invalid"),
            ({"tolerance": math.nan}, ConfigError, "tolerance=nan is invalid"),
            (
                {"tolerance": 0.1, "check_equivalence": 0},
                Incompatible,
                "only to the equivalence check. Add --check-equivalence",
            ),
            (
                {"pattern": AllReduce(compress="topk:0.1")},
                Incompatible,
                "compress=topk:0.1 changes the gradients",
            ),
            (
                {"pattern": LocalSGD(every=2)},
                Incompatible,
                "from step 1 on, localsgd workers step with their own gradients",
            ),
            ({"pattern": LocalSGD(every=2, start=2)}, Incompatible, "from step 3 on, .* Check --pattern allreduce"),
        ],
        keep=7,
    ),
    ids=str,
)
def test_unsupported_settings_are_rejected(tmp_path: Path, settings: dict[str, Any], kind: type, says: str) -> None:
    with pytest.raises(kind, match=says):
        checked(tmp_path, Regression(), workers=2, **settings)
    assert not (tmp_path / "run").exists()


# -- the bound of bf16, and the command


def test_bf16_tolerance_grows_with_the_square_root_of_micro_batches() -> None:
    def bound(workers: int, **options: Any) -> float:
        pattern = AllReduce(autocast="bf16", **options)
        config = make_config(
            "digits", pattern, "local", {}, {}, None, workers, partition="shuffle", check_equivalence=1
        )
        loop = equivalence_check.loop_of(pattern)
        request = EquivalenceRequest(config=config, facts=facts_of(), total_steps=1, steps=1, loop=loop, folder="")
        return request.initial_tolerance

    assert bound(1) == 2 / 256
    assert bound(4) == bound(2, accumulate=2) == 3 / 256


@pytest.mark.parametrize(
    ("args", "steps"),
    rest_full(
        [
            ([], 0),
            (["--check-equivalence"], CHECKED_STEPS),
            (["--check-equivalence", "--steps", "9"], CHECKED_STEPS),
            (["--check-equivalence", "5"], 5),
            (["--check-equivalence=7"], 7),
            (["--check-equivalence", "-1"], -1),
        ],
        keep=2,
    ),
    ids=str,
)
def test_the_number_of_steps_may_be_left_out(args: list[str], steps: int) -> None:
    command = typer.main.get_command(app).commands["run"]  # type: ignore[attr-defined]
    for arguments in (["digits", *args], [*args, "digits"]):
        context = command.make_context("run", arguments)
        assert context.params["check_equivalence"] == steps
        assert context.params["task"] == "digits"


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_command_exits_with_3_and_names_the_parameter(tmp_path: Path) -> None:
    command = ["run", "tests.runtime.test_equivalence:Scaling", "--workers", "2", "--steps", "4"]
    command += ["--check-equivalence", "--json", "--run-dir", str(tmp_path / "run")]
    done = weft_command(*command)
    assert done.returncode == 3
    told = json.loads(done.stdout.strip().splitlines()[-1])
    assert told["kind"] == "NotEquivalent"
    assert "largest in 2.weight (1x16)" in told["error"]
    assert "equivalence = the first 3 steps are compared with a single process" in " ".join(done.stderr.split())
