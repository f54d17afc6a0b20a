"""The check of a divided batch uses real batches, sees through randomness, and says when it cannot tell."""

import random

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from tests.support.data import lengths
from tests.support.models import losses
from tests.support.preflight import facts_of, finding_about
from tests.support.recipes import STEPS, Recipe, run
from tests.support.reference import Regression, distance
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import default_collate

import weft
from weft.engine.preflight import step_cost
from weft.engine.preflight.division import check
from weft.engine.preflight.phases import checks
from weft.errors import Incompatible

pytestmark = pytest.mark.full
SUM = "is a sum over the examples"


class AugmentedSum(losses.Augmented, losses.Summed):
    pass


class TransformedAndWeighted(losses.Weighted):
    def data(self):
        import datasets

        x, y = super().data()[0].tensors
        table = datasets.Dataset.from_dict({"x": x.tolist(), "y": y.tolist()})

        def augment(rows):
            return {key: torch.tensor(values) + torch.randn(len(values), 1) for key, values in rows.items()}

        return table.with_transform(augment), None

    def loss(self, model, batch):
        return super().loss(model, (batch["x"], batch["y"]))


class NoisySum(losses.Noisy):
    def loss(self, model, batch):
        return super().loss(model, batch) * len(batch[0])


class NoisySumWithPenalty(NoisySum):
    def loss(self, model, batch):
        return super().loss(model, batch) + 0.01 * sum(p.square().sum() for p in model.parameters())


class WeightedWithTrainingNoise(losses.Weighted):
    def loss(self, model, batch):
        x, y = batch
        return super().loss(model, (x, y + 10 * model.training * torch.randn_like(y)))


class LateSum(Regression):
    def loss(self, model, batch):
        return super().loss(model, batch) * (len(batch[0]) if 3 < self.progress.step < 7 else 1)


class SumInLastEpoch(Regression):
    def loss(self, model, batch):
        return super().loss(model, batch) * (len(batch[0]) if self.progress.epoch else 1)


class Paired(losses.Augmented):
    def views(self, model, x):
        return weft.gather(model[0](x)), weft.gather(model[0](x / 2))

    def loss(self, model, batch):
        one, other = self.views(model, batch[0])
        return F.cross_entropy(one @ other.T, torch.arange(len(one)))


class Mispaired(Paired):
    def views(self, model, x):
        return weft.gather(model[0](torch.cat([x, x / 2]))).chunk(2)


class TwoMeans(losses.Weighted):
    def model(self):
        return nn.ModuleList([nn.Linear(6, 1), nn.Linear(6, 1, bias=False)])

    def loss(self, model, batch):
        boxes = super().loss(lambda x: torch.max(model[1](x), x[:, :1] - 2), batch)
        return boxes + F.mse_loss(model[0](batch[0]), batch[1])

    def evaluate(self, model, batch):
        return {}


class SelectedByHand(Regression):
    """A small part often has no selected example, and so no loss."""

    def loss(self, model, batch):
        return (model(batch[0]) - batch[1])[batch[0][:, 0] > 0.3].square().mean()


class RecordedSum(losses.Summed):
    def loss(self, model, batch):
        loss = super().loss(model, batch)
        self.history.append(loss.item())
        return loss

    def model(self):
        self.history = []
        return super().model()


class LongestFirst(lengths.Ungrouped):
    num_examples = weft.Task.num_examples

    def rows(self):
        return [torch.randint(1, 9, (length,)) for length in [9] * 8 + [2, 3, 4, 5, 6, 7, 8, 8]]

    def train_sampler(self, dataset):
        return [list(range(8)), list(range(8, 16))]


class AuxiliaryHead(nn.Sequential):
    def forward(self, x):
        output = self[0](F.dropout(x, 0.1, self.training))
        return output + 3 * output.abs().sum() if self.training else output


class SumOnlyInTraining(Regression):
    def model(self):
        return AuxiliaryHead(nn.Linear(6, 1))


