"""The preflight finds the weights of a loss, and rejects one that cannot be averaged across workers.

It is silent if it can be, or if that is undecidable.
"""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from tests.support.models.losses import (
    Augmented,
    Balanced,
    Boxes,
    Centred,
    Contrastive,
    Disturbed,
    DividedByExamples,
    Dropping,
    Noisy,
    RareClass,
    RareClassByHand,
    RareClassByHandInAList,
    RareClassTold,
    RarelyIgnored,
    Summed,
    Weighted,
    WeightedAndTold,
)
from tests.support.preflight import facts_of, finding_about, prepare
from tests.support.reference import Merging, Odd, Ragged, Regression
from tests.support.tasks import Masked
from torch import Tensor, nn
from torch.utils.data import Subset

import weft
from weft.engine.preflight.probes.batch_norm import min_batch_size
from weft.errors import Incompatible, TaskError
from weft.events import read_events


class Constant(Regression):
    def num_examples(self, batch: Any) -> int:
        return 24


class CountedSum(Summed):
    def num_examples(self, batch: Any) -> int:
        return len(batch[0])


class RareClassInAList(RareClass):
    def data(self) -> tuple[Any, Any]:
        train, test = super().data()
        return list(train), list(test)


class Counted(Regression):
    """Changes what it does with the number of its calls."""

    calls = 0

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        self.calls += 1
        for p in model.parameters():
            p.requires_grad_(self.calls < 3)
        return F.mse_loss(model(batch[0]), batch[1])


