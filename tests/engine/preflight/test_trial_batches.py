"""The preflight builds only batches that the run could build, and allows for random loading."""

import pytest
import torch
import torch.nn.functional as F
from tests.support.preflight import facts_of
from torch import nn

import weft

pytestmark = pytest.mark.full


class Scans(weft.Task):
    """Its examples have unequal lengths, except for the training set's with ``crops``."""

    eval_batch = 1

    def __init__(self, crops=True, pads=False):
        self.crops = crops
        self.pads = pads

    def model(self):
        return nn.Sequential(nn.InstanceNorm1d(1), nn.Conv1d(1, 1, 3, padding=1))

    def data(self):
        train = [torch.randn(1, 4 if self.crops else 4 + k, dtype=torch.float64) for k in range(16)]
        return train, [torch.randn(1, 30 + k, dtype=torch.float64) for k in range(23)]

    def collate(self, examples):
        assert examples[0].shape[1] < 30 or len(examples) <= self.eval_batch
        return torch.stack([each[:, :4] for each in examples] if self.pads else examples)

    def loss(self, model, x):
        return (model(x) - x).square().mean()

    def evaluate(self, model, x):
        return {"error": ((model(x) - x).abs().mean((1, 2)).sum(), len(x))}

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)


class Ranked(Scans):
    """Its metric needs all validation examples, so the trial evaluates more and more of them."""

    def evaluate(self, model, x):
        return {"scores": weft.PerExample(model(x).mean((1, 2)))}

    def summarise(self, totals):
        return {"last": float(totals["scores"][22])}


@pytest.mark.parametrize(
    ("task", "eval_batch"), [(Scans(), 1), (Scans(pads=True), 2), (Ranked(), 1), (Ranked(pads=True), 3)]
)
def test_no_validation_batch_exceeds_eval_batch(task, eval_batch):
    task.eval_batch = eval_batch
    facts = facts_of(task, batch=8, eval_batch=eval_batch)
    assert (facts.findings.warnings, facts.loading.why_in_worker) == ([], "")
    assert "AssertionError" not in str(facts.findings.unchecked)


@pytest.mark.parametrize(("pattern", "batch"), [(weft.AllReduce(), 2), (weft.AllReduce(accumulate=2), 4)])
def test_single_training_examples_need_not_fit_together(pattern, batch):
    facts = facts_of(Scans(crops=False), pattern, batch=batch, eval_batch=1)
    assert facts.findings.unchecked == {"divided_batch": "The examples do not fit into one batch."}
    assert (facts.findings.warnings, facts.loading.why_in_worker) == ([], "")


class Noisy(list):
    def __getitem__(self, index):
        return (super().__getitem__(index) + torch.randint(2, (32,))) % 4


class Masked(weft.Task):
    def __init__(self, randomness, averages=False):
        self.randomness = randomness
        self.averages = averages
        self.generator = torch.Generator() if randomness == "own generator" else None

    def model(self):
        return nn.Embedding(5, 4)

    def data(self):
        rows = list(torch.randint(4, (128, 32)))
        return rows[:96], Noisy(rows[96:]) if self.randomness == "reading" else rows[96:]

    def collate(self, examples):
        tokens = torch.stack(examples)
        masked = (
            tokens < 2 if self.randomness == "reading" else torch.rand(tokens.shape, generator=self.generator) < 0.3
        )
        batch = [tokens.masked_fill(masked & (tokens % 2 == 0), 4), tokens.masked_fill(~masked, -100)]
        return [*batch, "a name"] if self.randomness == "no rows" else batch

    def num_examples(self, batch):
        return int((batch[1] != -100).sum())

    def loss(self, model, batch):
        return F.cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten())

    def evaluate(self, model, batch):
        total = (model(batch[0])[..., 0] * (batch[1] != -100)).sum()
        return {"score": (total.square(), 1) if self.averages else (total, self.num_examples(batch))}

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)


@pytest.mark.parametrize(
    ("randomness", "averages"),
    [("collate", False), ("collate", True), ("reading", False), ("reading", True), ("own generator", False)],
)
def test_random_loading_neither_blames_nor_hides_a_metric(randomness, averages):
    facts = facts_of(Masked(randomness, averages), batch=16)
    assert any("Return quantities that add up" in text for text in facts.findings.warnings) == averages
    assert "metric_sums" not in facts.findings.unchecked


def test_a_random_batch_without_rows_is_not_compared():
    facts = facts_of(Masked("no rows"), batch=16)
    assert not facts.findings.warnings
    assert "random" in facts.findings.unchecked["metric_sums"]


def test_each_pass_is_recorded_under_its_check():
    seconds = facts_of(Scans(), batch=16, eval_batch=1).profile.pass_seconds
    assert (len(seconds["trial_step"]), len(seconds["divided_batch"])) == (1, 6)