class ViewsFromCollate(Regression):
    def collate(self, examples):
        x, _ = default_collate(examples)
        return x + torch.randn_like(x), torch.arange(len(x))

    def loss(self, model, batch):
        output = model(batch[0])
        return F.cross_entropy(output @ output.T, batch[1])

    def evaluate(self, model, batch):
        return {}


@pytest.mark.parametrize(
    ("task", "said"),
    [
        (LongestFirst, "def num_examples"),
        (SumOnlyInTraining, "which examples are together"),
        (ViewsFromCollate, "which examples are together"),
        (TransformedAndWeighted, "def num_examples"),
        (WeightedWithTrainingNoise, "def num_examples"),
        (LateSum, "progress.step = 5"),
        (SumInLastEpoch, SUM),
        (SelectedByHand, "num_examples"),
        (NoisySumWithPenalty, "weight_decay"),
        (Mispaired, "Gather each view"),
        (TwoMeans, "if it adds several means"),
    ],
)
@pytest.mark.parametrize("seed", range(3))
def test_a_mistake_is_found_and_named(task, said, seed):
    assert said in finding_about(task(), batch=64, steps=10, seed=seed)


@pytest.mark.parametrize("task", [RecordedSum, AugmentedSum, NoisySum])
@pytest.mark.parametrize("seed", range(3))
def test_a_sum_is_found_despite_side_effects_and_noise(task, seed):
    findings = facts_of(task(), batch=64, steps=10, seed=seed).findings
    assert (findings.weighting.kind, findings.about_loss) == ("sum", "")


class NoisyTokens(Regression):
    """Its noise keeps the check from deciding. Each example has up to six tokens."""

    def model(self):
        return nn.Linear(1, 3)

    def loss(self, model, batch):
        x = batch[0]
        labels = (x > 1).long().masked_fill(x.cumsum(1) < x[:, :1], -100)
        return self.reduce(model(x[..., None] + torch.randn(*x.shape, 1)), labels)

    def reduce(self, logits, labels):
        return 0.5 * F.cross_entropy(logits.mT, labels)


class NoisyTokensWithOffset(NoisyTokens):
    def reduce(self, logits, labels):
        return F.cross_entropy(logits.mT, labels) + 2


class NoisyMeanOfTexts(NoisyTokens):
    def reduce(self, logits, labels):
        return torch.stack(list(map(F.cross_entropy, logits, labels))).mean()


class NoisyWithAuxiliaryTokens(NoisyTokens):
    def reduce(self, logits, labels):
        return logits.square().mean() + 0.01 * F.cross_entropy(logits.mT, labels)


@pytest.mark.parametrize(
    ("task", "kind"),
    [
        (NoisyTokens, "labels"),
        (NoisyTokensWithOffset, "labels"),
        (NoisyMeanOfTexts, "examples"),
        (NoisyWithAuxiliaryTokens, "examples"),
    ],
)
def test_a_random_loss_is_weighted_by_labels_only_if_it_follows_their_mean(task, kind):
    findings = facts_of(task(), batch=64, steps=10).findings
    assert "random" in findings.unchecked["divided_batch"]
    assert findings.weighting.kind == kind


class Vectorized(NoisyTokens):
    def loss(self, model, batch):
        x = batch[0]
        return torch.vmap(F.cross_entropy)(model(x[..., None]), (x > 1).long()).mean()


def test_a_vectorized_cross_entropy_is_a_mean_over_examples():
    findings = facts_of(Vectorized(), batch=64, steps=10).findings
    assert (findings.weighting.kind, findings.about_loss, findings.unchecked) == ("examples", "", {})


class RandomBlock(nn.Linear):
    def forward(self, x):
        return F.dropout(super().forward(x), 0.5, self.training)


class Checkpointed(nn.Sequential):
    def forward(self, x):
        assert self.training or not torch.is_grad_enabled(), "eval mode would save all activations"
        return self[1](checkpoint(self[0], x, use_reentrant=False))


