"""The preflight's passes, counted in examples and bounded in steps of one worker."""

from __future__ import annotations

import time

import pytest
import torch
import torch.nn.functional as F
from msgspec.structs import replace
from torch import nn
from torch.utils.data import TensorDataset

import weft
from weft.driver.request import make_config
from weft.engine.preflight import step_cost
from weft.engine.preflight.phases import training
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.patterns.model_parallel.planning.facts import PipelineFacts, ShardingFacts
from weft.patterns.model_parallel.preflight import learn as split_preflight

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("small_heap")]

PER_WORKER = 16  # examples of the global batch
EXAMPLE_S = 0.05  # forward and backward, on the test's clock
WIDTH = 64
FORWARD = 1 / 3  # of an example's work
FLOP_EXAMPLES = 3  # on which the first host counts the FLOPs


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(WIDTH, WIDTH)
        self.down = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        return x + self.down(self.up(x).tanh())


class Counted(weft.Task):
    """Counts the examples that pass through its first block."""

    def __init__(self, count=lambda examples: None):
        self.count = count

    def model(self):
        blocks = [Block() for _ in range(8)]
        count = self.count

        def observe(module, args, output):
            if output.is_meta:
                return
            examples = len(output)
            count(FORWARD * examples)
            if output.requires_grad:
                output.register_hook(lambda _: count((1 - FORWARD) * examples))

        blocks[0].register_forward_hook(observe)
        return nn.Sequential(*blocks)

    def data(self):
        x = torch.randn(1024, WIDTH, generator=torch.Generator().manual_seed(0))
        return TensorDataset(x[16:]), TensorDataset(x[:16])

    def loss(self, model, batch):
        return F.mse_loss(model(batch[0]).float(), batch[0])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)


def facts_of(task, pattern, workers, **request):
    config = make_config(task, pattern, "local", {}, {}, PER_WORKER * workers, workers, partition="shuffle")
    config = replace(config, steps=step_cost.MIN_STEPS, epochs=None)
    return preflight(PreflightRequest(task, pattern, config, **request))


@pytest.fixture
def work(monkeypatch):
    """The examples of each pass. Only they advance the clock, so the machine's speed does not affect the counts."""
    examples = []
    ticks = iter(range(1 << 60))
    monkeypatch.setattr(time, "perf_counter", lambda: EXAMPLE_S * sum(examples) + 1e-9 * next(ticks))
    monkeypatch.setattr(step_cost, "LIGHT_BYTES", 0)
    monkeypatch.setattr("weft.driver.request.GRAIN_BYTES", 48 << 10)
    return examples


# The first host may take `first + per_worker * workers` steps, and each other host `others`.
@pytest.mark.parametrize("workers", [2, 4, 8])
@pytest.mark.parametrize(
    ("pattern", "first", "others", "per_worker"),
    [
        pytest.param(weft.AllReduce(), 2.8, 1.2, 0, id="allreduce"),
        pytest.param(weft.AllReduce(accumulate=4), 1.4, 0.4, 0, id="accumulate"),
        pytest.param(weft.Sharded(), 3.9, 1.2, 0, id="sharded"),
        # The loss of the whole batch is compared with that of its parts, and the profile needs a real micro-batch.
        # This model has few rows, so each of its default micro-batches has as many examples as a worker's step.
        pytest.param(weft.Pipeline(), 5.6, 0.6, 2 * FORWARD, id="pipeline"),
        pytest.param(weft.Pipeline(microbatches=16), 2.9, 0.6, 0.3, id="microbatches"),
        # The plan needs a trace and two steps. These count in full, although they compute only one worker's shards.
        pytest.param(weft.Tensor(), 2.4, 0.6, FORWARD + 2, id="tensor"),
    ],
)
def test_the_checks_cost_a_few_steps_of_one_worker(pattern, first, others, per_worker, workers, work):
    expected = facts_of(Counted(work.append), pattern, workers)
    assert (sum(work) - FLOP_EXAMPLES) / PER_WORKER <= first + per_worker * workers

    work.clear()
    found = facts_of(Counted(work.append), pattern, workers, is_checked=True, is_timed=False)
    assert sum(work) / PER_WORKER <= others
    assert found.profile.first_loss == expected.profile.first_loss
    assert found.profile.loss_examples == expected.profile.loss_examples


def test_the_time_of_a_slow_step_is_extrapolated(work):
    facts = facts_of(Counted(work.append), weft.Sharded(), 4)
    assert facts.profile.step_s == pytest.approx(PER_WORKER * EXAMPLE_S)
    assert facts.profile.step_cost.example_s == pytest.approx(EXAMPLE_S)


class Ragged(Counted):
    """Its later examples are longer."""

    def data(self):
        return [torch.full((1 + k // 8, WIDTH), k / 64) for k in range(64)], None

    def collate(self, examples):
        return (nn.utils.rnn.pad_sequence(examples, batch_first=True),)


class InGroups(Counted):
    def loss(self, model, batch):
        return model(batch[0]).view(-1, 8, WIDTH).square().mean()

    def evaluate(self, model, batch):
        return {"loss": (model(batch[0]).square().mean(1).sum(), len(batch[0]))}


@pytest.mark.parametrize(
    ("task", "pattern"),
    [
        pytest.param(Counted, weft.Pipeline(), id="plain"),
        pytest.param(Counted, weft.Pipeline(autocast="bf16"), id="copies of the weights"),
        pytest.param(Ragged, weft.Pipeline(), id="ragged"),
        pytest.param(InGroups, weft.Pipeline(microbatches=2), id="rejects a few examples"),
    ],
)
def test_a_few_examples_give_the_sizes_of_a_whole_batch(task, pattern, monkeypatch):
    monkeypatch.setattr("weft.driver.request.GRAIN_BYTES", 96 << 10)
    found = facts_of(task(), pattern, 4)
    monkeypatch.setattr(training, "trial_examples", lambda request, plan: plan.microbatch)
    monkeypatch.setattr(split_preflight, "few_examples", lambda trial: trial.microbatch)
    expected = facts_of(task(), pattern, 4)
    assert found.profile.activation_bytes == expected.profile.activation_bytes
    assert PipelineFacts.of(found).microbatches == PipelineFacts.of(expected).microbatches
    assert PipelineFacts.of(found).invalid == PipelineFacts.of(expected).invalid


class NeedsPairs(Counted):
    """Like a triplet loss, it has no gradient unless the batch has a pair of examples from the same class."""

    def loss(self, model, batch):
        return super().loss(model, batch) if len(batch[0]) > 8 else torch.zeros((), requires_grad=True)


def test_a_loss_without_a_gradient_on_a_few_examples_is_tried_on_more():
    assert facts_of(NeedsPairs(), weft.Pipeline(microbatches=1), 2).profile.loss_examples == 2 * PER_WORKER


class RareBranch(Counted):
    def loss(self, model, batch):
        loss = super().loss(model, batch)
        return loss + model[0].up.weight.square().sum() if len(batch[0]) > 8 else loss


def test_sharding_is_checked_on_the_branches_of_a_local_batch(work):
    assert ShardingFacts.of(facts_of(RareBranch(), weft.Sharded(), 2)).used_outside == ["0.up.weight"]