class Autocast(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        with torch.autocast("cpu", torch.bfloat16):
            found = model(batch[0])
        return F.mse_loss(found.float(), batch[1])


def told(task: weft.Task, dtype: str = "float32", examples: int | None = None, **settings: Any) -> str:
    if examples is not None:
        train, test = task.data()
        task.data = lambda: (Subset(train, range(examples)), test)
    return finding_about(task, batch=examples or 24, dtype=dtype, **settings)


@pytest.mark.parametrize(
    ("task", "said"),
    [
        (Disturbed, "depends on which examples are together"),
        (Balanced, "is not the mean of its parts' gradients"),
        (Centred, "the result depends on the number of workers"),
    ],
)
def test_stops_if_gradients_cannot_be_averaged(task, said):
    assert said in told(task())


class Adapted(Regression):
    def model(self):
        return nn.Sequential(Merging(6, 12), nn.Tanh(), Merging(12, 1))


@pytest.mark.parametrize("task", [Regression, Autocast, Augmented, Counted, Adapted])
def test_no_warning_if_gradients_can_be_averaged(task):
    facts = facts_of(task())
    assert facts.findings.is_divisible, (facts.findings.about_loss, facts.findings.unchecked)


@pytest.mark.parametrize(
    ("task", "said"),
    [
        (CountedSum(), "is a sum over the examples.* remove num_examples"),
        (Constant(), "does not count what the loss divides by"),
        (Weighted(), r"def num_examples\(self, batch\)"),
        (RareClassByHandInAList(), r"def num_examples\(self, batch\)"),
        (RareClassByHand(), r"def num_examples\(self, batch\)"),
        (Boxes(), "divide the sum of each by the number of examples"),
        (Contrastive(), "depends on which examples are together in a batch"),
    ],
)
def test_stops_if_the_loss_is_not_a_mean_over_num_examples(task: weft.Task, said: str) -> None:
    import re

    assert re.search(said, told(task))
    assert re.search(said, told(task, "float64"))


@pytest.mark.parametrize(
    ("task", "kind"),
    [(Summed, "sum"), (RareClass, "labels"), (RareClassInAList, "labels"), (RarelyIgnored, "labels")],
)
def test_the_weights_of_a_sum_and_of_a_cross_entropy_are_found(task, kind):
    findings = facts_of(task()).findings
    assert (findings.weighting.kind, findings.weighting.is_uneven, findings.is_divisible) == (kind, True, True)


@pytest.mark.parametrize(
    "task",
    [
        Regression(),
        WeightedAndTold(),
        RareClassTold(),
        DividedByExamples(),
        Masked(),
        Augmented(),
        Noisy(),
        Dropping(),
        Odd(),
        Ragged(),
    ],
    ids=lambda task: type(task).__name__,
)
def test_no_warning_for_correctly_weighted_or_random_losses(task: weft.Task) -> None:
    assert told(task) == told(task, "float64") == ""


@pytest.mark.full
@pytest.mark.parametrize(("task", "said"), [(Summed, ""), (Regression, "is not a sum"), (CountedSum, "not supported")])
def test_a_declared_sum_is_verified(task, said):
    finding = told(task(), reduction="sum")
    assert said in finding
    assert bool(finding) == bool(said)


class WeightedWithPenalty(Weighted):
    def loss(self, model, batch):
        return super().loss(model, batch) + 1e-4 * model(batch[0]).bfloat16().square().mean().float()


class WeightedAndCompiled(Weighted):
    def model(self):
        return torch.compile(super().model(), backend="eager", fullgraph=True)


@pytest.mark.parametrize("task", [WeightedWithPenalty, pytest.param(WeightedAndCompiled, marks=pytest.mark.full)])
def test_a_bfloat16_term_or_compilation_does_not_hide_a_wrong_weighting(task):
    assert "def num_examples" in told(task())


@pytest.mark.full
def test_randomness_in_a_bfloat16_task_is_not_mistaken_for_a_dependence_on_the_split():
    class Sampling(Regression):
        def loss(self, model, batch):
            with torch.autocast("cpu", torch.bfloat16):
                hidden = model[:2](batch[0])
                output = model[2](hidden + 0.1 * torch.randn_like(hidden))
            return F.mse_loss(output.float(), batch[1])

    for seed in range(30):
        assert told(Sampling(), seed=seed) == ""


def test_a_few_examples_are_enough() -> None:
    assert "is a sum over the examples" in told(CountedSum(), examples=6)
    assert "def num_examples" in told(Weighted(), examples=8)
    for task in (Regression(), WeightedAndTold(), Noisy(), Dropping()):
        assert told(task, examples=8) == ""


@pytest.mark.parametrize(("shape", "fewest"), [((4,), 2), ((4, 5, 5), 1)])
def test_batch_norm_needs_one_image_but_two_rows(shape: tuple[int, ...], fewest: int) -> None:
    class Normed(Regression):
        def loss(self, model: nn.Module, batch: Any) -> Tensor:
            return model(batch).pow(2).mean()

    model = nn.BatchNorm2d(4) if len(shape) == 3 else nn.BatchNorm1d(4)
    assert min_batch_size(Normed(), model, lambda indices: torch.randn(len(np.asarray(indices)), *shape)) == fewest
    assert int(model.num_batches_tracked) == 0


def test_splits_batches_is_true_for_accumulation_and_pipelines() -> None:
    cut = [weft.AllReduce(accumulate=2), weft.LocalSGD(within=weft.AllReduce(accumulate=2)), weft.Sharded(accumulate=2)]
    assert all(pattern.workload.splits_batches(1) for pattern in cut)
    assert weft.Pipeline().workload.splits_batches(2)
    assert not any(
        pattern.workload.splits_batches(1) for pattern in (weft.AllReduce(), weft.Sharded(), weft.Federated())
    )


class Counting(Regression):
    calls = 0

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        self.calls += 1
        return super().loss(model, batch)


@pytest.mark.full
def test_an_attribute_changed_per_micro_batch_warns(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"cluster": "inprocess", "workers": 2, "batch": 16, "steps": 1}
    with pytest.warns(UserWarning, match="Counting.loss changes self.calls on every call, .* once per micro-batch"):
        weft.run(Counting(), pattern=weft.AllReduce(accumulate=2), run_dir=tmp_path / "cut", **settings)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        weft.run(Counting(), run_dir=tmp_path / "whole", **settings)


class KeptScores(Regression):
    """Computes the fraction of positive predictions from scores that it stores on the task."""

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        self.scores = [*getattr(self, "scores", []), model(batch[0])]
        return {}

    def summarise(self, totals: dict[str, Any]) -> dict[str, Any]:
        scores, self.scores = torch.cat(self.scores), []
        return super().summarise(totals) | {"positive": float((scores > 0).double().mean()), "mean": scores.mean()}


@pytest.mark.full
def test_metrics_that_depend_on_per_worker_state_stop_the_run(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"cluster": "inprocess", "batch": 16, "steps": 1}
    with pytest.raises(Incompatible, match="of KeptScores depends on state that evaluate stores in self.scores"):
        weft.run(KeptScores(), workers=2, run_dir=tmp_path / "two", **settings)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        weft.run(KeptScores(), workers=1, run_dir=tmp_path / "one", **settings)


class Scored(Regression):
    """Reports the largest error of each batch, or the mean error."""

    def __init__(self, of_batch: bool) -> None:
        super().__init__()
        self.of_batch = of_batch

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        errors = (model(batch[0]) - batch[1]).abs()
        return {"error": (errors.max() * len(errors) if self.of_batch else errors.sum(), len(errors))}


@pytest.mark.full
def test_metrics_that_depend_on_validation_sharding_warn(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"cluster": "inprocess", "workers": 2, "batch": 16, "steps": 1}
    with pytest.warns(UserWarning, match="The metric 'error' of Scored depends on how the validation set is split"):
        weft.run(Scored(of_batch=True), run_dir=tmp_path / "largest", **settings)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        weft.run(Scored(of_batch=False), run_dir=tmp_path / "mean", **settings)


class ChangedInPlace(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        found = model(batch[0]).exp()
        mean = found.mean()
        found += 1
        return mean + found.mean()


class Sharpness(torch.optim.SGD):
    def step(self, closure: Any = None) -> None:
        assert closure is not None, "step requires a closure"


class NeedsClosure(Regression):
    def optimizer(self, params: weft.Parameters) -> torch.optim.Optimizer:
        return Sharpness(params, lr=0.1)


class GoesByRate(Regression):
    def optimizer(self, params: weft.Parameters) -> torch.optim.Optimizer:
        self.own = super().optimizer(params)
        return self.own

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return super().loss(model, batch) * self.own.param_groups[0]["lr"]


class Freezes(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        next(model.parameters()).requires_grad_(False)
        return super().loss(model, batch)


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "pattern", "said"),
    [
        (
            ChangedInPlace(),
            "allreduce",
            r"modified by an in-place operation.*\nThe failing operation was called from:\n.*test_loss\.py",
        ),
        (NeedsClosure(), "allreduce", "Sharpness, whose step needs a closure"),
        (GoesByRate(), "ps", r"needs self.own, which its optimizer\(\) or schedule\(\) sets"),
    ],
    ids=["in place", "closure", "optimizer attribute"],
)
def test_untrainable_tasks_are_rejected_before_training(
    tmp_path: Path, task: weft.Task, pattern: str, said: str
) -> None:
    with pytest.raises((TaskError, Incompatible), match=said):
        weft.run(task, pattern, "inprocess", workers=2, batch=16, steps=1, run_dir=tmp_path / "run")


def test_freezing_a_parameter_of_a_pipeline_is_rejected() -> None:
    with pytest.raises(Incompatible, match=r"freezes parameter .* but each pipeline stage calls loss several times"):
        prepare(Freezes(), weft.Pipeline(), 2, batch=16)


def test_the_warning_reaches_the_caller_and_the_event_log(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"cluster": "inprocess", "workers": 2, "batch": 16, "steps": 1}
    with pytest.warns(UserWarning, match="Weighted.loss is a mean, but not over examples") as caught:
        result = weft.run(Weighted(), "localsgd", run_dir=tmp_path / "run", **settings)
    assert result.verified["differed"] == {"divided_batch": str(caught[0].message)}
    assert [warning.filename for warning in caught] == [__file__], "once, and at the program's own line"
    told = [event.values["text"] for event in read_events(tmp_path / "run" / "events.jsonl") if event.kind == "warning"]
    assert told == [str(caught[0].message)]