class OwnDropout(Regression):
    def model(self):
        return Checkpointed(RandomBlock(6, 8), nn.Linear(8, 1))


class Buckets(Recipe):
    def data(self):
        rows = torch.randn(24, 3, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
        return [row[: 2 + k % 2] for k, row in enumerate(rows)], None

    def model(self):
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 4)).double()

    def train_sampler(self, dataset):
        return [list(range(0, 24, 2)), [5], list(range(1, 24, 2))]  # a worker may get no example

    def loss(self, model, batch):
        return F.mse_loss(model(batch), batch)


@pytest.mark.parametrize("task", [Paired, OwnDropout, Buckets])
def test_a_correct_task_passes(task):
    facts = facts_of(task())
    assert facts.findings.is_divisible, (facts.findings.about_loss, facts.findings.unchecked)
    assert not facts.loading.why_in_worker


@pytest.mark.multiprocess
@pytest.mark.parametrize("name", ["allreduce", "sharded", "pipeline"])
def test_a_bucket_sampler_trains_like_a_plain_loop(tmp_path, name):
    task = Buckets()
    rows, _ = task.data()
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    for step in range(STEPS):
        optimizer.zero_grad()
        task.loss(model, default_collate([rows[k] for k in task.train_sampler(rows)[step % 3]])).backward()
        optimizer.step()
    result, messages = run(Buckets, name, tmp_path, batch=None, workers=2)
    assert distance(result.model().state_dict(), model.state_dict()) < 1e-9
    assert not messages.warnings
    assert "divided_batch" in result.verified["checked"]
    assert not result.verified["not_checked"]


class AdjacentGroups(Regression):
    def train_sampler(self, dataset):
        return torch.arange(48).view(2, 24).tolist()

    def loss(self, model, batch):
        return torch.cat([group.log_softmax(0) for group in model(batch[0]).split(6)]).mean()


def test_a_samplers_groups_are_flagged_only_if_the_run_cuts_them():
    assert "smaller parts" in facts_of(AdjacentGroups(), workers=2).findings.unchecked["divided_batch"]
    assert finding_about(AdjacentGroups(), workers=3)


class Zero(Regression):
    def loss(self, model, batch):
        return 0 * super().loss(model, batch)


class FixedSize(Regression):
    def loss(self, model, batch):
        assert len(batch[0]) == 12 or not model.training
        return super().loss(model, batch)


@pytest.mark.parametrize(
    ("task", "reason"),
    [(losses.Noisy, "is random"), (losses.Dropping, "BatchNorm"), (Zero, "is zero"), (FixedSize, "AssertionError")],
)
@pytest.mark.filterwarnings("error::UserWarning")
def test_the_result_says_why_it_cannot_tell(tmp_path, task, reason):
    verified = weft.run(task(), cluster="inprocess", workers=2, batch=24, steps=1, run_dir=tmp_path).verified
    assert reason in verified["not_checked"]["divided_batch"]
    assert "divided_batch" not in verified["checked"]


def test_an_error_in_any_check_is_recorded(monkeypatch):
    monkeypatch.setattr(checks.MetricSums, "run", lambda *_: 1 / 0)
    assert facts_of(Regression()).findings.unchecked == {
        "metric_sums": "The check raised ZeroDivisionError (division by zero)."
    }


class HeavyTailed(Regression):
    def loss(self, model, batch):
        return super().loss(model, batch) * torch.randn(()).exp()


class SometimesNoisy(Regression):
    def loss(self, model, batch):
        return super().loss(model, batch) + (torch.rand(()) < 0.1)


@pytest.mark.parametrize("task", [losses.Noisy, HeavyTailed, SometimesNoisy])
def test_noise_raises_no_alarm(task):
    assert not any(facts_of(task(), seed=seed).findings.about_loss for seed in range(30))


