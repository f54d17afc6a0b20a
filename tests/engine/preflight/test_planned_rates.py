"""The plan's learning rates, and the warning about a scheduler that seems to count epochs."""

import pkgutil

import pytest
import torch
from tests.support.preflight import facts_of
from torch.optim import lr_scheduler as lr

import weft
from weft.config import Sampling
from weft.engine.preflight import learning_rates
from weft.engine.preflight.learning_rates import DryRun, RunLength
from weft.task import Parameters
from weft.tasks import TASKS

pytestmark = pytest.mark.full


class Scheduled(weft.Task):
    def __init__(self, make):
        self.make = make

    def model(self):
        return torch.nn.Linear(2, 1)

    def data(self):
        return torch.randn(240, 2), torch.randn(8, 2)  # ten steps per epoch

    def loss(self, model, batch):
        return model(batch).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)

    def schedule(self, optimizer, total_steps):
        return self.make(optimizer, total_steps)


def warm_cosine(optimizer, steps):
    warmup = steps // 10
    phases = [lr.LinearLR(optimizer, 0.1, total_iters=warmup), lr.CosineAnnealingLR(optimizer, steps - warmup, 0.002)]
    return lr.SequentialLR(optimizer, phases, [warmup])


def dry_run(make, steps):
    params = Parameters({"weight": torch.nn.Parameter(torch.zeros(1))})
    return DryRun(Scheduled(make), params, RunLength(steps, Sampling(batch=24, epoch_steps=[10])))


@pytest.mark.parametrize(
    ("make", "steps", "text", "warning"),
    [
        (lambda o, n: None, 90, "0.1, without a scheduler", ""),
        (lambda o, n: lr.ReduceLROnPlateau(o), 90, "stepped per evaluation", ""),
        (lambda o, n: lr.StepLR(o, 3), 90, "1e-30 at the end", "after 6 of 90 steps"),
        (lambda o, n: lr.StepLR(o, 1), 10, "stepped per update", ""),
        (lambda o, n: lr.MultiStepLR(o, [3, 6]), 90, "0.001 at the end", "after 6 of 90 steps"),
        (lambda o, n: lr.MultiStepLR(o, [30, 60]), 90, "0.001 at the end", ""),
        (lambda o, n: lr.CosineAnnealingLR(o, 9), 90, "0.1 at the peak", "oscillates"),
        (lambda o, n: lr.CosineAnnealingWarmRestarts(o, 20), 90, "0.1 at the peak", ""),
        (lambda o, n: weft.PerEpoch(lr.StepLR(o, 3)), 90, "0.001 at the end (StepLR, stepped per epoch)", ""),
        (warm_cosine, 10**9, "0.01 at the start, 0.1 at the peak, 0.002 at the end", ""),
        (lambda o, n: lr.MultiplicativeLR(o, lambda step: 1.0), 10**9, "not computed beyond it", ""),
        (lambda o, n: warm_cosine(o, 20), 200, "stepped per update", "oscillates"),
        (lambda o, n: weft.PerEpoch(lr.OneCycleLR(o, 0.1, n)), 90, "stepped per epoch", "only 9 times"),
    ],
)
def test_description_and_warning(make, steps, text, warning):
    facts = facts_of(Scheduled(make), steps=steps)
    assert text in facts.task.learning_rate
    assert len(facts.findings.warnings) == bool(warning)
    assert all(warning in each and "weft.PerEpoch" in each for each in facts.findings.warnings)


def test_a_scheduler_that_ends_too_early_is_reported():
    (warning,) = facts_of(Scheduled(lambda o, n: lr.OneCycleLR(o, 0.1, 80)), steps=90).findings.warnings
    assert "OneCycleLR failed after step 81 of 90" in warning


@pytest.mark.parametrize(
    "make",
    [
        warm_cosine,
        lambda o, n: lr.ConstantLR(o, total_iters=50),
        lambda o, n: lr.CosineAnnealingWarmRestarts(o, 7, 2),
        lambda o, n: lr.CyclicLR(o, 0.01, 0.1, 30),
        lambda o, n: lr.ExponentialLR(o, 0.99),
        lambda o, n: lr.LambdaLR(o, lambda step: 1 - step / n),
        lambda o, n: lr.MultiStepLR(o, [30, 60]),
        lambda o, n: lr.OneCycleLR(o, 0.1, n),
        lambda o, n: lr.PolynomialLR(o, n, 2),
        lambda o, n: lr.StepLR(o, 70),
    ],
)
def test_sampled_rates_equal_a_plain_loop(monkeypatch, make):
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.1)
    scheduler = make(optimizer, 200)
    expected = []
    for _ in range(200):
        expected.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()

    monkeypatch.setattr(learning_rates, "MAX_STEPPED", 5)
    monkeypatch.setattr(learning_rates, "SAMPLES", 12)
    rates = learning_rates.sample_rates(dry_run(make, 200))
    assert max(rates) == 199
    assert rates == pytest.approx({step: expected[step] for step in rates})


@pytest.mark.parametrize(
    ("make", "step"),
    [
        (lambda o, n: lr.LambdaLR(o, lambda step: min(1, step / 4) * (step < 16)), 16),
        (lambda o, n: weft.PerEpoch(lr.StepLR(o, 3)), 30),
    ],
)
def test_the_drop_follows_the_warmup_and_counts_updates(make, step):
    assert learning_rates.find_lr_drop(dry_run(make, 90)) == step


@pytest.mark.parametrize("name", TASKS)
def test_no_built_in_task_gets_the_warning(name):
    options = {"data": __file__} if name == "text" else {}
    task = pkgutil.resolve_name(TASKS[name].target)(**options)
    for steps in (20, 300, 5000):
        run = dry_run(task.schedule, steps)
        if run.scheduler is not None:
            assert not learning_rates.early_decay_warning(run, learning_rates.sample_rates(run))