@pytest.fixture
def batches(monkeypatch):
    """The batches that the check computes, and whether each has a backward pass."""
    seen = []
    run_batch = check.Passes.run_batch

    def recording(self, batch, backward=False, rows=()):
        seen.append((batch, backward))
        return run_batch(self, batch, backward, rows)

    monkeypatch.setattr(check.Passes, "run_batch", recording)
    return seen


@pytest.mark.parametrize(("light_bytes", "at_real_size"), [(0, []), (1 << 20, [12, 12, 24])])
def test_a_correct_task_costs_three_passes_and_three_more_if_it_is_small(
    batches, monkeypatch, light_bytes, at_real_size
):
    monkeypatch.setattr(step_cost, "LIGHT_BYTES", light_bytes)
    facts_of(losses.DividedByExamples())
    assert [len(batch[0]) for batch, backward in batches if backward] == [3, 5, 8]
    assert [len(batch[0]) for batch, backward in batches if not backward] == at_real_size


@pytest.mark.parametrize("tokens", [8, 12, 20, 40])
def test_the_check_and_the_search_for_a_cause_respect_micro_tokens(batches, tokens):
    with pytest.raises(Incompatible, match="def num_examples"):
        facts_of(lengths.Uncounted(), weft.AllReduce(micro_tokens=tokens), batch=8)
    assert max(batch.numel() for batch, _ in batches) <= tokens


def test_a_full_host_gets_no_backward_pass_of_two_examples(batches, monkeypatch):
    monkeypatch.setattr(check, "LIGHT_BYTES", 0)
    monkeypatch.setattr(check, "memory_left", lambda: 1)
    assert facts_of(losses.Summed(), batch=2).findings.weighting.kind == "sum"
    assert not any(backward for _, backward in batches)


@pytest.mark.parametrize(("pattern", "batch"), [(weft.AllReduce(), 2), (weft.Pipeline(microbatches=4), 4)], ids=str)
def test_single_examples_of_a_large_model_are_compared_with_their_pair(batches, monkeypatch, pattern, batch):
    class Layers(Regression):
        def model(self):
            return nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 1))

    class Normalized(Layers):
        def loss(self, model, batch):
            loss = super().loss(model, batch)
            return loss / loss.detach()

    monkeypatch.setattr(check, "LIGHT_BYTES", 0)
    assert "divided_batch" not in facts_of(Layers(), pattern, batch=batch).findings.unchecked
    assert [len(examples[0]) for examples, backward in batches if backward] == [1, 1, 2]
    assert "gradient" in finding_about(Normalized(), pattern, batch=batch)


@pytest.mark.parametrize(("draw", "passes"), [(lambda: torch.rand(()), 7), (random.random, 8), (np.random.randn, 8)])
def test_a_random_layer_is_found_once_for_both_batches_of_a_sampler(batches, draw, passes):
    class Jitter(nn.Module):
        def forward(self, x):
            return x + draw() if self.training else x

    class Sampled(Regression):
        def model(self):
            return super().model().append(Jitter())

        def train_sampler(self, dataset):
            return torch.utils.data.SequentialSampler(dataset)

    assert facts_of(Sampled()).findings.is_divisible
    assert sum(backward for _, backward in batches) == passes


@pytest.mark.full
@pytest.mark.parametrize("is_random", [False, True])
def test_a_loss_whose_terms_cancel_is_neither_blamed_nor_repeated(is_random):
    class Policy(losses.DividedByExamples):
        def loss(self, model, batch):
            scores = model(batch[0])[:, :1] * torch.linspace(1, 2, 7)
            rewards = torch.rand_like(scores) if is_random else scores.detach().sin()
            advantages = (rewards - rewards.mean(1, keepdim=True)) / rewards.std(1, keepdim=True)
            return -((scores - scores.detach()).exp() * advantages).mean()

    facts = facts_of(Policy())
    assert not facts.findings.warnings
    assert len(facts.profile.pass_seconds["divided_batch"]) < 30
